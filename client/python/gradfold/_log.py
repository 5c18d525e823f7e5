"""The warnings of the package. They go to the logger "gradfold"."""

import logging


def printable(text: str) -> str:
    """Escapes control characters, because another process may have chosen a part of the text."""
    return "".join(one if one.isprintable() else repr(one)[1:-1] for one in text[:2000])


def warn(text: str) -> None:
    logging.getLogger("gradfold").warning("gradfold: %s", printable(text))
