"""DiLoCo's exchange does not lose small changes to rounding."""

import numpy as np
import pytest

torch = pytest.importorskip("torch")

import gradfold.torch as gt  # noqa: E402
from loops import draw, run_workers  # noqa: E402

torch.set_num_threads(1)
ROUNDS = 60
# Bounds for the error of the weights, as a part of the change in one round. For blocks, this is the
# largest change of all elements. A single encoding may have an error of the same size.
BOUNDS = {"f32": 2.0**-20, "bf16": 2.0**-7, "int8": 2.0**-6, "int4": 2.0**-2}
DTYPES = (torch.float64, torch.float32, torch.bfloat16, torch.float16)


class Drift(torch.optim.Optimizer):
    """Makes similar steps each time, and notes how far the weights have really moved. Every second
    element moves 1000 times less than the others."""

    def __init__(self, params, seed):
        super().__init__(params, {})
        self._random, self.changes = torch.Generator().manual_seed(seed), []
        self._speeds = [self._draw(p) * 1e-3 for p in self.param_groups[0]["params"]]
        for speed in self._speeds:
            speed[::2] /= 1000

    def _draw(self, p):
        return torch.randn(p.shape, generator=self._random)

    @torch.no_grad()
    def step(self, closure=None):
        moved = []
        for p, speed in zip(self.param_groups[0]["params"], self._speeds):
            before = p.double().clone()
            p.add_((speed * (1 + 0.01 * self._draw(p))).to(p.dtype))
            moved.append((p.double() - before).numpy())
        self.changes.append(moved)


@pytest.mark.parametrize("wire", BOUNDS)
def test_the_error_of_the_weights_does_not_grow(address, name, wire):
    """The oracle adds the mean changes of each round with 64 bits."""
    seed, size = draw.randrange(10**6), draw.choice([33, 300])
    random = torch.Generator().manual_seed(seed)
    start = [(torch.randn(size, generator=random) * 0.01).to(dtype) for dtype in DTYPES]

    def work(number):
        model = torch.nn.ParameterList(torch.nn.Parameter(part.clone()) for part in start)
        inner, seen = Drift(model.parameters(), seed + number), []
        with gt.DiLoCo(inner, model, address, job=name, sync_every=1, overlap=False, wire=wire,
                       fragments=len(DTYPES), min_workers=2, grace=0.1,
                       outer_momentum=0) as outer:
            for _ in range(ROUNDS):
                inner.step()
                seen.append([outer.weights[str(i)].double().numpy() for i in range(len(DTYPES))])
            assert outer.round == ROUNDS
        return np.array(inner.changes), np.array(seen)

    (first, seen), (second, _) = run_workers(2, work)
    exact = np.array([part.double().numpy() for part in start]) + ((first + second) / 2).cumsum(0)
    largest = np.maximum(np.abs(first), np.abs(second)).max(0)
    if wire.startswith("int"):
        largest[:] = largest.max(1, keepdims=True)
    allowed = BOUNDS[wire] * largest + 2.0**-23 * np.abs(exact)  # `weights` have 32 bits
    for i, dtype in enumerate(DTYPES):
        errors = (np.abs(seen - exact) / allowed)[:, i].max(1)
        assert errors.max() < 1, f"seed {seed}: {dtype}: {errors}"
