# Tests export_command.c, npz.c.
"""How gradfoldctl exports an elastic job."""

import os
import zipfile

import numpy as np
import pytest
from tool import FILE, USAGE, Case, node, numbers

import gradfold

LIKE = {"w": np.zeros(2, np.float32)}


class ElasticJobs(Case):
    def setUp(self):
        super().setUp()
        self.job = f"elastic-{next(numbers)}"

    def join(self, state):
        client = gradfold.connect("%s:%d" % self.server.address)
        self.addCleanup(client.close)
        return gradfold.ElasticLoop(client, self.job, state, LIKE, 4, check_determinism=False)

    def train(self, state, steps):
        loop = self.join(state)
        for step in loop.steps(steps):
            for index in loop.microbatches():
                loop.push(index, LIKE, loss=step + index)
            loop.mean()

    def test_export_has_the_bits_of_each_type(self):
        state = {
            "w": np.array([[-0.0, np.nan, 1]] * 2, np.float32),
            "step": np.array(77, np.int32),
            "half": np.arange(3, dtype=np.float16),
            "größe": np.array([True, False]),
            "key": np.array([1, 2**32 - 1], np.uint32),
            "empty": np.zeros((0, 3)),
        }
        self.train(state, 5)
        self.assertIn("after 5 steps", self.output("export", self.job, "a.npz"))
        with zipfile.ZipFile(self.path("a.npz")) as archive:
            self.assertIsNone(archive.testzip())
        expected = state | {"__step__": np.array(5)}
        with np.load(self.path("a.npz")) as file:
            arrays = dict(file)
            self.assertIn(b'"half"', arrays.pop("__tree__").tobytes())
            self.assertEqual(
                {name: (a.dtype, a.shape, a.tobytes()) for name, a in arrays.items()},
                {name: (a.dtype, a.shape, a.tobytes()) for name, a in expected.items()},
            )

    def test_python_reads_a_checkpoint_without_joining_the_job(self):
        self.train({"model": {"w": np.ones(2)}, "flags": np.array([True, False])}, 5)
        with gradfold.connect("%s:%d" % self.server.address) as client:
            step, arrays = gradfold.read_checkpoint(client, self.job)
            with self.assertRaises(gradfold.NotFound):
                gradfold.read_checkpoint(client, "nowhere")
        values = {name: array.tolist() for name, array in arrays.items()}
        self.assertEqual((step, values), (5, {"model.w": [1, 1], "flags": [True, False]}))

    def test_export_writes_bfloat16_as_uint16(self):
        torch = pytest.importorskip("torch")
        self.train({"w": torch.tensor([1.5, -2], dtype=torch.bfloat16)}, 1)
        self.output("export", self.job, "a.npz")
        with np.load(self.path("a.npz")) as arrays:
            self.assertEqual(arrays["w"].dtype, np.uint16)
            self.assertEqual(arrays["w"].tolist(), [0x3FC0, 0xC000])
            self.assertEqual(arrays["__bfloat16__"].tobytes(), b"w\0")

    def test_export_replaces_a_file_only_if_asked(self):
        self.train({"w": np.ones(2)}, 1)
        self.write("a.npz", "old")
        self.assertIn("--force", self.error("export", self.job, "a.npz", status=FILE))
        self.assertEqual(os.path.getsize(self.path("a.npz")), 3)
        self.assertEqual(self.output("export", "-q", "-f", self.job, "a.npz"), "")
        self.assertTrue(zipfile.is_zipfile(self.path("a.npz")))
        self.assertEqual(os.listdir(self.folder), ["a.npz"])

    def test_a_failed_export_leaves_no_file(self):
        self.train({"w" * 70_000: np.ones(2)}, 1)
        plain = self.create([node("a", "f32", [1])])
        self.assertIn("is longer than", self.error("export", self.job, "a.npz", status=FILE))
        self.assertIn("no checkpoint", self.error("export", plain, "a.npz"))
        self.assertIn("NOT_FOUND", self.error("export", "nowhere", "a.npz"))
        self.assertIn("FILE is missing", self.error("export", self.job, status=USAGE))
        self.assertEqual(os.listdir(self.folder), [])
