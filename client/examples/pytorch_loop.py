"""A plain PyTorch loop as an elastic worker. docs/pytorch.md explains it.

gradfold worker --job digits python pytorch_loop.py
"""

import hashlib

import digits
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from gradfold.torch import Steps


def load_digits() -> tuple[TensorDataset, TensorDataset]:
    """Returns the images and labels for the training, and those for the test."""
    training, test = (TensorDataset(*map(torch.from_numpy, part)) for part in digits.load())
    return training, test


def summary(model: nn.Module, test: TensorDataset) -> str:
    images, labels = test.tensors
    accuracy = (model.eval()(images).argmax(1) == labels).float().mean()
    bits = b"".join(tensor.numpy().tobytes() for tensor in model.state_dict().values())
    return f"test accuracy {100 * accuracy:.1f} %, weights {hashlib.sha256(bits).hexdigest()[:16]}"


def main() -> None:
    torch.manual_seed(0)
    training, test = load_digits()
    loader = DataLoader(training, batch_size=16, shuffle=True)
    model = nn.Sequential(
        nn.Linear(64, 64), nn.BatchNorm1d(64), nn.ReLU(), nn.Dropout(0.1), nn.Linear(64, 10)
    )
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)

    steps = Steps(model, loader, accumulation=8, state={"optimizer": optimizer})
    for step in steps.until(epochs=5):
        for images, labels in steps.batches():  # only those of this worker
            steps.backward(nn.functional.cross_entropy(model(images), labels))
        optimizer.step()
        if step % 10 == 0 and steps.should_report:
            print(f"step {step}: loss {steps.loss:.4f}", flush=True)
    print(summary(model, test))


if __name__ == "__main__":
    main()
