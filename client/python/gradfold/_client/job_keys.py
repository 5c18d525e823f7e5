"""The keys that launchers and workers share in the key-value store of a job."""

ATTEMPTS = "attempt/"


def attempt_prefix(attempt_id: str) -> str:
    """Returns the prefix of all keys that are deleted when the next attempt starts."""
    return f"{ATTEMPTS}{attempt_id}/"
