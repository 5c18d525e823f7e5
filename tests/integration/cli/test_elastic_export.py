# Tests export_command.c, checkpoint_writer.c, stored_array.c, elastic/export.c.
"""How gradfoldctl exports an elastic job."""

import math
import os
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
import tensor_file
import xxhash
from tool import FILE, USAGE, Case, binary, node, numbers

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

    def test_a_subtree_has_the_arrays_of_the_whole_checkpoint(self):
        """The long names need an index of several blobs, and the ones repeat a blob."""
        random = np.random.default_rng(0)
        sizes = 0, 1, 5000, 16383, 16384, 262144, 600001
        state = {
            key: {str(size): random.integers(0, 256, size, np.uint8) for size in sizes}
            | {"ones": np.ones(200000), "x" * 100000: np.arange(3)}
            for key in ("mode", "model", "models")
        } | {"empty": {"a": np.zeros(0)}}
        self.train(state, 1)
        with gradfold.connect("%s:%d" % self.server.address) as client:
            for key, expected in state.items():
                arrays = gradfold.read_checkpoint(client, self.job, subtree=key).arrays
                np.testing.assert_equal(arrays, expected)
            with self.assertRaisesRegex(KeyError, "begins with 'mod.'"):
                gradfold.read_checkpoint(client, self.job, subtree="mod")

    def test_a_subtree_needs_no_memory_for_the_other_arrays(self):
        def peak_bytes(*words):
            script = (
                "import resource, subprocess, sys; subprocess.run(sys.argv[1:], check=True); "
                "print(resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss)"
            )
            server = "--server=%s:%d" % self.server.address
            command = [sys.executable, "-c", script, binary(), "export", "-q", server, *words]
            return int(subprocess.check_output(command)) * 1024

        moments = np.ones(64 << 20, np.uint8)
        self.train({"model": {"w": np.ones(1 << 20, np.uint8)}, "moments": moments}, 1)
        whole = peak_bytes(self.job, self.path("whole"))
        part = peak_bytes("--subtree=model", self.job, self.path("part"))
        self.assertLess(part, whole - moments.nbytes / 2)

    def test_no_option_replaces_a_backup_by_an_earlier_state(self):
        state = {"model": {"w": np.zeros(2, np.float32)}}
        self.train(state, 5)
        self.output("export", self.job, "whole")
        self.output("export", "--subtree=model", self.job, "part")
        self.output("delete", self.job)
        self.train(state, 4)
        for file in "whole", "part":
            before = Path(self.path(file)).read_bytes()
            words = "export", "--force", "--allow-older", self.job, file
            message = self.error(*words, status=FILE)
            self.assertIn("it has step 5, and the job has only step 4", message)
            self.assertEqual(Path(self.path(file)).read_bytes(), before)
        self.train(state, 5)
        self.output("export", "--force", self.job, "whole")

    def test_export_has_the_bits_of_each_type(self):
        safetensors = pytest.importorskip("safetensors")
        state = {
            "w": np.array([[-0.0, np.nan, 1]] * 2, np.float32),
            "step": np.array(77, np.int32),
            "half": np.arange(3, dtype=np.float16),
            "größe": np.array([True, False]),
            "key": np.array([1, 2**32 - 1], np.uint32),
            "empty": np.zeros((0, 3)),
        }
        scalars = {"lr": 0.25, "epoch": -3, "warm": True}
        self.train(state | scalars | {"z": np.array([1 + 2j]), "text": np.array(b"ab")}, 5)
        self.assertIn("after 5 steps", self.output("export", self.job, "a.safetensors"))
        checksum = xxhash.xxh3_64_intdigest(Path(self.path("a.safetensors")).read_bytes()[:-8])
        expected = state | {
            "z": np.array([[1.0, 2.0]]),
            "text": np.frombuffer(b"ab", np.uint8),
            "gradfold.checksum": np.array([checksum], np.uint64).view(np.uint8),
        }
        with safetensors.safe_open(self.path("a.safetensors"), "numpy") as file:
            metadata, names = file.metadata(), file.keys()
            arrays = {name: file.get_tensor(name) for name in names}
        self.assertEqual(
            {name: (a.dtype, a.shape, a.tobytes()) for name, a in arrays.items()},
            {name: (a.dtype, a.shape, a.tobytes()) for name, a in expected.items()},
        )
        self.assertEqual(metadata["step"], "5")
        self.assertEqual([metadata[f"number.{key}"] for key in scalars], ["0.25", "-3", "true"])

    def test_tensors_are_aligned_and_listed_by_offset(self):
        self.train({dtype: np.ones(3, dtype) for dtype in ("u1", "f2", "f8", "f4")}, 1)
        self.output("export", self.job, "a.safetensors")
        header, data = tensor_file.read(self.path("a.safetensors"))
        del header["__metadata__"]
        self.assertEqual((os.path.getsize(self.path("a.safetensors")) - len(data)) % 8, 0)
        self.assertEqual(
            [(name, tensor["data_offsets"][0]) for name, tensor in header.items()],
            [("f8", 0), ("f4", 24), ("f2", 36), ("u1", 42), ("gradfold.checksum", 45)],
        )

    def test_python_reads_a_checkpoint_without_joining_the_job(self):
        self.train({"model": {"w": np.ones(2)}, "flags": np.array([True, False])}, 5)
        with gradfold.connect("%s:%d" % self.server.address) as client:
            step, arrays = gradfold.read_checkpoint(client, self.job)
            with self.assertRaises(gradfold.NotFound):
                gradfold.read_checkpoint(client, "nowhere")
        values = {name: array.tolist() for name, array in arrays.items()}
        self.assertEqual((step, values), (5, {"model.w": [1, 1], "flags": [True, False]}))

    def test_export_has_the_types_that_numpy_lacks(self):
        torch = pytest.importorskip("torch")
        load_file = pytest.importorskip("safetensors.torch").load_file
        dtypes = torch.bfloat16, torch.float8_e4m3fn, torch.float8_e5m2
        state = {str(dtype): torch.tensor([1.5, -2]).to(dtype) for dtype in dtypes}
        beyond_jansson = {"\0\ud800": '\0\udc00\\"\\ud800\U0001f600', math.inf: 10**400}
        self.train(state | {"odd": beyond_jansson, "\udc80\U0001f600": state[str(dtypes[1])]}, 1)
        self.output("export", self.job, "a.safetensors")
        self.output("import", f"{self.job}-copy", "a.safetensors")
        self.output("export", f"{self.job}-copy", "b.safetensors")
        for dtype in dtypes:
            tensor = load_file(self.path("b.safetensors"))[str(dtype)]
            self.assertEqual((tensor.dtype, tensor.tolist()), (dtype, [1.5, -2]))
        tensor = load_file(self.path("b.safetensors"))["\\udc80\U0001f600"]
        self.assertEqual(tensor.dtype, dtypes[1])

    @pytest.mark.slow
    def test_from_pretrained_loads_the_subtree_of_a_gpt2(self):
        torch = pytest.importorskip("torch")
        transformers = pytest.importorskip("transformers")
        config = transformers.GPT2Config(n_layer=2, n_head=2, n_embd=8, vocab_size=32)
        config.save_pretrained(self.folder)
        model = transformers.GPT2LMHeadModel(config)
        weights = dict(model.named_parameters())  # as in the state of a Trainer
        self.train({"model": model, "weights": weights, "model_average": torch.ones(2)}, 1)
        for subtree in "model", "weights":
            self.output("export", "-f", "--subtree", subtree, self.job, "model.safetensors")
            loaded, problems = type(model).from_pretrained(self.folder, output_loading_info=True)
            self.assertFalse(any(problems.values()), problems)
            torch.testing.assert_close(loaded.state_dict(), model.state_dict(), rtol=0, atol=0)

    def test_export_replaces_a_file_only_if_asked(self):
        self.train({"w": np.ones(2)}, 1)
        self.write("a.safetensors", "old")
        self.assertIn("--force", self.error("export", self.job, "a.safetensors", status=FILE))
        self.assertEqual(os.path.getsize(self.path("a.safetensors")), 3)
        self.assertEqual(self.output("export", "-q", "-f", self.job, "a.safetensors"), "")
        self.assertEqual(
            tensor_file.tensor_bytes(self.path("a.safetensors"), "w"), np.ones(2).tobytes()
        )
        self.assertEqual(os.listdir(self.folder), ["a.safetensors"])

    def test_a_failed_export_leaves_no_file(self):
        self.train({"weights": np.ones(2)}, 1)
        plain = self.create([node("a", "f32", [1])])
        self.assertIn(
            "begins with 'w.'",
            self.error("export", "--subtree=w", self.job, "a.safetensors", status=FILE),
        )
        self.assertIn("no sums yet", self.error("export", plain, "a.safetensors"))
        self.assertIn("NOT_FOUND", self.error("export", "nowhere", "a.safetensors"))
        self.assertIn("FILE is missing", self.error("export", self.job, status=USAGE))
        self.assertEqual(os.listdir(self.folder), [])
