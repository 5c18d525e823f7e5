"""A plain PyTorch loop as an elastic worker. It keeps backward(), and takes your DataLoader.

    gradfold worker --job digits python pytorch_loop.py

Copy this file, and import `Steps` from it. `main()` shows its use. `Steps` seeds each batch and
each update, counts the epochs, and shares BatchNorm's running statistics. You must list all else
that an update changes in `state`, also a moving average of the weights.
"""

import hashlib
import math
import os
import random
from collections.abc import Iterator
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.utils.data import DataLoader, RandomSampler, SequentialSampler, TensorDataset

import gradfold

BATCH_NORMS = (nn.BatchNorm1d, nn.BatchNorm2d, nn.BatchNorm3d)


def seed_all(*place: int) -> None:
    """The random numbers must follow from the place in the training, and not from the worker."""
    seed = int(np.random.SeedSequence([len(place), *place]).generate_state(1)[0])
    random.seed(seed)
    np.random.seed(seed)
    torch.manual_seed(seed)


class Batches:
    """The batches of a DataLoader, by step and index. The last step of an epoch can be short.

    It uses the loader's `dataset`, `batch_size`, `shuffle`, `drop_last` and `collate_fn`. It
    ignores `num_workers`, `prefetch_factor`, `persistent_workers`, `worker_init_fn`, `timeout`,
    `pin_memory` and `generator`. A worker learns its batches only within the step, so it loads them
    in this thread.

    Raises:
        TypeError: The loader has a sampler of its own, or a stream.
    """

    def __init__(self, loader: DataLoader, accumulation: int, seed: int) -> None:
        sampler = loader.sampler
        self._is_shuffled = type(sampler) is RandomSampler and not sampler.replacement
        is_known = self._is_shuffled or type(sampler) is SequentialSampler
        is_plain = type(loader) is DataLoader and loader.batch_size is not None
        if not (is_known and is_plain and len(sampler) == len(loader.dataset)):
            raise TypeError("cannot use this DataLoader: it has a sampler of its own, or a stream")
        self._loader, self._accumulation, self._seed = loader, accumulation, seed
        self.steps_in_epoch = math.ceil(len(loader) / accumulation)
        self._epoch, self._order = -1, np.arange(len(loader.dataset))

    def get(self, step: int, index: int) -> Any:
        """Seeds all generators for this batch. Returns None if the step is too short for it."""
        epoch, position = divmod(step, self.steps_in_epoch)
        number, loader = position * self._accumulation + index, self._loader
        if number >= len(loader):
            return None
        if self._is_shuffled and epoch != self._epoch:
            self._epoch = epoch
            self._order = np.random.default_rng([self._seed, epoch]).permutation(len(self._order))
        seed_all(self._seed, step, index)
        rows = self._order[number * loader.batch_size :][: loader.batch_size]
        return loader.collate_fn([loader.dataset[int(row)] for row in rows])


class Steps:
    """The steps of a job, each with `accumulation` batches of the loader.

    Only trained weights travel, so a LoRA's frozen base costs nothing. BatchNorm gets one update
    in a step, with the mean of its batches.

    Args:
        state: All that an update changes beside the model, such as the optimizer.
        options: Those of `gradfold.ElasticLoop`.
    """

    def __init__(
        self,
        job: str,
        loader: DataLoader,
        model: nn.Module,
        accumulation: int,
        state: dict[str, Any],
        seed: int = 0,
        **options: Any,
    ) -> None:
        self._batches, self._seed = Batches(loader, accumulation, seed), seed
        self.steps_in_epoch = self._batches.steps_in_epoch
        self._weights = [weight for weight in model.parameters() if weight.requires_grad]
        norms = [layer for layer in model.modules() if isinstance(layer, BATCH_NORMS)]
        self._buffers = [buffer for norm in norms for buffer in norm.buffers()]
        self.state = {"weights": self._weights, "buffers": self._buffers, **state}
        changes = [buffer.double() for buffer in self._buffers]
        like = {"gradients": self._weights, "changes": changes, "batches": torch.zeros(())}
        settings = {"seed": seed, "batches": len(loader), **options.pop("settings", {})}
        self.loop = gradfold.ElasticLoop(
            None, job, self.state, like, accumulation, reduction="sum", settings=settings, **options
        )

    def until(self, count: int) -> Iterator[int]:
        """Yields the steps, which can jump or repeat. After `loop.leave()` it exits, so that no
        half-trained model is saved as the result."""
        for step in self.loop.steps(count):
            self._step = step
            seed_all(self._seed, step)
            yield step
        if self.loop.has_left:
            raise SystemExit(143)

    def report(self, loss: torch.Tensor) -> None:
        """Notes the loss of the current batch, for `loop.loss()` and the dashboard."""
        self._loss = loss.detach()

    def batches(self) -> Iterator[Any]:
        """Yields this worker's batches. At the end, each `.grad` is the sum over the whole step."""
        for index in self.loop.microbatches():
            batch = self._batches.get(self._step, index)
            if batch is None:
                self.loop.push(index, None)
                continue
            before, self._loss = [buffer.clone() for buffer in self._buffers], None
            for weight in self._weights:
                weight.grad = None
            yield batch
            changes = [(now - old).double() for now, old in zip(self._buffers, before)]
            for buffer, old in zip(self._buffers, before):
                buffer.copy_(old)
            gradients = [weight.grad for weight in self._weights]
            pushed = {"gradients": gradients, "changes": changes, "batches": torch.ones(())}
            self.loop.push(index, pushed, self._loss)
        sums = self.loop.mean()
        for weight, gradient in zip(self._weights, sums["gradients"]):
            weight.grad = gradient
        for buffer, change in zip(self._buffers, sums["changes"]):
            buffer += (change / max(float(sums["batches"]), 1)).to(buffer.dtype)
        seed_all(self._seed, self._step, 0, 0)  # all workers draw the same numbers in the update


def load_digits() -> tuple[DataLoader, list[torch.Tensor]]:
    """Returns the loader for training, and the images and labels for the test."""
    import digits  # only the demonstration needs this file

    training, test = ([torch.from_numpy(array) for array in part] for part in digits.load())
    return DataLoader(TensorDataset(*training), batch_size=16, shuffle=True), test


def summary(model: nn.Module, images: torch.Tensor, labels: torch.Tensor) -> str:
    accuracy = (model.eval()(images).argmax(1) == labels).float().mean()
    bits = b"".join(tensor.numpy().tobytes() for tensor in model.state_dict().values())
    return f"test accuracy {100 * accuracy:.1f} %, weights {hashlib.sha256(bits).hexdigest()[:16]}"


def main() -> None:
    torch.manual_seed(0)
    loader, test = load_digits()
    model = nn.Sequential(
        nn.Linear(64, 64), nn.BatchNorm1d(64), nn.ReLU(), nn.Dropout(0.1), nn.Linear(64, 10)
    )
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)

    job = os.environ.get("GRADFOLD_JOB", "pytorch-digits")
    steps = Steps(job, loader, model, accumulation=8, state={"optimizer": optimizer})
    for step in steps.until(5 * steps.steps_in_epoch):
        for images, labels in steps.batches():  # only those of this worker
            loss = nn.functional.cross_entropy(model(images), labels) / 8
            loss.backward()
            steps.report(loss)
        optimizer.step()
        if step % 10 == 0 and not steps.loop.is_replay:
            print(f"step {step}: loss {steps.loop.loss():.4f}", flush=True)
    print(summary(model, *test))


if __name__ == "__main__":
    main()
