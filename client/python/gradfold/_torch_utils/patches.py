"""Callbacks can neither skip batches nor act between all parts of a loop. Patches can."""

import contextlib
from collections.abc import Iterator


@contextlib.contextmanager
def replaced(owner: object, name: str, value: object) -> Iterator[None]:
    """Replaces a method of one object, but not of its class."""
    attributes = vars(owner)
    own = attributes.get(name)
    attributes[name] = value
    try:
        yield
    finally:
        if own is None:
            attributes.pop(name, None)
        else:
            attributes[name] = own
