"""Gives BatchNorm the running statistics that one process would have after a step's batches.

Each batch begins with the statistics of the step's start. Its worker pushes what the batch has
changed, in an array of that batch alone, and undoes the change. A moving average is linear, so all
workers can then chain the changes in the order of the batches. `num_batches_tracked` tells how
often a batch has called a layer in training mode, which may differ from batch to batch.
"""

from collections.abc import Iterable

import torch

from gradfold._training.trials import Trial

_LAYERS = (torch.nn.BatchNorm1d, torch.nn.BatchNorm2d, torch.nn.BatchNorm3d, torch.nn.SyncBatchNorm)
_BUFFERS = ("running_mean", "running_var", "num_batches_tracked")


class Statistics:
    """The running statistics of a model's BatchNorm layers.

    Attributes:
        buffers: The tensors by name. They belong to the job's state.
    """

    def __init__(self, model: torch.nn.Module) -> None:
        self._layers = {
            name: layer
            for name, layer in model.named_modules()
            if isinstance(layer, _LAYERS)
            and all(getattr(layer, buffer, None) is not None for buffer in _BUFFERS)
        }
        self.buffers: dict[str, torch.Tensor] = {
            f"{name}.{buffer}": getattr(layer, buffer)
            for name, layer in self._layers.items()
            for buffer in _BUFFERS
        }
        self.begin_step()

    def _read(self) -> torch.Tensor:
        parts = [buffer.cpu().double().reshape(-1) for buffer in self.buffers.values()]
        return torch.cat(parts) if parts else torch.zeros(0)

    def _write(self, values: torch.Tensor) -> None:
        buffers = list(self.buffers.values())
        for buffer, part in zip(
            buffers, torch.split(values, [buffer.numel() for buffer in buffers])
        ):
            buffer.copy_(part.reshape(buffer.shape).to(buffer.dtype))

    def _by_layer(self, values: torch.Tensor) -> list[torch.Tensor]:
        """Each view has a layer's means, its variances, and last its count."""
        return list(
            torch.split(values, [2 * layer.num_features + 1 for layer in self._layers.values()])
        )

    def begin_step(self) -> None:
        self._start = self._read()

    def take_change(self) -> torch.Tensor:
        """Returns the change since `begin_step()`, and undoes it."""
        change = self._read() - self._start
        self._write(self._start)
        return change.float()

    def _chain(self, changes: Iterable[torch.Tensor]) -> torch.Tensor:
        total = torch.zeros_like(self._start)
        starts, sums = self._by_layer(self._start), self._by_layer(total)
        for change in changes:
            parts = self._by_layer(change.double())
            for layer, start, so_far, part in zip(self._layers.values(), starts, sums, parts):
                if not (calls := int(part[-1])):
                    continue
                if layer.momentum is None:  # the mean of all calls
                    first, count = int(start[-1]), int(start[-1] + so_far[-1])
                    kept, added = count / (count + calls), (first + calls) / (count + calls)
                else:
                    kept, added = (1 - layer.momentum) ** calls, 1.0
                so_far[:-1] = kept * so_far[:-1] + added * part[:-1]
                so_far[-1] += calls
        return total

    def to_push(self, index: int | None, count: int) -> list[torch.Tensor | None]:
        """Takes the change of micro-batch `index` of `count`. Without an index: the `like`."""
        if not self.buffers:
            return []
        change = self.take_change()
        return [change if index in (None, place) else None for place in range(count)]

    def end_step(self, sums: Iterable[torch.Tensor | None]) -> None:
        """Applies the step's sums of what `to_push()` has returned."""
        if self.buffers:
            self._write(self._start + self._chain(change for change in sums if change is not None))

    def find_unchainable_layer(self) -> Trial[str | None]:
        """Compares two real batches with their chained changes, and undoes all since the start.

        Returns:
            The name of a layer whose statistics differ, or None.
        """
        if not self.take_change().any():
            return None
        yield 0
        chained = self._start + self._chain([self._read() - self._start] * 2)
        yield 0
        real = self._read()
        self._write(self._start)
        for name, *parts in zip(self._layers, *map(self._by_layer, (self._start, chained, real))):
            start, expected, actual = (part[:-1] for part in parts)
            epsilon = torch.finfo(self.buffers[f"{name}.running_mean"].dtype).eps
            rounding = 0.01 * (actual - start).norm() + 4 * epsilon * actual.norm()
            if (expected - actual).norm() > rounding:
                return str(name)
        return None
