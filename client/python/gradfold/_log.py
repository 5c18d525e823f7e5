"""The warnings of the package. They go to the logger "gradfold"."""

import logging


def warn(text: str) -> None:
    logging.getLogger("gradfold").warning("gradfold: %s", text)
