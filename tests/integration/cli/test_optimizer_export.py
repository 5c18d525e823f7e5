# Tests weight_arrays.c, changed_settings.c, pulled_job.c, imported_weights.c, job_settings.c.
# Tests weight_stream.c, job_commands.c, watch_commands.c, base/optimizer.c.
"""What gradfoldctl does with optimizers and with tables that take raw ids."""

import contextlib
import dataclasses
import threading

import numpy as np
import pytest
from pages import pasted
from tool import FILE, USAGE, Case, numbers

import gradfold
from gradfold import Node, Rows, Uniform, optim

safetensors = pytest.importorskip("safetensors")
safetensors_numpy = pytest.importorskip("safetensors.numpy")

ADAMW = optim.AdamW(lr=0.1 / 3)
NODES = [
    Node("user", (None, 3), capacity=1000, rows=8, init=Uniform(-0.1, 1 / 3, seed=2**64 - 1)),
    Node("net.bias", (3,)),
    Node("net.item", (None, 2, 2), "f64", optimizer=optim.Adagrad(lr=0.5, rowwise=True)),
    Node("word", (20, 3), rows=8, init=Uniform(0, 1), optimizer=optim.SGD(0.1, 0.9, nesterov=True)),
    Node("mean", (1,), optimizer=optim.Replace()),
    Node("", (None,), optimizer=optim.Add()),
    Node("unused", (None, 5)),
]
IDS = np.array([-(2**63), -1, 0, 7, 2**40, 2**63 - 1])
USER_TENSORS = "user", "user.ids", "user/exp_avg", "user/exp_avg_sq"


def gradients_of(step):
    random = np.random.default_rng(step)
    ids = random.choice(IDS, 5)
    return {
        "user": Rows(ids, random.standard_normal((5, 3), "f4")),
        "net.bias": random.standard_normal(3, "f4"),
        "net.item": Rows(ids, random.standard_normal((5, 2, 2))),
        "word": Rows(ids % 20, random.standard_normal((5, 3), "f4")),
        "mean": random.standard_normal(1, "f4"),
        5: Rows(ids, random.standard_normal(5, "f4")),
    }


def bits_of(tensors):
    """Sorts the rows of each table with raw ids, whose order in a file is free."""
    bits = {}
    for name, tensor in tensors.items():
        ids = tensors.get(name.partition("/")[0].removesuffix(".ids") + ".ids")
        if ids is not None and tensor.ndim > 0:
            tensor = tensor[np.argsort(ids)]
        bits[name] = tensor.dtype, tensor.shape, tensor.tobytes()
    return bits


class Optimizers(Case):
    def setUp(self):
        super().setUp()
        self.job, self.new = f"old-{next(numbers)}", f"new-{next(numbers)}"
        self.client = gradfold.connect("{}:{}".format(*self.server.address))
        self.addCleanup(self.client.close)

    def train(self, job, steps):
        self.client.create_job(job, NODES, 3, quorum=1, initial={}, optimizer=ADAMW)
        for step in steps:
            self.client.push(job, None, 0, None, gradients_of(step), final=True)
            self.client.pull(job)

    def export(self, job, *options):
        self.output("export", "--force", *options, job, job)
        with safetensors.safe_open(self.path(job), "np") as file:
            names = set(file.keys()) - {"gradfold.checksum"}
            return {name: file.get_tensor(name) for name in names}, file.metadata()

    def refusal(self, tensors, metadata, **more):
        safetensors_numpy.save_file(tensors, self.path("edited"), metadata)
        said = self.error("import", self.new, "edited", **more)
        assert self.new not in self.client.jobs()
        return said

    def test_an_export_has_the_ids_and_the_state_under_the_names_of_pytorch(self):
        self.train(self.job, [0])
        tensors, metadata = self.export(self.job)
        gradients = gradients_of(0)
        ids = np.unique(gradients["user"].ids)
        n = len(ids)
        assert {name: tensor.shape for name, tensor in tensors.items()} == {
            **dict.fromkeys(USER_TENSORS, (n, 3)),
            **dict.fromkeys(["user.ids", "net.item.ids", "net.item/sum", "#5", "#5.ids"], (n,)),
            **dict.fromkeys(["net.bias", "net.bias/exp_avg", "net.bias/exp_avg_sq"], (3,)),
            **dict.fromkeys(["unused", "unused/exp_avg", "unused/exp_avg_sq"], (0, 5)),
            **dict.fromkeys(["user/step", "net.bias/step", "unused/step"], ()),
            **dict.fromkeys(["word", "word/momentum_buffer"], (20, 3)),
            "net.item": (n, 2, 2),
            "mean": (1,),
            "unused.ids": (0,),
        }
        assert metadata["gradfold_format"] == "3"
        assert (tensors["user/step"], tensors["unused/step"]) == (1, 0)
        assert sorted(tensors["user.ids"]) == ids.tolist()
        pulled = self.client.pull(self.job, rows={"user": tensors["user.ids"]})
        assert np.array_equal(tensors["user"], pulled["user"])
        pushed = gradients["user"]
        sums = np.array([pushed.values[pushed.ids == i].sum(0) for i in tensors["user.ids"]])
        np.testing.assert_allclose(tensors["user/exp_avg"], 0.1 * sums, rtol=1e-5)
        np.testing.assert_allclose(tensors["user/exp_avg_sq"], 0.001 * sums**2, rtol=1e-4)

    def test_an_imported_job_continues_with_the_same_bits(self):
        self.train(self.job, range(2))
        self.export(self.job)
        self.output("import", self.new, self.job)
        old, new = (self.json("describe", job)["spec"] for job in (self.job, self.new))
        assert new == old | {"name": self.new}
        for job in self.job, self.new:
            self.train(job, range(2, 6))
        assert bits_of(self.export(self.new)[0]) == bits_of(self.export(self.job)[0])
        absent = [self.client.pull(job, rows={"user": [5]})["user"] for job in (self.job, self.new)]
        assert absent[0].any() and np.array_equal(*absent)

    def test_a_job_that_only_adds_keeps_the_format_of_earlier_releases(self):
        self.client.create_job(self.job, [Node("t", (4, 2), rows=1)], 1, initial={})
        assert self.export(self.job)[1]["gradfold_format"] == "2"
        table = Node("t", (4, 2), rows=1, init=Uniform(0, 1))
        self.client.create_job(self.new, [table], 1, initial={})
        assert self.export(self.new)[1]["gradfold_format"] == "3"

    def test_a_file_for_other_programs_has_the_ids_and_no_state(self):
        self.train(self.job, [0])
        model = bits_of(self.export(self.job, "--weights-only")[0])
        assert self.export(self.job, "--subtree=net")[0].keys() == {"bias", "item", "item.ids"}
        whole = bits_of(self.export(self.job)[0])
        assert model == {name: bits for name, bits in whole.items() if "/" not in name}

    def test_rows_are_dropped_by_filtering_the_file(self):
        self.train(self.job, range(4))
        tensors, metadata = self.export(self.job)
        keep = np.flatnonzero(tensors["user.ids"] >= 0)[::-1]
        assert 0 < len(keep) < len(tensors["user.ids"])
        tensors |= {name: tensors[name][keep] for name in USER_TENSORS}
        safetensors_numpy.save_file(tensors, self.path("edited"), metadata)
        self.output("import", self.new, "edited")
        assert bits_of(self.export(self.new)[0]) == bits_of(tensors)
        self.train(f"{self.job}-fresh", [])
        jobs = self.new, f"{self.job}-fresh"
        assert np.array_equal(*(self.client.pull(j, rows={"user": [-1]})["user"] for j in jobs))

    def test_the_recipe_of_the_guide_drops_rows(self):
        table = Node("user", (None, 1), optimizer=optim.Adagrad(lr=0.5))
        self.client.create_job(self.job, [table], 1, initial={})
        rows = Rows([2000, 5, 1000], np.array([[1], [2], [-3]], "f4"))
        self.client.push(self.job, 1, 0, 0, {"user": rows}, final=True)
        self.client.pull(self.job, 1)
        self.output("export", self.job, "clicks.safetensors")
        with contextlib.chdir(self.folder):
            exec(pasted("docs/backups.md", "fewer.safetensors", "python"), {})
        self.output("import", self.new, "fewer.safetensors")
        kept = self.client.pull(self.new)["user"]
        assert (kept.ids.tolist(), kept.values.tolist()) == ([1000, 2000], [[0.5], [-0.5]])

    def test_tensors_that_do_not_fit_each_other_make_no_job(self):
        self.train(self.job, range(4))
        tensors, metadata = self.export(self.job)
        for name in USER_TENSORS:
            said = self.refusal(tensors | {name: tensors[name][1:]}, metadata, status=FILE)
            assert "Keep the same rows" in said
        for name in "user.ids", "user/exp_avg_sq", "user/step", "word/momentum_buffer":
            rest = {key: tensor for key, tensor in tensors.items() if key != name}
            assert f"'{name}' is missing" in self.refusal(rest, metadata, status=FILE)
        for name, tensor, reason in [
            ("word", tensors["word"][1:], "'word' must keep its shape"),
            ("user", tensors["user"][:, :2].copy(), "'user' must keep its shape"),
            ("user.ids", tensors["user.ids"].astype("i4"), "'user.ids' must keep its type I64"),
        ]:
            assert reason in self.refusal(tensors | {name: tensor}, metadata, status=FILE)
        repeated = tensors["user.ids"].copy()
        repeated[:2] = 12345
        assert "12345" in self.refusal(tensors | {"user.ids": repeated}, metadata)
        many = {name: np.repeat(tensors[name], 1000, 0) for name in USER_TENSORS}
        many["user.ids"] = np.arange(len(many["user"]))
        assert "capacity" in self.refusal(tensors | many, metadata)

    def test_wrong_settings_in_a_file_are_refused(self):
        self.train(self.job, [])
        tensors, metadata = self.export(self.job)
        for old, new in [
            ('"AdamW"', '"Lion"'),
            ('"beta1"', '"momentum"'),
            ('"capacity":1000', '"capacity":-1'),
            (f'"{2**64 - 1}"', f'"{2**64}"'),
        ]:
            edited = metadata | {"job": metadata["job"].replace(old, new)}
            assert "metadata 'job'" in self.refusal(tensors, edited, status=FILE)

    def test_an_import_changes_the_workers_and_the_quorum(self):
        model = {"w": np.ones(2, "f4")}
        for quorum, options, expected in [
            (0, ["--world-size=8"], (8, 0)),
            (0, ["--world-size=2"], (2, 0)),
            (0, ["--quorum=1"], (4, 1)),
            (1, ["--world-size=8"], (8, 1)),
            (3, ["--world-size=2", "--quorum=2"], (2, 0)),
        ]:
            old, new = f"old-{next(numbers)}", f"new-{next(numbers)}"
            self.client.create_job(old, model, 4, quorum=quorum, initial=model)
            self.export(old)
            self.output("import", *options, new, old)
            spec = self.json("describe", new)["spec"]
            assert (spec["world_size"], spec["quorum"]) == (expected[0], expected[1] or expected[0])
            self.client.create_job(new, model, expected[0], quorum=expected[1], initial=model)
        for option in "--world-size=2", "--quorum=5":
            assert "Give both" in self.error("import", option, self.new, old, status=USAGE)

    def test_an_import_changes_the_numbers_of_optimizers_and_keeps_their_state(self):
        self.train(self.job, range(2))
        before = bits_of(self.export(self.job)[0])
        changes = "lr=1e-4", "beta2=0.5", "*:lr=0.25", "net.item:eps=1"
        self.output("import", *(f"--set={change}" for change in changes), self.new, self.job)
        job = self.client.describe(self.new)
        assert job.optimizer == optim.AdamW(lr=1e-4, betas=(0.9, 0.5))
        assert [node.optimizer for node in job.nodes[:4]] == [
            None,
            None,
            optim.Adagrad(lr=0.25, eps=1, rowwise=True),
            dataclasses.replace(NODES[3].optimizer, lr=0.25),
        ]
        assert bits_of(self.export(self.new)[0]) == before

    def test_the_momentum_of_sgd_can_end_and_begin(self):
        self.train(self.job, range(2))
        tensors = self.export(self.job)[0]
        assert tensors.pop("word/momentum_buffer").any()
        self.output("import", "--set=word:momentum=0", self.new, self.job)
        assert self.client.describe(self.new).nodes[3].optimizer == optim.SGD(0.1)
        assert bits_of(self.export(self.new)[0]) == bits_of(tensors)
        self.output("import", "--set=word:momentum=0.5", f"{self.new}-again", self.new)
        tensors["word/momentum_buffer"] = np.zeros((20, 3), "f4")
        assert bits_of(self.export(f"{self.new}-again")[0]) == bits_of(tensors)

    def test_a_wrong_change_makes_no_job(self):
        self.train(self.job, [])
        self.export(self.job)
        for change, reason in [
            ("lr", "NAME=VALUE"),
            ("lr=", "must be a number"),
            ("lr=0,1", "must be a number"),
            ("lr=nan", "must be a number"),
            ("rate=1", "no optimizer has the setting 'rate'"),
            ("momentum=0.5", "AdamW, which has no momentum"),
            ("users:lr=1", "no node 'users'"),
            ("user:lr=1", "leave out 'user:'"),
        ]:
            assert reason in self.error("import", "--set", change, self.new, self.job, status=USAGE)
        assert "lr" in self.error("import", "--set=lr=-1", self.new, self.job)
        assert self.new not in self.client.jobs()

    def test_more_tables_than_fit_one_piece_keep_their_rows(self):
        nodes = [Node(f"t{index}", (None, 1), rows=1) for index in range(1100)]
        rows = {
            node.name: Rows(np.arange(index % 3), np.full((index % 3, 1), index, "f4"))
            for index, node in enumerate(nodes)
        }
        self.client.create_job(self.job, nodes, 1, initial=rows)
        tensors = self.export(self.job)[0]
        assert all(np.array_equal(tensors[name], rows[name].values) for name in rows)

    def test_an_export_has_one_version_of_a_table_that_grows_meanwhile(self):
        """Round n stores 500 new rows with the state n. Then the capacity is raised."""

        def create(rounds):
            table = Node("t", (None, 16), capacity=500 * rounds, optimizer=optim.SGD(1, 0.5))
            self.client.create_job(self.job, [table], 1, initial={})

        def train():
            for n in range(1, 400):
                rows = Rows(np.arange(500) + 500 * n, np.full((500, 16), n, "f4"))
                self.client.push(self.job, n, 0, 0, {"t": rows}, final=True)
                self.client.pull(self.job, n, rows={"t": []})
                create(n + 1)
                if stop.is_set():
                    return

        create(1)
        stop, trainer = threading.Event(), threading.Thread(target=train)
        trainer.start()
        try:
            for attempt in range(3):
                tensors, metadata = self.export(self.job)
                self.output("import", f"{self.new}-{attempt}", self.job)
                assert len(tensors["t.ids"]) == 500 * int(metadata["version"])
                assert (tensors["t/momentum_buffer"] == tensors["t.ids"][:, None] // 500).all()
                assert np.array_equal(tensors["t"], -tensors["t/momentum_buffer"])
        finally:
            stop.set()
            trainer.join()

    def test_describe_says_that_replace_takes_the_mean(self):
        initial = {"w": np.ones(2, "f4")}
        self.client.create_job(self.new, initial, 2, initial=initial, optimizer=optim.Replace())
        assert "2 workers, mean with Replace" in self.output("describe", self.new)

    def test_describe_and_status_show_the_optimizers_and_the_rows_in_use(self):
        self.train(self.job, range(9))
        said = self.output("describe", self.job)
        assert "mean of gradients" in said and "6 of 1,000 rows in use" in said
        assert "AdamW(lr=0.0333333333333333, weight_decay=0.01, beta1=0.9, beta2=0.999" in said
        assert "Adagrad(lr=0.5, eps=1e-10, rowwise)" in said
        assert "SGD(lr=0.1, momentum=0.9, nesterov)" in said and "Replace" in said
        said = self.output("status", self.job)
        assert "with Add and Replace and SGD and Adagrad and AdamW" in said
        assert f"18 of {1000 + 3 * 2**31:,} rows in use" in said
        spec = self.json("describe", self.job)["spec"]
        assert spec["optimizer"]["kind"] == "AdamW" and spec["optimizer"]["lr"] == 0.1 / 3
        assert (spec["nodes"][0]["stored_rows"], spec["nodes"][0]["capacity"]) == (6, 1000)
        assert spec["nodes"][0]["init"] == {"low": -0.1, "high": 1 / 3, "seed": str(2**64 - 1)}

    def test_status_shows_a_job_with_the_largest_capacities(self):
        tables = [Node(name, (None, 1), capacity=2**63 - 1) for name in "abc"]
        self.client.create_job(self.job, tables, 1, initial={})
        assert "; 0 of " in self.output("status", self.job)
