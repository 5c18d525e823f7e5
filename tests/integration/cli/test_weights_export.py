# Tests export_command.c, pulled_job.c, job_settings.c, import_command.c, watch_commands.c.
# Tests imported_weights.c, replaced_file.c.
"""What gradfoldctl does with held weights, and how it exports sums."""

import os
import threading

import numpy as np
import pytest
import tensor_file
from tool import FILE, USAGE, Case, numbers

import gradfold
from gradfold import Node, Part, Rows

safetensors = pytest.importorskip("safetensors")
safetensors_numpy = pytest.importorskip("safetensors.numpy")

NODES = [
    Node("model.bias", (3,)),
    Node("model.table", (50, 4), rows=8),
    Node("scale", (), "f64", auxiliary=True),
    Node("", (2,)),
]
RULES = {"quorum": 1, "grace": 0.001, "reduction": "mean", "round_bytes": 1 << 16}
TABLE = np.random.default_rng(0).standard_normal((50, 4), np.float32)


class Exports(Case):
    server_options = ("--memory", "4G")

    def setUp(self):
        super().setUp()
        self.job, self.new = f"old-{next(numbers)}", f"new-{next(numbers)}"
        self.client = self.connect()

    def connect(self):
        client = gradfold.connect("{}:{}".format(*self.server.address))
        self.addCleanup(client.close)
        return client

    def train(self, job, steps):
        self.client.create_job(job, NODES, 3, initial={"model.table": TABLE}, **RULES)
        change = {"model.table": Rows([7], np.ones((1, 4), "f4")), "scale": np.array(0.1)}
        for _ in range(steps):
            self.client.push(job, None, 0, None, change, final=True)
            self.client.pull(job)

    def read(self, name="a"):
        with safetensors.safe_open(self.path(name), "np") as file:
            names = set(file.keys()) - {"gradfold.checksum"}
            return {name: file.get_tensor(name) for name in names}, file.metadata()

    def test_an_export_has_the_weights_and_their_version(self):
        self.train(self.job, 2)
        said = self.output("export", self.job, "a")
        assert said == f"a has version 2 of the weights of job {self.job}\n"
        tensors, metadata = self.read()
        expected = TABLE.copy()
        expected[7] = expected[7] + np.float32(1) + np.float32(1)
        assert np.array_equal(tensors.pop("model.table"), expected)
        rest = {name: tensor.tolist() for name, tensor in tensors.items()}
        assert rest == {"model.bias": [0, 0, 0], "scale": 0.2, "#3": [0, 0]}
        assert metadata["version"] == "2"
        self.output("export", "--subtree=model", self.job, "b")
        assert safetensors_numpy.load_file(self.path("b")).keys() == {"bias", "table"}
        assert "without --subtree" in self.error("import", self.new, "b", status=FILE)

    def test_an_imported_job_continues_like_the_exported_one(self):
        self.train(self.job, 2)
        self.output("export", self.job, "a")
        assert "version 2" in self.output("import", self.new, "a")
        old, new = (self.json("describe", job)["spec"] for job in (self.job, self.new))
        assert new == old | {"name": self.new}
        for job in self.job, self.new:
            self.train(job, 3)
            self.output("export", job, job)
        (old, _), (new, metadata) = self.read(self.job), self.read(self.new)
        assert metadata["version"] == "5"
        assert all(old[name].tobytes() == new[name].tobytes() for name in old)

    def test_a_job_with_the_default_rules_is_found_after_its_import(self):
        weights = {"w": np.ones(2, "f4"), "empty": np.ones((0, 3), "f4")}
        self.client.create_job(self.job, weights, 2, initial=weights)
        self.output("export", self.job, "a")
        self.output("import", self.new, "a")
        assert not self.client.create_job(self.new, weights, 2, initial=weights).created

    def test_an_import_refuses_a_name_in_use(self):
        self.train(self.job, 1)
        self.output("export", self.job, "a")
        self.train(self.job, 1)
        self.client.create_job(self.new, [Node("other", (1,))], 1)
        for job in self.job, self.new:
            assert "Choose a different name" in self.error("import", job, "a")
        assert self.client.pull(self.job).round == 2

    def content(self, name="a"):
        with open(self.path(name), "rb") as file:
            return file.read()

    def refusal(self, job, *options):
        """Returns the error of an export that must keep the file "a"."""
        before = self.content()
        said = self.error("export", "--force", *options, job, "a", status=FILE)
        assert self.content() == before and not [n for n in os.listdir(self.folder) if "." in n]
        return said

    def test_an_import_continues_the_training_and_replaces_no_later_version(self):
        self.train(self.job, 1)
        self.output("export", self.job, "a")
        self.output("import", self.new, "a")
        self.train(self.job, 1)
        self.output("export", "--force", self.job, "a")
        assert "it has version 2, and the job has only version 1" in self.refusal(self.new)
        self.train(self.new, 2)
        self.output("export", "--force", self.new, "a")
        assert self.read()[1]["version"] == "3"

    def test_no_other_training_replaces_a_backup(self):
        self.train(self.job, 1)
        self.output("export", self.job, "a")
        self.client.delete_job(self.job)
        self.train(self.job, 2)
        assert "version 1 of a different training" in self.refusal(self.job)
        sums = {"x": np.ones(1)}
        self.client.create_job(self.new, sums, 1)
        for number in range(3):
            self.client.push_pull(self.new, number, 0, 0, sums)
        assert "a different training" in self.refusal(self.new)

    def test_a_file_that_names_no_training_is_replaced_by_any_later_version(self):
        self.train(self.job, 2)
        self.train(self.new, 1)
        self.output("export", self.job, "a")
        tensors, metadata = self.read()
        del metadata["training"]
        safetensors_numpy.save_file(tensors, self.path("a"), metadata)
        assert "it has version 2, and the job has only version 1" in self.refusal(self.new)
        self.train(self.new, 2)
        self.output("export", "--force", self.new, "a")

    def test_overflowed_weights_replace_no_backup(self):
        large = {"w": np.full(2, 3e38, "f4")}
        self.client.create_job(self.job, large, 1, initial=large)
        self.output("export", self.job, "a")
        self.client.push_pull(self.job, 1, 0, 0, large)
        assert "overflowed" in self.refusal(self.job)

    def test_a_file_for_other_programs_replaces_no_backup(self):
        self.train(self.job, 1)
        self.output("export", self.job, "a")
        for option in "--weights-only", "--subtree=model":
            assert "it is a backup" in self.refusal(self.job, option)
        for options in ["--weights-only"], ["--weights-only"], []:
            self.output("export", "--force", *options, self.job, "b")

    def test_only_the_weights_are_written_under_their_given_names(self):
        names = ["dense/kernel:0", 'größe "2"', "dense.kernel_3a1"]
        model = {name: np.full(2, index, "f4") for index, name in enumerate(names)}
        tree = model | {"layers": [{"a b": np.ones(1)}]}
        self.client.create_job(self.job, tree, 1, initial=tree)
        self.output("export", self.job, "a")
        self.output("import", self.new, "a")
        for job in self.job, self.new:
            self.output("export", "--weights-only", job, job)
            loaded = safetensors_numpy.load_file(self.path(job))
            assert loaded.pop("layers.0.a b") == 1
            np.testing.assert_equal(loaded, model)
        assert "initial=" in self.error("import", "other", self.job, status=FILE)

    def test_names_that_do_not_fit_beside_the_nodes_refuse_no_job(self):
        model = {f"{index}/{'x' * 220}": np.ones(1, "f4") for index in range(7000)}
        self.client.create_job(self.job, model, 1, initial=model)
        self.output("export", "--weights-only", self.job, "a")
        assert len(safetensors_numpy.load_file(self.path("a"))) == len(model)

    def test_a_pretrained_file_is_refused_with_the_way_in(self):
        safetensors_numpy.save_file({"w": TABLE}, self.path("a"), {"format": "pt"})
        assert "initial=" in self.error("import", self.new, "a", status=FILE)

    def test_an_import_matches_tensors_by_name(self):
        model = {name: np.full((2, 2), index, "f4") for index, name in enumerate("qkv")}
        self.client.create_job(self.job, model, 1, initial=model)
        self.output("export", self.job, "a")
        tensors, metadata = self.read()
        del metadata["arrays"]  # the library sorts the tensors by name
        renamed = {"q": tensors["q"], "key": tensors["k"], "v": tensors["v"]}
        for edited, reason in (
            (renamed, "'k' is missing"),
            (tensors | renamed, "'key' is not a node"),
        ):
            safetensors_numpy.save_file(edited, self.path("b"), metadata)
            assert reason in self.error("import", self.new, "b", status=FILE)
        tensors["k"] = model["k"] = np.arange(6, dtype="f4").reshape(3, 2)
        safetensors_numpy.save_file(tensors, self.path("b"), metadata)
        self.output("import", self.new, "b")
        np.testing.assert_equal(self.client.pull(self.new).arrays, model)

    def test_an_import_keeps_whether_the_reduction_was_named(self):
        model = {"w": np.zeros(1, "f4")}
        for reduction in None, "sum":
            old, new = f"{self.job}-{reduction}", f"{self.new}-{reduction}"
            self.client.create_job(old, model, 1, initial=model, reduction=reduction)
            self.output("export", old, old)
            self.output("import", new, old)
        self.client.push(f"{self.new}-sum", 1, 0, 0, model, final=True, weight=2)
        with pytest.raises(gradfold.InvalidArgument, match="reduction"):
            self.client.push(f"{self.new}-None", 1, 0, 0, model, final=True, weight=2)

    def test_an_edited_file_is_imported_only_with_its_settings(self):
        self.train(self.job, 1)
        self.output("export", self.job, "a")
        tensors, metadata = self.read()
        tensors["model.bias"] += 5
        settings = metadata["job"]
        wrong = "", "[]", settings.replace("mean", "max"), settings.replace('"rows":8', '"rows":-8')
        for text in wrong:
            safetensors_numpy.save_file(tensors, self.path("b"), metadata | {"job": text})
            assert "metadata 'job'" in self.error("import", self.new, "b", status=FILE)
        safetensors_numpy.save_file(tensors, self.path("b"), metadata)
        assert "no checksum" in self.output("import", self.new, "b")
        assert self.client.pull(self.new)["model.bias"].tolist() == [5, 5, 5]

    def test_a_damaged_file_makes_no_job(self):
        self.train(self.job, 1)
        self.output("export", self.job, "a")
        _, data = tensor_file.read(self.path("a"))
        for value in b"\1\0\0\0", b"\xff" * 4:  # the server itself refuses the NaN
            damaged = self.content()[: -len(data)] + value + data[4:]
            with open(self.path("b"), "wb") as file:
                file.write(damaged)
            assert "damaged" in self.error("import", self.new, "b", status=FILE)
            assert self.new not in self.client.jobs()

    def test_an_export_during_a_training_has_one_whole_version(self):
        zeros = {name: np.zeros(1 << 18, "f4") for name in "xy"}
        ones = {name: array + 1 for name, array in zeros.items()}
        self.client.create_job(self.job, zeros, 1, initial=zeros)
        stop = threading.Event()

        def push():
            while not stop.is_set():
                self.client.push_pull(self.job, None, 0, None, ones)

        pusher = threading.Thread(target=push)
        pusher.start()
        try:
            for _ in range(5):
                self.output("export", "--force", self.job, "a")
                tensors, metadata = self.read()
                assert all((tensors[name] == int(metadata["version"])).all() for name in "xy")
        finally:
            stop.set()
            pusher.join()

    def test_the_newest_sums_are_exported_and_cannot_be_imported(self):
        nodes = [Node("n", (2,), "i64"), Node("q", (300,), "i8_block")]
        self.client.create_job(self.job, [*nodes, Node("f", (1,), requires_grad=False)], 2)
        assert "no round has closed" in self.error("export", self.job, "a")
        blocks = gradfold.quantize(np.ones(300, "f4"), dtype="i8_block")
        for number, worker in (0, 0), (0, 1), (1, 0), (1, 1), (2, 0):
            tensors = {"n": np.array([number, 2**60]), "q": blocks}
            self.client.push(self.job, number, worker, 0, tensors, final=True)
        self.client.pull(self.job, 1)
        assert "the sums of round 1" in self.output("export", self.job, "a")
        tensors, metadata = self.read()
        assert tensors.keys() == {"n", "q"} and metadata["round"] == "1"
        assert tensors["n"].tolist() == [2, 2**61]
        assert tensors["q"].shape == (300,) and np.allclose(tensors["q"], 2)
        assert "sums of one round" in self.error("import", self.new, "a", status=FILE)
        assert self.new not in self.client.jobs()

    def test_an_internal_part_is_left_out(self):
        weights = {"w": np.ones(2, "f4")}
        self.client.create_job(self.job, weights, 1, initial=weights)
        self.client.create_job(Part(self.job, "marks"), [], 1, internal=True)
        self.output("export", self.job, "a")
        self.output("import", self.new, "a")
        assert self.client.pull(self.new)["w"].tolist() == [1, 1]

    def test_parts_are_exported_and_imported_one_at_a_time(self):
        weights = [{"w": np.full(2, number, "f4")} for number in range(2)]
        for number, name in enumerate("ab"):
            part = Part(self.job, name, number)
            self.client.create_job(part, weights[number], 1, initial=weights[number])
        assert "it has parts" in self.error("export", self.job, "a", status=USAGE)
        assert "NAME:NUMBER" in self.error("export", "--part=a:x", self.job, "a", status=USAGE)
        for number, name in enumerate("ab"):
            self.output("export", f"--part={name}:{number}", self.job, name)
            self.output("import", self.new, name)
            job = self.client.create_job(Part(self.new, name, number), weights[0], 1, initial={})
            assert self.client.pull(job)["w"].tolist() == [number, number]

    def test_status_shows_the_version_the_size_and_an_overflow(self):
        large = {"v": np.zeros(256, "f4"), "w": np.full(256, 3e38, "f4")}
        self.client.create_job(self.job, large, 1, initial=large)
        self.output("close", self.job)  # an empty round
        self.client.pull(self.job, 1)
        for command in "status", "top":
            said = self.output(command)
            assert f"{self.job}: holds version 1 of its weights, 2.0 KiB" in said
        assert "holds version 1" in self.output("describe", self.job)
        assert "OVERFLOWED" not in self.output("status", self.job)
        self.client.push_pull(self.job, 2, 0, 0, large)
        assert "node 1 have OVERFLOWED" in self.output("status", self.job)

    @pytest.mark.slow
    def test_a_table_above_2_gib_is_exported_and_imported(self):
        n_rows = (1 << 21) + 1000
        self.client.create_job(self.job, [Node("t", (n_rows, 256), rows=2)], 1, initial={})
        ids, values = [0, n_rows - 1], np.arange(512, dtype="f4").reshape(2, 256)
        self.client.push(self.job, 1, 0, 0, {"t": Rows(ids, values)}, final=True)
        self.output("export", self.job, "a")
        self.client.delete_job(self.job)
        assert os.path.getsize(self.path("a")) > 1 << 31
        with safetensors.safe_open(self.path("a"), "np") as file:
            assert np.array_equal(file.get_slice("t")[n_rows - 1 : n_rows], values[1:])
        self.output("import", self.new, "a")
        assert np.array_equal(self.client.pull(self.new, rows={"t": ids})["t"], values)
        self.client.delete_job(self.new)
