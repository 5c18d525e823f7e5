"""Varies a micro-batch as other kernels would, so that the loop can measure their effect.

client/elastic/step/recomputation.h has the rule that uses this.
"""

import contextlib
import random
from collections.abc import Iterator

import torch

# The integers with the size of a float, and the bits of its mantissa.
_FORMATS = {
    torch.float64: (torch.int64, 52),
    torch.float32: (torch.int32, 23),
    torch.float16: (torch.int16, 10),
    torch.bfloat16: (torch.int16, 7),
}


def _elements(tensor: torch.Tensor) -> torch.Tensor | None:
    """Returns a flat view in the order of the memory. None: the tensor cannot be varied."""
    tensor = torch.view_as_real(tensor) if tensor.is_complex() and not tensor.is_conj() else tensor
    if type(tensor) is not torch.Tensor or tensor.dtype not in _FORMATS or tensor.is_sparse:
        return None
    ordered = tensor.permute(sorted(range(tensor.ndim), key=tensor.stride, reverse=True))
    return ordered.view(-1) if ordered.is_contiguous() else None


def _flip(tensor: torch.Tensor, bits: int, draws: random.Random) -> None:
    """Changes the elements by about 2^-bits. The same draws undo that, without a copy."""
    elements = _elements(tensor)
    if elements is None:
        return
    integer, mantissa = _FORMATS[elements.dtype]
    if mantissa > bits:
        elements.view(integer).bitwise_xor_(draws.randrange(1, 2 << (mantissa - bits)))
    else:  # even the last bit is too much, so only some elements change
        apart = 17 if bits - mantissa < 4 else 67
        elements.view(integer)[draws.randrange(apart) :: apart].bitwise_xor_(1)


class WeightVariation:
    """Changes the trained weights, and the small frozen ones.

    The frozen ones matter for a LoRA, whose own weights are too small to change the rounding of the
    model. Other processes may share their memory, so they are replaced by copies.

    Attributes:
        seed_place: The caller adds this to the place from which it seeds a batch.
    """

    def __init__(self, model: torch.nn.Module) -> None:
        self._model = model
        self.seed_place: tuple[int, ...] = ()

    @contextlib.contextmanager
    def applied(self, number: int, weight_bits: int, seed: int) -> Iterator[None]:
        with contextlib.ExitStack() as undo:
            self.seed_place = (seed,) if seed else ()
            undo.callback(setattr, self, "seed_place", ())
            for place, weight in enumerate(self._model.parameters() if weight_bits else ()):
                draw = f"{number} {place}"
                if weight.requires_grad:
                    _flip(weight.data, weight_bits, random.Random(draw))
                    undo.callback(_flip, weight.data, weight_bits, random.Random(draw))
                elif weight.ndim == 1 and _elements(weight.data) is not None:
                    undo.callback(setattr, weight, "data", weight.data)
                    weight.data = weight.data.clone()
                    _flip(weight.data, weight_bits, random.Random(draw))
            yield
