"""gradfold for PyTorch Lightning. Import `lightning` or `pytorch_lightning` before this module."""

import importlib
import importlib.util
import sys
from typing import Any

from gradfold._checkpoint.manager import check_interval
from gradfold._integrations.lightning import Hooks

__all__ = ["Resume"]

# Lightning has two packages, and each accepts only its own callbacks.
_Callback: Any = importlib.import_module(
    "lightning.pytorch"
    if "lightning.pytorch" in sys.modules or not importlib.util.find_spec("pytorch_lightning")
    else "pytorch_lightning"
).Callback


class Resume(Hooks, _Callback):  # type: ignore[misc]
    """A callback that makes `fit()` save checkpoints and resume, also within an epoch.

    `gradfold run` adds such a callback to each Trainer, unless it has the option
    `--no-integrations`. Add it yourself to choose the interval, or to get an error where gradfold
    cannot resume. Without `gradfold run`, the callback does nothing.

    When gradfold resumes, `ckpt_path` is ignored. After SIGTERM to any rank, all ranks save before
    their next step and exit with status 143. `fit()` raises the errors of `gradfold.torch.steps()`,
    and TypeError if gradfold cannot resume it, as with DeepSpeed.

    Example:
        ```python
        trainer = Trainer(max_epochs=3, callbacks=[gradfold.lightning.Resume(every=100)])
        ```

    Args:
        every: Steps between two checkpoints. By default, saving takes about 3 % of the time.
    """

    def __init__(self, every: int | None = None):
        check_interval(every)
        super().__init__(every, is_explicit=True)
