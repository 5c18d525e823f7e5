"""The versions of the training libraries on all ranks of `gradfold run`.

The ranks exchange them when they create the default process group. So a later question needs no
other rank, and gets the same answer on all.
"""

import importlib.metadata
import json
import logging
import re
import sys
from typing import NamedTuple

import torch

from gradfold._util.log import once_per_machine
from gradfold.distributed._own_group import OwnGroup

logger = logging.getLogger(__name__)
logger.addFilter(once_per_machine)

_LIBRARIES = (
    "torch",
    "transformers",
    "accelerate",
    "peft",
    "trl",
    "datasets",
    "lightning",
    "pytorch_lightning",
    "deepspeed",
)
_VERSION_CHARACTERS = 32
_ROW_BYTES = 512


class Installed(NamedTuple):
    version: str
    owner: str  # who has this version, such as "rank 1 on alpha"


_installed: dict[str, list[Installed]] = {}  # for each library, one entry for each rank that has it
_reported: set[str] = set()


def exchange(group: OwnGroup) -> None:
    """All ranks must make this call."""
    text = json.dumps([_own_version(library) for library in _LIBRARIES]).ljust(_ROW_BYTES)
    rows = group.all_gather(torch.frombuffer(bytearray(text.encode()), dtype=torch.uint8))
    _installed.clear()
    for rank, row in enumerate(rows.tolist()):
        for library, version in zip(_LIBRARIES, json.loads(bytes(row))):
            if version:
                installed = Installed(version, group.members.describe(rank))
                _installed.setdefault(library, []).append(installed)


def _own_version(library: str) -> str:
    """Returns "" without the library. A suffix such as "+cu128" is left out."""
    version = getattr(sys.modules.get(library), "__version__", None)
    if version is None:
        try:
            version = importlib.metadata.version(library)
        except importlib.metadata.PackageNotFoundError:
            return ""
    return re.split("[^0-9a-z.]", str(version))[0][:_VERSION_CHARACTERS]


def of_all_ranks(library: str) -> list[Installed]:
    """Is empty before there is a process group of several ranks."""
    return _installed.get(library, [])


def warn_of_differences() -> None:
    """Warns once of each library that the script has imported."""
    for library, (first, *others) in _installed.items():
        other = next((other for other in others if other.version != first.version), None)
        if other and library in sys.modules and library not in _reported:
            _reported.add(library)
            logger.warning(
                "%s has %s %s, but %s has %s. The ranks may then train differently, or wait for "
                "each other. Install the same version on all machines",
                first.owner,
                library,
                first.version,
                other.owner,
                other.version,
            )
