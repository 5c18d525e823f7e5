"""The environment variables that the package reads. docs/reference/commands.md explains them."""

import os

COMPRESSION = "GRADFOLD_COMPRESSION"
JOB = "GRADFOLD_JOB"
LIBRARY = "GRADFOLD_LIBRARY"
LOG_LEVEL = "GRADFOLD_LOG_LEVEL"
PORT = "GRADFOLD_PORT"
SECRET = "GRADFOLD_SECRET"
SERVER = "GRADFOLD_SERVER"
TOKEN = "GRADFOLD_TOKEN"
TOKEN_FILE = "GRADFOLD_TOKEN_FILE"
CREDENTIALS = (
    TOKEN,
    TOKEN_FILE,
    "GRADFOLD_INSECURE",
    "GRADFOLD_CA",
    "GRADFOLD_CERT",
    "GRADFOLD_KEY",
)
CHECKPOINT_DIR = "GRADFOLD_CHECKPOINT_DIR"
CHECKPOINT_EVERY = "GRADFOLD_CHECKPOINT_EVERY"
PYTHON = "GRADFOLD_PYTHON"
NON_FINITE = "GRADFOLD_NON_FINITE"
ROUNDING = "GRADFOLD_ROUNDING"
MICROBATCHES = "GRADFOLD_MICROBATCHES"
LOCAL_STEPS = "GRADFOLD_LOCAL_STEPS"
BACKGROUND_PUSH = "GRADFOLD_BACKGROUND_PUSH"


def count(name: str) -> int | None:
    """Returns None if the variable is unset or empty. Raises ValueError unless it is at least 1."""
    text = os.environ.get(name)
    if not text:
        return None
    if not text.isdecimal() or int(text) < 1:
        raise ValueError(f"{name} is '{text}', but must be a whole number of at least 1")
    return int(text)


def switch(name: str, default: bool) -> bool:
    """Raises ValueError unless the variable is 0, 1, empty or unset."""
    text = os.environ.get(name)
    if not text:
        return default
    if text not in ("0", "1"):
        raise ValueError(f"{name} is '{text}', but must be 0 or 1")
    return text == "1"
