"""Refuses a worker that differs from its job, unless the user has accepted that for one step."""

from gradfold import errors
from gradfold._client import environment
from gradfold._elastic.log import log_line
from gradfold._util import env


def advice(step: int) -> str:
    return f"To continue in spite of that, set {env.CONTINUE_ANYWAY}={step}"


def refuse(step: int, reason: str, remedy: str) -> None:
    """Raises AlreadyExists, or only warns if the override names this step."""
    if environment.number(env.CONTINUE_ANYWAY) != step:
        raise errors.AlreadyExists(
            f"{reason}. {remedy}. The job's checkpoint is kept. {advice(step)}"
        )
    log_line(f"{env.CONTINUE_ANYWAY} overrides this refusal: {reason}", is_warning=True)
