"""$GRADFOLD_COMPRESSION. client/collectives/buckets.h tells how gradients are quantized."""

from typing import NamedTuple

from gradfold._client import environment
from gradfold._util import env

# The dtype on the wire for each compression.
DTYPES = {"bf16": "bf16", "int8": "i8_block", "int4": "i4_block"}


class Bucket(NamedTuple):
    """Each piece of a bucket has residuals, which the name and the piece's number identify."""

    name: str  # the bucket's name, equal in each step and on all ranks
    version: int  # changes with the parameters; a new one replaces the residuals
    compression: str
    first_piece: int = 0

    def of_piece(self, index: int) -> Bucket:
        return self._replace(first_piece=self.first_piece + index)

    def for_communicator(self) -> tuple[str, int, str]:
        """Returns the name, the version and the format of the first piece."""
        return f"{self.name}.{self.first_piece}", self.version, DTYPES[self.compression]


def chosen_compression() -> str:
    """Returns the value of $GRADFOLD_COMPRESSION. Raises ValueError for unknown ones."""
    compression = environment.text(env.COMPRESSION)
    return "none" if compression is None or compression == "off" else compression


def saves_bytes(compression: str, itemsize: int) -> bool:
    """False if elements of this size are sent uncompressed."""
    return compression != "none" and (compression != "bf16" or itemsize > 2)
