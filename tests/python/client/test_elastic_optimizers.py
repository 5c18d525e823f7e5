# Tests torch_state.py, state_trees.py.
"""Optimizers whose state is quantized, or wider than the weights, resume with the same bits."""

import sys

import pytest
from test_elastic_folder import machine

import gradfold
from gradfold._elastic.state_trees import SavedState, StateLoader

torch = pytest.importorskip("torch", minversion="2.9")
quantized = pytest.importorskip("torchao.optim")


class WideMomentum(torch.optim.SGD):
    """Has a state in float32 for weights in bfloat16, as CAME has."""

    def step(self):
        for weight in self.param_groups[0]["params"]:
            momentum = self.state[weight].setdefault("momentum", torch.zeros(weight.shape))
            weight.data -= momentum.lerp_(weight.grad.float(), 0.1)


def train(make_optimizer, job, leaves_at=None, dtype=torch.bfloat16):
    """Returns the steps that a new machine has made, and its state."""
    torch.set_num_threads(1)
    torch.manual_seed(0)
    model = torch.nn.Linear(64, 64, dtype=dtype)
    weights = list(model.parameters())
    state = {"model": model, "optimizer": make_optimizer(weights)}
    steps = []
    with machine() as client, torch.compiler.set_stance("force_eager"):
        loop = gradfold.ElasticLoop(client, job, state, weights, 1)
        for step in loop.steps(6):
            torch.manual_seed(step)
            x = torch.randn(8, 64, dtype=dtype)
            for index in loop.microbatches():
                loop.push(index, list(torch.autograd.grad(model(x).square().mean(), weights)))
            for weight, gradient in zip(weights, loop.mean()):
                weight.grad = gradient
            state["optimizer"].step()
            steps.append(step)
            if step == leaves_at:
                loop.leave()
        loop.close()
    saved = SavedState(state)
    return sorted(set(steps)), {name: array.tobytes() for name, array in saved.arrays.items()}


@pytest.mark.filterwarnings("ignore:Optimizer.load_state_dict currently casts")
@pytest.mark.parametrize("kind", ["AdamW8bit", "AdamW4bit", "AdamWFp8", "wide", "wide, old torch"])
def test_a_new_machine_resumes_from_the_folder_with_the_same_bits(kind, tmp_path, monkeypatch):
    monkeypatch.setenv("GRADFOLD_CHECKPOINT_DIR", str(tmp_path))
    if "old" in kind:
        monkeypatch.delattr(torch.optim, "preserve_state_dtype_on_load", raising=False)
    optimizer = WideMomentum if "wide" in kind else getattr(quantized, kind)
    train(optimizer, "job", leaves_at=3)
    assert train(optimizer, "job") == ([4, 5], train(optimizer, "calm")[1])
    if kind == "AdamWFp8":
        assert b'"F8_E4M3"' in max(tmp_path.glob("job/step-*.safetensors")).read_bytes()


@pytest.mark.parametrize(
    "honest, forged",
    [
        ("torchao.optim.subclass_8bit.OptimState8bit", "this.Tensor"),
        ("torchao.optim.subclass_8bit.OptimState8bit", "builtins.print"),
        ("float32", "onnx"),  # PyTorch imports this attribute on its first use
    ],
)
def test_a_checkpoint_can_name_neither_a_module_nor_a_function(honest, forged):
    saved = SavedState({"moment": quantized.subclass_8bit.OptimState8bit.zeros((256,))})
    modules = set(sys.modules)
    with pytest.raises(ValueError, match=f"cannot load state.*'{forged}'"):
        StateLoader(saved.arrays).load({}, saved.definition.replace(honest, forged))
    assert set(sys.modules) == modules


def test_bytes_are_refused_and_an_array_of_them_is_not():
    with pytest.raises(TypeError, match="unpickle"):
        SavedState({"generator": b"data"})
    saved = SavedState({"generator": torch.tensor(list(b"data"), dtype=torch.uint8)})
    with pytest.raises(TypeError, match="unpickle"):
        StateLoader(saved.arrays).load({"generator": b"data"}, saved.definition)
