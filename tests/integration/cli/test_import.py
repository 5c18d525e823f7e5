# Tests import_command.c, checkpoint_reader.c, elastic/import.c.
"""How gradfoldctl begins an elastic job from an exported checkpoint."""

import json
import pathlib
import subprocess

import numpy as np
import pytest
import tensor_file
from server import Server
from tool import FILE, SECONDS, USAGE, Case, binary, node, numbers

import gradfold

LIKE = {"w": np.zeros(3, np.float32)}
TENSOR = {"dtype": "F32", "shape": [3], "data_offsets": [0, 12]}


def new_state():
    return {"model": {"w": np.ones(3, np.float32)}, "updates": 0, "note": "größe"}


def bits(state):
    return state["model"]["w"].tobytes(), state["updates"]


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
        """Writes a.safetensors after 5 steps."""
        self.train(self.old, 5, state)
        self.output("export", self.old, "a.safetensors")

    def content(self, name):
        return pathlib.Path(self.path(name)).read_bytes()

    def round_trip(self, name):
        """Imports the file, and returns the content of its export."""
        job = f"trip-{next(numbers)}"
        self.output("import", job, name)
        self.output("export", "--force", job, "again.safetensors")
        return self.content("again.safetensors")

    def test_an_imported_job_ends_with_the_undisturbed_bits(self):
        self.export()
        self.assertEqual(
            self.output("import", self.new, "a.safetensors"),
            f"job {self.new} begins with the state of a.safetensors after 5 steps\n",
        )
        state, first_step = self.train(self.new, 14)
        self.assertEqual((bits(state), first_step), (bits(self.train(self.old, 14)[0]), 5))

    def test_the_first_worker_sets_the_settings_and_restarts_keep_them(self):
        self.export()
        options = {"microbatches": 7, "checkpoint_every": 3, "settings": "lr=2"}
        self.output("import", self.new, "a.safetensors")
        expected, _ = self.train(self.new, 12, **options)
        self.server = Server("--state-dir", self.path("state")).start()
        self.addCleanup(self.server.kill)
        self.output("import", self.new, "a.safetensors")
        self.server.kill()
        with Server("--state-dir", self.path("state")) as self.server:
            self.assertEqual(self.train(self.new, 8, **options)[1], 5)
        for _ in range(2):
            with Server("--state-dir", self.path("state")) as self.server:
                with self.assertRaisesRegex(gradfold.AlreadyExists, "7 micro-batches, not 4"):
                    self.train(self.new, 12, **options | {"microbatches": 4})
                self.assertEqual(bits(self.train(self.new, 12, **options)[0]), bits(expected))

    def test_the_options_for_held_weights_are_refused(self):
        self.export()
        for option in "--world-size=2", "--quorum=1", "--set=lr=1":
            said = self.error("import", option, self.new, "a.safetensors", status=USAGE)
            assert "checkpoint of an elastic job" in said

    def test_a_round_trip_keeps_each_name_and_type(self):
        more = {
            "u16": np.array([1, 2], np.uint16),
            "größe": np.array([[True], [False]]),
            "text": np.array(["ab", "c"]),
            "time": np.array([1], "M8[ns]"),
            "empty": np.zeros((0, 3)),
            "large": np.arange(100_000.0),
            "complex": np.array([1 + 2j], np.complex64),
            "big-endian": np.array([1.5], ">f4"),
            "numbers": [0.1, -0.0, 5e-324, 1e300, -np.inf, np.nan, 2**63 - 1, 2**70, False, 1j],
            'a"\\\n': np.array(76),
            "__metadata__": np.array(77),
            "__metadata___": np.array(78),
            "gradfold": {"checksum": np.array(79)},
        }
        self.export(new_state() | more)
        self.assertEqual(self.round_trip("a.safetensors"), self.content("a.safetensors"))
        self.output("import", self.new, "a.safetensors")
        state, _ = self.train(self.new, 6)
        self.assertEqual({key: repr(state[key]) for key in more}, {k: repr(more[k]) for k in more})

    def test_the_safetensors_package_can_repair_a_weight(self):
        safe_open = pytest.importorskip("safetensors").safe_open
        files = pytest.importorskip("safetensors.numpy")
        self.export()
        with safe_open(self.path("a.safetensors"), "numpy") as file:
            metadata = file.metadata() | {"number.updates": "7"}
        arrays = files.load_file(self.path("a.safetensors"))
        arrays["model.w"] = np.array([1, 42, 3], np.float32)
        files.save_file(arrays, self.path("b.safetensors"), metadata)
        message = self.error("import", self.new, "b.safetensors", status=FILE)
        self.assertIn("without the tensor 'gradfold.checksum'", message)
        del arrays["gradfold.checksum"]
        files.save_file(arrays, self.path("b.safetensors"), metadata)
        self.assertIn("no checksum", self.output("import", self.new, "b.safetensors"))
        self.assertEqual(bits(self.train(self.new, 5)[0]), (arrays["model.w"].tobytes(), 7))

    def write_file(self, tensors, size, **metadata):
        header = {"__metadata__": {"step": "5"} | metadata} | tensors
        tensor_file.write(self.path("b.safetensors"), header, bytes(size))

    def test_a_file_of_0_18_may_have_float8_as_bytes_and_a_number_as_a_tensor(self):
        """That release wrote such a file if the tree had a lone surrogate."""
        leaves = {"w": ["torch", "float8_e4m3fn"], "n": ["number", ""]}
        children = [[name, ["array", name, *kind]] for name, kind in leaves.items()]
        tree = ["dict", [*children, ["note", ["plain", "\0\ud800"]]]]
        arrays = {
            "w": {"typestr": "|u1", "item_bytes": 1, "shape": [2]},
            "n": {"dtype": "I64", "shape": []},
        }
        tensors = {
            "n": {"dtype": "I64", "shape": [], "data_offsets": [0, 8]},
            "w": {"dtype": "U8", "shape": [2], "data_offsets": [8, 10]},
        }
        self.write_file(tensors, 10, tree=json.dumps(tree), arrays=json.dumps(arrays))
        self.round_trip("b.safetensors")
        header, _ = tensor_file.read(self.path("again.safetensors"))
        self.assertEqual(
            (header["w"]["dtype"], header["__metadata__"]["number.n"]), ("F8_E4M3", "0")
        )

    def test_python_cannot_resume_a_file_without_a_tree(self):
        self.write_file({"w": TENSOR}, 12)
        self.assertIn("Only a program in C", self.output("import", self.new, "b.safetensors"))
        with self.assertRaisesRegex(ValueError, "without the metadata 'tree'"):
            self.train(self.new, 6)

    def test_a_name_that_exists_is_refused(self):
        self.export()
        command = [binary(), "import", "-q", self.new, self.path("a.safetensors")]
        subprocess.run(command, env=self.environment(), check=True, timeout=SECONDS)
        for job in (self.old, self.new, self.create([node("a", "f32", [1])])):
            self.assertIn("Choose a different name", self.error("import", job, "a.safetensors"))
        self.assertEqual(self.train(self.new, 6)[1], 5)
        self.output("delete", self.old)
        self.output("import", self.old, "a.safetensors")
        self.assertEqual(self.train(self.old, 6)[1], 5)
        self.assertIn("FILE is missing", self.error("import", self.new, status=USAGE))

    def test_a_job_is_shown_before_its_first_worker(self):
        self.export()
        self.output("import", self.new, "a.safetensors")
        self.assertRegex(self.output("status", self.new), rf"{self.new} +step 5 +- +5 +0 ")
        self.assertIn("coordinates no steps", self.output("describe", self.new))
        job = json.loads(self.server.http(f"/v1/jobs/{self.new}"))
        self.assertEqual((job["step"], job["checkpoint_step"], job["state"]), (5, 5, "no workers"))
        self.assertIn(self.new, self.server.http("/metrics"))

    def test_a_wrong_file_is_explained_and_makes_no_job(self):
        self.export()
        exported = tensor_file.read(self.path("a.safetensors"))[0]["__metadata__"]
        valid = {"model.w": TENSOR}
        for message, tensors, size, metadata in [
            ("'step' is missing", valid, 12, {"step": None}),
            ("at least 0", valid, 12, {"step": "-1"}),
            ("'arrays' is missing", valid, 12, {"arrays": None}),
            ("not a JSON object", valid, 12, {"arrays": "["}),
            ("number of the type I64", valid, 12, {"number.updates": "1.5"}),
            ("truncated", valid, 11, {}),
            ("after its last tensor", valid, 13, {}),
            ("an overlap", valid | {"b": TENSOR}, 12, {}),
            ("'model.w' is missing", {}, 0, {}),
            ("'?[2J' is not part", valid | {"\x1b[2J": {"data_offsets": [12, 24]}}, 24, {}),
            ("keep its type F32", {"model.w": TENSOR | {"dtype": "I32"}}, 12, {}),
            ("keep its shape", {"model.w": TENSOR | {"shape": [1, 3]}}, 12, {}),
            ("does not fit", {"model.w": TENSOR | {"data_offsets": [0, 8]}}, 8, {}),
        ]:
            self.write_file(tensors, size, **exported | metadata)
            self.assertIn(message, self.error("import", self.new, "b.safetensors", status=FILE))
        self.write("text", "some other file")
        self.assertIn("not a safetensors", self.error("import", self.new, "text", status=FILE))
        self.output("export", "--subtree=model", self.old, "part")
        self.assertIn("without --subtree", self.error("import", self.new, "part", status=FILE))
        self.write_file(valid, 12, step=str(2**62))
        self.assertIn("below 2^62", self.error("import", self.new, "b.safetensors"))
        self.assertNotIn(self.new, self.json("jobs"))

    @pytest.mark.slow
    def test_a_damaged_byte_is_refused(self):
        self.export()
        whole = self.content("a.safetensors")
        for offset in range(0, len(whole), 3):
            damaged = bytearray(whole)
            damaged[offset] ^= 1 << offset % 8
            pathlib.Path(self.path("b.safetensors")).write_bytes(damaged)
            self.error("import", self.new, "b.safetensors", status=FILE)
