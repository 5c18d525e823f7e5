"""The weights whose gradients the workers add, and their `.grad`."""

from collections.abc import Mapping

import torch

Gradients = dict[str, torch.Tensor | None]  # by the weight's name. None: it has no gradient


def as_real(tensor: torch.Tensor) -> torch.Tensor:
    """Returns a complex tensor as pairs of real numbers, and any other tensor itself."""
    return torch.view_as_real(tensor.resolve_conj()) if tensor.is_complex() else tensor


def saved_buffers(model: torch.nn.Module) -> dict[str, torch.Tensor]:
    """Returns the buffers that the model's state_dict() contains."""
    saved = model.state_dict(keep_vars=True)
    # Wrappers, as for activation checkpointing, have other names in state_dict(). But a buffer
    # under the name of a weight is not loaded into that buffer again: see extra_state.py.
    weights = dict(model.named_parameters())
    saved_ids = {id(entry) for name, entry in saved.items() if name not in weights}
    buffers = model.named_buffers()
    return {name: buffer for name, buffer in buffers if name in saved or id(buffer) in saved_ids}


class TrainedWeights:
    """The weights of a model that require a gradient when the worker joins.

    The server adds only real numbers, so a complex gradient travels as pairs of them.

    Attributes:
        by_name: The weights. They belong to the job's state.
    """

    def __init__(self, model: torch.nn.Module) -> None:
        weights = model.named_parameters()
        self.by_name = {name: weight for name, weight in weights if weight.requires_grad}

    def like(self) -> dict[str, torch.Tensor]:
        """Returns the `like` of the gradients.

        The loop gives each sum the strides of its entry here, because a fused optimizer of
        PyTorch 2.16 pairs elements in the order of their memory.
        """
        return {name: as_real(weight) for name, weight in self.by_name.items()}

    def has_gradients(self) -> bool:
        return any(weight.grad is not None for weight in self.by_name.values())

    def gradient_versions(self) -> list[tuple[int, int]]:
        """Returns a list that changes when a backward pass creates a gradient or adds to one."""
        gradients = (weight.grad for weight in self.by_name.values())
        return [(id(gradient), gradient._version) for gradient in gradients if gradient is not None]

    def clear_gradients(self) -> None:
        for weight in self.by_name.values():
            weight.grad = None

    def take_gradients(self) -> Gradients:
        """Returns the gradients in the form of `like()`, and clears them."""
        gradients = {
            name: None if weight.grad is None else as_real(weight.grad)
            for name, weight in self.by_name.items()
        }
        self.clear_gradients()
        return gradients

    def set_gradients(self, sums: Mapping[str, torch.Tensor | None]) -> None:
        """Takes the loop's sums of what `take_gradients()` has returned."""
        for name, weight in self.by_name.items():
            gradient = sums[name]
            if gradient is not None and weight.is_complex():
                gradient = torch.view_as_complex(gradient)
            weight.grad = gradient

    def scale_gradients(self, factor: float) -> None:
        for weight in self.by_name.values():
            if weight.grad is not None:
                weight.grad.mul_(factor)
