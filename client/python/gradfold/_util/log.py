"""Logging. Each module has its own logger below the logger "gradfold"."""

import logging


def printable(text: str) -> str:
    """Escapes control characters, because another process may have chosen a part of the text."""
    return "".join(char if char.isprintable() else repr(char)[1:-1] for char in text[:2000])


class _EscapingFormatter(logging.Formatter):
    def formatMessage(self, record: logging.LogRecord) -> str:
        return printable(super().formatMessage(record))


def log_to_stderr(prefix: str, level: str = "info") -> None:
    """Prints the package's log from this level on."""
    handler = logging.StreamHandler()
    handler.setFormatter(_EscapingFormatter(f"{prefix}: %(message)s"))
    logger = logging.getLogger("gradfold")
    logger.handlers = [handler]
    logger.propagate = False
    logger.setLevel(level.upper())
