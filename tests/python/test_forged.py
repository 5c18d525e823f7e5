# Tests _state.py, _training.py.
"""Another worker chooses the state of a new one, and the parts of the job. All states here are
small, and no optimizer makes a step with a wrong one."""

import dataclasses
import functools
import json
import traceback

import numpy as np
import pytest

torch = pytest.importorskip("torch")

import gradfold.torch  # noqa: E402
from gradfold.torch._group import Group  # noqa: E402
from gradfold.torch._joined import as_one  # noqa: E402
from gradfold.torch._model import Model  # noqa: E402
from gradfold.torch._parts import Parts  # noqa: E402
from gradfold.torch._questions import answer  # noqa: E402
from gradfold.torch._state import pack, pieces, unpack  # noqa: E402
from gradfold.torch._store import Store  # noqa: E402
from gradfold.torch._training import STATE, Training  # noqa: E402
from loops import KINDS, train  # noqa: E402

BYTES = 1 << 16
BLOCK = {"tensor": ["torch.uint8", [BYTES], [0]]}
CONTROL = "\x1b[1m\x9b"


def forged(description):
    text = json.dumps(description).encode()
    return len(text).to_bytes(8, "little") + text + bytes(BYTES)


def nested(depth):
    return functools.reduce(lambda inner, _: [inner], range(depth), 0)


def training(kind=torch.optim.Adam, wrap=lambda opt: opt):
    model = torch.nn.Sequential(torch.nn.Linear(3, 2), torch.nn.BatchNorm1d(2))
    opt = kind(model.parameters(), lr=0.1)
    stateful = [torch.optim.lr_scheduler.StepLR(opt, 3), torch.nn.PReLU()]
    model(torch.eye(3)).sum().backward()
    opt.step()
    opt = wrap(opt)
    return Training(Model(Group(model), opt), opt, stateful)


def state_with(place, value, **options):
    """An honest state in which one value is replaced."""
    state = unpack(pack(training(**options).state()))
    functools.reduce(lambda part, key: part[key], place[:-1], state)[place[-1]] = value
    return unpack(pack(state), STATE)


@pytest.mark.parametrize("description, why", [
    ([BLOCK, *[{"same": 0}] * 40], "repeats tensors too often"),
    ({"tensor": ["torch.uint8", [1 << 22, 0], [0, 1]]}, "too large for the bytes"),
    ({"composed": ["torch", "Tensor", [1 << 22], [1], None, []]}, "too large for the bytes"),
    ({"tensor": ["torch.uint8", [1] * 65, list(range(65))]}, "too many dimensions"),
    ({"tensor": ["torch.uint8", [1], [0, 0]]}, "wrong order"),
    ({"bounded": [{"tensor": ["torch.uint8", [2], [0]]}, 2]}, "another type"),
    (["\\", '"]]]', nested(300)], "nested too deeply"),
    ({"same": 0}, "IndexError"),
    ({"device": CONTROL}, r"\\x1b"),
])
def test_few_bytes_cannot_stand_for_much(description, why):
    with pytest.raises(ValueError, match=f"^cannot load the state: .*{why}"):
        unpack(forged(description))


def test_a_quantized_dtype_never_reaches_pytorch():
    """The tensor has too few bytes, so it would not reach PyTorch without the check either."""
    with pytest.raises(ValueError, match="quantized"):
        unpack(forged({"tensor": ["torch.qint8", [BYTES + 1], [0]]}))


def test_unusual_but_honest_states_are_loaded():
    values = ["[" * 400 + CONTROL, '\\"' + "{" * 400, nested(200), 1 << 100]
    assert unpack(pack(values)) == values
    for shape in (0, 1 << 30), (100_000, 0):
        assert unpack(pack(torch.empty(shape))).shape == shape
    shared = torch.arange(BYTES)  # such as a layer that a model uses many times
    data = pack([shared] * 100)
    found = unpack(data)
    assert len(data) < 7 * 8 * BYTES and found[0] is found[1]
    assert all(torch.equal(one, shared) for one in found)


def test_a_checkpoint_may_repeat_a_tensor_without_a_limit(tmp_path, monkeypatch):
    """Earlier releases have written such files."""
    path, model = str(tmp_path / "checkpoint"), torch.nn.Linear(2, 2)
    opt = torch.optim.SGD(model.parameters(), lr=0.1)
    with monkeypatch.context() as patch:
        patch.setattr("gradfold.torch._state._SPARE", 1 << 40)
        gradfold.torch.save_checkpoint(path, model, opt, layers=[torch.ones(BYTES)] * 100)
    assert len(gradfold.torch.load_checkpoint(path, model, opt)["layers"]) == 100


GROUP, KEPT = ("optimizer", "state", "param_groups", 0), ("optimizer", "state", "state", 0)


@pytest.mark.parametrize("wrap", [lambda opt: opt, lambda opt: as_one([opt])])
@pytest.mark.parametrize("place, value", [
    (("stateful",), torch.ones(2)), (("seed",), "1"), (("weights", "0.bias"), None),
    ((*GROUP, "params"), torch.arange(4)), ((*GROUP, "lr"), "1"), ((*GROUP, "eps"), torch.ones(3)),
    ((*GROUP, "betas"), (0.9, [1])), (("stateful", 0, "base_lrs"), ["1"]),
    ((*KEPT, "exp_avg"), torch.ones(2, 2, 3)), ((*KEPT, "step"), torch.ones(0)),
    (("stateful", 1, CONTROL), torch.ones(1)), (("attributes", "0.more"), np.ones(3)),
])
def test_a_wrong_value_gives_one_error_without_control_characters(place, value, wrap):
    with pytest.raises(ValueError, match="^cannot load the state") as caught:
        training(wrap=wrap).load(state_with(place, value, wrap=wrap))
    text = "".join(traceback.format_exception(caught.type, caught.value, caught.tb))
    assert text.count("Traceback") == 1 and text.replace("\n", "").isprintable()


@pytest.mark.parametrize("part", ["weights", "frozen", "buffers"])
def test_a_difference_has_no_control_characters(part):
    value = 1 if part == "frozen" else torch.ones(1)
    text = training().difference(state_with((part, CONTROL), value))
    assert r"\x1b[1m\x9b" in text and text.isprintable()


def test_a_warning_has_no_control_characters(caplog):
    late = training()
    late.load(state_with(("attributes", f"0.{CONTROL}"), 1))
    before = late.model.attributes.now()
    setattr(late.model.module[0], CONTROL, 2)
    assert answer(late.model.attributes.tell_changes(before))
    assert r"\x1b[1m\x9b" in caplog.text


def test_an_attribute_cannot_replace_a_buffer():
    late = training()
    late.load(state_with(("attributes", "1.running_mean"), pack(torch.ones(3))))
    assert late.model.module[1].running_mean.shape == (2,)


class LowRank(torch.optim.Adam):
    """Optimizers of other packages keep other things under the same names, as GaLore does."""


def test_other_optimizers_may_keep_anything():
    for place in (*KEPT, "exp_avg"), (*GROUP, "eps"):
        training(LowRank).load(state_with(place, torch.ones(5, 7), kind=LowRank))


@pytest.mark.parametrize("kind", KINDS)
def test_each_optimizer_checks_the_form_of_a_stored_state(client, address, name, kind):
    wrong = [0] * 7 if kind == "DiLoCo" else {name: {"exchanges": CONTROL}}
    Store(client, Parts(name).states).write(0, pieces(wrong))
    model = torch.nn.Linear(6, 6)
    with pytest.raises(ValueError, match="cannot load the state: a part is missing"):
        train(kind, address, name, 0, 1, model, torch.optim.SGD(model.parameters(), lr=0.1), 1)


def test_the_momentum_of_diloco_has_the_shape_of_its_weights(address, name):
    model = torch.nn.Linear(2, 2)
    outer = gradfold.torch.DiLoCo(torch.optim.SGD(model.parameters(), lr=0.1), model, address,
                                  job=name)
    state = outer.state_dict()
    with outer:
        state["fragments"][0][-1] = torch.ones(6, 1)
        with pytest.raises(gradfold.Error, match="its model is another one"):
            outer.load_state_dict(state)


@pytest.mark.parametrize("table", [[[8, 0]], [[16, 0], [0, 0]], [[-8, 0], [24, 0]], [[16, 0]] * 9])
def test_the_table_of_a_version_must_describe_its_chunks(client, name, table):
    nodes = [gradfold.Node("", shape, "i64") for shape in ((len(table), 2), (2,), (0,))]
    job = client.create_job(Parts(name).states[0], nodes, 1)
    client.push_pull(job, 0, 0, 0, {0: np.array(table)}, [0])
    with pytest.raises(gradfold.ProtocolError, match="did not write it"):
        Store(client, Parts(name).states).read()


def train_small(kind, address, name, **options):
    model = torch.nn.Linear(6, 6)
    model.unused = torch.nn.Parameter(torch.ones(3))
    train(kind, address, name, 0, 1, model, torch.optim.SGD(model.parameters(), lr=0.1), 6,
          **options)


def replace_part(client, part, change, **rules):
    old = client.describe(part)
    client.delete_job(part)
    client.create_job(part, change(old.nodes), old.world_size, reduction="mean", **rules)


@pytest.mark.parametrize("kind", KINDS)
def test_parts_without_a_number_are_ignored(client, address, name, kind):
    for part in "state.0.x", "state.0.", "run.0.1.2":
        client.create_job(gradfold.Part(name, part), [], 1, helper=True)
    train_small(kind, address, name)


@pytest.mark.parametrize("key, size", [("run/agreement", 0), ("run/member/1", 8),
                                       ("run/member/1", 801), ("run/end/1", 8)])
def test_the_keys_of_the_rendezvous_must_have_their_numbers(client, address, name, key, size):
    client.put(client.create_job(Parts(name).rendezvous, [], 1), key, bytes(size))
    with pytest.raises(gradfold.ProtocolError, match="did not make the keys of its part"):
        train_small("DistributedOptimizer", address, name)


def test_diloco_pulls_only_its_own_nodes(client, address, name):
    def before(step):
        if step == 0:
            runs, more = Parts(name).runs, gradfold.Node("", (7,), requires_grad=False)
            replace_part(client, runs[runs.numbers(client)[0]], lambda nodes: [*nodes, more],
                         quorum=1)

    train_small("DiLoCo", address, name, before=before)


def test_an_elastic_process_pulls_only_its_own_sizes(client, address, name, monkeypatch):
    def first(store, make, honest=Store.first):
        replace_part(client, Parts(name).gradients, lambda nodes: [
            dataclasses.replace(node, shape=(1 << 20,)) if node.name == "unused" else node
            for node in nodes])
        return honest(store, make)

    monkeypatch.setattr(Store, "first", first)
    with pytest.raises(gradfold.BufferMismatch):
        train_small("ElasticOptimizer", address, name)
