"""The messages of an elastic worker."""

import logging
import sys

logger = logging.getLogger("gradfold.elastic")
logger.setLevel(logging.INFO)  # the loop logs little, and the user needs each line


def log_line(line: str, is_warning: bool = False) -> None:
    """Writes to the program's log, or to standard error if it has none.

    The text names its source and its level, because the program's format may show neither.
    """
    text = f"gradfold: warning: {line}" if is_warning else f"gradfold: {line}"
    if logger.hasHandlers():
        logger.log(logging.WARNING if is_warning else logging.INFO, "%s", text)
    else:
        print(text, file=sys.stderr, flush=True)
