"""The keys that launchers and workers share in the key-value store of a job."""

ATTEMPTS = "attempt/"
CHECKPOINT_STEP = "state/step"  # the step of the newest checkpoint


def attempt_prefix(attempt_id: str) -> str:
    """Returns the prefix of all keys that are deleted when the next attempt starts."""
    return f"{ATTEMPTS}{attempt_id}/"


def fatal_error(attempt_id: str) -> str:
    """Returns the key in which a worker says why another attempt would fail, too."""
    return f"{attempt_prefix(attempt_id)}fatal"
