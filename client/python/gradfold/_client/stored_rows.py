"""A pull that reads all stored rows of tables with raw ids.

Only the reply tells how many rows a table has. So the whole pull is a view, from which the arrays
are copied.
"""

from collections.abc import Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gradfold._arrays.dtypes import NUMPY
from gradfold._client import arrays, rows
from gradfold._client.ffi import CODES, CData, ffi, lib
from gradfold._client.layout import Layout

_IDS_OF = 4 << 24  # as the macro GF_IDS_OF()


class StoredRows:
    """The C arrays of such a pull.

    Args:
        places: Those of the leaves whose stored rows are all read.
        asked: The ids for each table of which only some rows are read.

    Attributes:
        entries: A gf_gradient for each leaf, and then one for the ids of each of `places`.
        row_entries: The gf_rows of `asked`.
    """

    def __init__(self, layout: Layout, places: list[int], asked: Mapping[int, rows.Ids]):
        layout.check_pulled_once()
        layout.places_of_tables(asked)
        self._layout, self._places = layout, places
        self._shapes: list[tuple[int, ...]] = []
        self._borrowed: list[CData] = []
        entries, row_entries = [], []
        for place, (node_id, node) in enumerate(zip(layout.ids, layout.nodes)):
            shape = node.shape
            if node_id in asked:
                shape = asked[node_id].shape + shape[1:]
                self._borrowed.append(ffi.from_buffer("int64_t[]", asked[node_id]))
                row_entries.append((place, self._borrowed[-1], asked[node_id].size))
            size = lib.GF_ANY_BYTES if None in shape else arrays.bytes_of(shape, node.dtype)
            entries.append((node_id, CODES[node.dtype], ffi.NULL, size))
            self._shapes.append(shape)
        for place in places:
            entries.append((layout.ids[place] | _IDS_OF, lib.GF_I64, ffi.NULL, lib.GF_ANY_BYTES))
        self.entries = ffi.new("gf_gradient[]", entries)
        self.row_entries = ffi.new("gf_rows[]", row_entries)

    def _in_view(self, index: int, dtype: str) -> NDArray[Any]:
        entry = self.entries[index]
        memory = ffi.buffer(entry.data, entry.bytes) if entry.bytes else b""
        return np.frombuffer(memory, NUMPY[dtype])

    def copy(self) -> tuple[list[NDArray[Any]], dict[int, rows.Ids]]:
        """Returns the array of each leaf, and the sorted ids by place. The view must exist."""
        values, sorted_ids = [], {}
        ids_entry = {place: len(self._shapes) + i for i, place in enumerate(self._places)}
        for place, (node, shape) in enumerate(zip(self._layout.nodes, self._shapes)):
            array = self._in_view(place, node.dtype)
            if place in ids_entry:
                ids = self._in_view(ids_entry[place], "i64")
                order = np.argsort(ids)
                sorted_ids[place] = ids[order]
                values.append(array.reshape(len(ids), *shape[1:]).take(order, axis=0))
            else:
                values.append(array.reshape(shape).copy())
        return values, sorted_ids
