"""What a job with local steps must check at its start. This module needs no PyTorch.

The outer momentum moves the weights beyond the replicas' mean, and only later outer steps correct
that. So a training needs several of them. docs/performance.md states the limits.
"""

from gradfold._elastic.log import log_line

# Of the arithmetic in gradfold/local_steps.py. A job keeps its rule until it ends, so whoever
# raises the number keeps the arithmetic of each rule from 3 on.
RULE = 3

_HARMLESS_OUTER_STEPS = 8
_OUTER_STEPS_MIN = 3

_warned_jobs: set[str | None] = set()  # a Trainer and its loop both check


def _remedy(steps: int) -> str:
    fitting = steps // _HARMLESS_OUTER_STEPS
    if fitting < 2:
        return "Train without local steps"
    return f"Use at most {fitting} local steps (--local-steps {fitting}), or train without them"


def refuse_too_few(steps: int, length: int) -> None:
    """`steps` are those of the whole training, and `length` those of an outer step."""
    if steps < _OUTER_STEPS_MIN * length:
        raise TypeError(
            f"cannot make local steps: {steps} steps are fewer than {_OUTER_STEPS_MIN} outer "
            f"steps of {length}, and the model would learn much less. {_remedy(steps)}"
        )


def warn_of_few(job: str | None, steps: int, length: int) -> None:
    """The arguments are as for `refuse_too_few()`."""
    if length == 1 or steps >= _HARMLESS_OUTER_STEPS * length or job in _warned_jobs:
        return
    _warned_jobs.add(job)
    log_line(
        f"the job has {steps} steps, which are fewer than {_HARMLESS_OUTER_STEPS} outer steps "
        f"of {length} local steps. The model may learn less than without them. {_remedy(steps)}",
        is_warning=True,
    )
