# Tests import_command.c, checkpoint_file.c, npz_reader.c, crc32.c.
"""How gradfoldctl begins an elastic job from an exported checkpoint."""

import io
import json
import os
import pathlib
import subprocess
import warnings
import zipfile
from unittest import mock

import numpy as np
import pytest
from server import Server
from tool import DONE, FILE, SECONDS, USAGE, Case, binary, node, numbers

import gradfold

LIKE = {"w": np.zeros(3, np.float32)}
STEP = np.array(5)


def new_state():
    return {"model": {"w": np.ones(3, np.float32)}, "updates": 0, "note": "größe"}


def bits(state):
    return state["model"]["w"].tobytes(), state["updates"]


def npy(array):
    file = io.BytesIO()
    np.save(file, array)
    return file.getvalue()


class Import(Case):
    def setUp(self):
        super().setUp()
        self.old, self.new = f"old-{next(numbers)}", f"new-{next(numbers)}"

    def train(self, job, steps, state=None, microbatches=4, **options):
        """Returns the state, and the first step that the worker made."""
        state = state or new_state()
        made = []
        with gradfold.connect("%s:%d" % self.server.address) as client:
            loop = gradfold.ElasticLoop(client, job, state, LIKE, microbatches, **options)
            for step in loop.steps(steps):
                made.append(step)
                for index in loop.microbatches():
                    loop.push(index, {"w": np.sin(state["model"]["w"] + step + index)})
                state["model"]["w"] -= loop.mean()["w"] / 3
                state["updates"] += 1
        return state, min(made, default=None)

    def export(self, state=None):
        """Writes a.npz after 5 steps, and returns its arrays."""
        self.train(self.old, 5, state)
        self.output("export", self.old, "a.npz")
        with np.load(self.path("a.npz")) as arrays:
            return dict(arrays)

    def content(self, name):
        return pathlib.Path(self.path(name)).read_bytes()

    def round_trip(self, name):
        """Imports the file, and returns the content of its export."""
        job = f"trip-{next(numbers)}"
        self.output("import", job, name)
        self.output("export", "--force", job, "again.npz")
        return self.content("again.npz")

    def test_an_imported_job_ends_with_the_undisturbed_bits(self):
        self.export()
        self.assertEqual(
            self.output("import", self.new, "a.npz"),
            f"job {self.new} begins with the state of a.npz after 5 steps\n",
        )
        state, first_step = self.train(self.new, 14)
        self.assertEqual((bits(state), first_step), (bits(self.train(self.old, 14)[0]), 5))

    def test_the_first_worker_sets_the_settings_and_restarts_keep_them(self):
        self.export()
        options = {"microbatches": 7, "checkpoint_every": 3, "settings": "lr=2"}
        self.output("import", self.new, "a.npz")
        expected, _ = self.train(self.new, 12, **options)
        self.server = Server("--state-dir", self.path("state")).start()
        self.addCleanup(self.server.kill)
        self.output("import", self.new, "a.npz")
        self.server.kill()
        with Server("--state-dir", self.path("state")) as self.server:
            self.assertEqual(self.train(self.new, 8, **options)[1], 5)
        for _ in range(2):
            with Server("--state-dir", self.path("state")) as self.server:
                with self.assertRaisesRegex(gradfold.AlreadyExists, "7 micro-batches, not 4"):
                    self.train(self.new, 12, **options | {"microbatches": 4})
                self.assertEqual(bits(self.train(self.new, 12, **options)[0]), bits(expected))

    def test_a_round_trip_keeps_each_name_and_type(self):
        more = {
            "u16": np.array([1, 2], np.uint16),
            "größe": np.array([[True], [False]]),
            "text": np.array(["ab", "c"]),
            "time": np.array([1], "M8[ns]"),
            "empty": np.zeros((0, 3)),
            "large": np.arange(100_000.0),
            "__step__": np.array(77),
            "__step___": np.array(78),
            "__tree__": np.array(79),
        }
        arrays = self.export(new_state() | more)
        self.assertEqual((arrays["__step__"], arrays["__step___"]), (5, 77))
        self.assertEqual(self.round_trip("a.npz"), self.content("a.npz"))
        self.output("import", self.new, "a.npz")
        state, _ = self.train(self.new, 6)
        self.assertEqual({key: repr(state[key]) for key in more}, {k: repr(more[k]) for k in more})

    def test_a_round_trip_keeps_the_types_that_numpy_cannot_tell(self):
        halves = np.array([0x3FC0], np.uint16)
        lists = {"__bfloat16__": b"a\0c\0", "__untyped__": b"raw\0"}
        arrays = {"a": halves, "b": halves, "c": halves, "w": LIKE["w"], "raw": LIKE["w"]}
        arrays |= {name: np.frombuffer(names, np.uint8) for name, names in lists.items()}
        np.savez(self.path("a.npz"), __step__=STEP, **arrays)
        with np.load(io.BytesIO(self.round_trip("a.npz"))) as exported:
            self.assertEqual({name: exported[name].tobytes() for name in lists}, lists)

    def test_numpy_can_repair_a_weight(self):
        arrays = self.export()
        arrays["model.w"][1] = 42
        np.savez(self.path("b.npz"), **arrays)
        self.output("import", self.new, "b.npz")
        state, _ = self.train(self.new, 5)
        self.assertEqual(bits(state), (arrays["model.w"].tobytes(), 5))

    def test_zip64_is_read(self):
        arrays = self.export()
        with mock.patch.object(zipfile, "ZIP64_LIMIT", 10):
            np.savez(self.path("b.npz"), **arrays)
        self.assertIn(b"PK\6\6", self.content("b.npz"))
        self.assertEqual(self.round_trip("b.npz"), self.content("a.npz"))

    def test_python_is_told_to_export_a_file_without_a_tree_again(self):
        np.savez(self.path("a.npz"), w=LIKE["w"], __step__=STEP)
        self.assertIn("export the original job again", self.output("import", self.new, "a.npz"))
        with self.assertRaisesRegex(ValueError, "export the original job again"):
            self.train(self.new, 6)

    def test_a_name_that_exists_is_refused(self):
        self.export()
        command = [binary(), "import", "-q", self.new, self.path("a.npz")]
        subprocess.run(command, env=self.environment(), check=True, timeout=SECONDS)
        for job in (self.old, self.new, self.create([node("a", "f32", [1])])):
            self.assertIn("Take another name", self.error("import", job, "a.npz"))
        self.assertEqual(self.train(self.new, 6)[1], 5)
        self.output("delete", self.old)
        self.output("import", self.old, "a.npz")
        self.assertEqual(self.train(self.old, 6)[1], 5)
        self.assertIn("FILE is missing", self.error("import", self.new, status=USAGE))

    def test_a_job_is_shown_before_its_first_worker(self):
        self.export()
        self.output("import", self.new, "a.npz")
        self.assertRegex(self.output("status", self.new), rf"{self.new} +step 5 +- +5 +0 ")
        self.assertIn("a checkpoint, but no gradients", self.output("describe", self.new))
        job = json.loads(self.server.http(f"/v1/jobs/{self.new}"))
        self.assertEqual((job["step"], job["checkpoint_step"], job["state"]), (5, 5, "no workers"))
        self.assertIn(self.new, self.server.http("/metrics"))

    def test_a_wrong_file_is_explained_and_makes_no_job(self):
        step = ("__step__.npy", npy(STEP))
        weights = npy(np.ones(3, np.float32))
        cases = {
            "'__step__' is missing": [("w.npy", weights)],
            "one int64": [("__step__.npy", npy(np.array(-1)))],
            "Fortran order": [step, ("w.npy", npy(np.ones((2, 3)).T))],
            "objects": [step, ("w.npy", npy(np.array([None])))],
            "does not fit its shape": [step, ("w.npy", weights.replace(b"(3,)", b"(4,)"))],
            "no valid .npy header": [step, ("w.npy", weights[:20])],
            "'?[2J' is no .npy": [step, ("\x1b[2J", weights)],
            "two arrays": [step, step],
            "bits as uint16": [
                step,
                ("w.npy", weights),
                ("__bfloat16__.npy", npy(np.frombuffer(b"w\0", np.uint8))),
            ],
        }
        for message, entries in cases.items():
            with zipfile.ZipFile(self.path("a.npz"), "w") as archive, warnings.catch_warnings():
                warnings.simplefilter("ignore")  # of the name that occurs twice
                for name, content in entries:
                    archive.writestr(name, content)
            self.assertIn(message, self.error("import", self.new, "a.npz", status=FILE))
        np.savez_compressed(self.path("a.npz"), __step__=STEP)
        self.assertIn("is compressed", self.error("import", self.new, "a.npz", status=FILE))
        os.truncate(self.path("a.npz"), 100)
        self.assertIn("truncated", self.error("import", self.new, "a.npz", status=FILE))
        np.savez(self.path("a.npz"), __step__=np.array(2**62))
        self.assertIn("below 2^62", self.error("import", self.new, "a.npz"))
        self.assertNotIn(self.new, self.json("jobs"))

    @pytest.mark.slow
    def test_a_damaged_byte_is_refused_or_changes_nothing(self):
        np.savez(self.path("a.npz"), __step__=STEP, w=np.arange(2.0))
        whole = self.round_trip("a.npz")
        for offset in range(0, len(whole), 3):
            damaged = bytearray(whole)
            damaged[offset] ^= 1 << offset % 8
            pathlib.Path(self.path("b.npz")).write_bytes(damaged)
            command = [binary(), "import", "-q", self.new, self.path("b.npz")]
            done = subprocess.run(
                command, env=self.environment(), capture_output=True, timeout=SECONDS, check=False
            )
            self.assertIn(done.returncode, (DONE, FILE), (offset, done.stderr))
            if done.returncode == DONE:
                self.output("export", "--force", self.new, "again.npz")
                self.assertEqual(self.content("again.npz"), whole, offset)
                self.output("delete", self.new)
