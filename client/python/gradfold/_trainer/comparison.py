"""With local steps, compares a Trainer's worker with its job, to find other data, code or devices.

The loop's own comparison would recompute a whole replica, which costs an outer step on top of the
first trials. This one recomputes only the first local step of a replica:

1. Each replica pushes the loss and the gradient's norm of its first local step, as metrics.
2. Before one update, a worker computes both numbers for the replica of a different worker.
"""

import math
from collections.abc import Callable, Iterable, Mapping

import torch

from gradfold._elastic.log import log_line

_ZERO = 1e-6  # absolute tolerance, because a loss near zero is mostly rounding error


def first_step_metrics(
    replica: int, loss: torch.Tensor | None, weights: Iterable[torch.Tensor]
) -> dict[str, float]:
    """Call it after the backward pass. Returns nothing for a step without labels, or with a NaN."""
    gradients = [weight.grad for weight in weights if weight.grad is not None]
    if loss is None or not gradients:
        return {}
    norms = [gradient.float().norm().to(loss.device) for gradient in gradients]
    numbers = float(loss), float(torch.stack(norms).norm())
    if not all(map(math.isfinite, numbers)):
        return {}
    return dict(zip(_names(replica), numbers))


def _names(replica: int) -> tuple[str, str]:
    return f"first loss {replica}", f"first norm {replica}"


class Comparison:
    """`rounding` is the relative difference that kernels and devices can explain."""

    def __init__(self, rounding: float) -> None:
        self._rounding = rounding
        self._is_done = False

    def run_once(
        self,
        step: int,
        replicas: Iterable[int],
        of_job: Mapping[str, float],
        recompute: Callable[[int], dict[str, float]],
    ) -> None:
        """Recomputes one of `replicas` that the job has numbers of, and warns if they differ.

        Does nothing once it has found such a replica.
        """
        replica = next((index for index in replicas if _names(index)[0] in of_job), None)
        if self._is_done or replica is None:
            return
        self._is_done = True
        own = recompute(replica)
        for name, what in zip(_names(replica), ("loss", "gradient's norm")):
            value = own.get(name, math.nan)
            if not math.isclose(value, of_job[name], rel_tol=self._rounding, abs_tol=_ZERO):
                log_line(
                    f"this worker does not compute what the job has computed: in replica {replica} "
                    f"of step {step}, the first {what} is {value:.6g}, and was {of_job[name]:.6g}. "
                    "It is therefore training a different model. Usual causes: other data or code, "
                    "random numbers without a seed, or a faulty device",
                    is_warning=True,
                )
                return
