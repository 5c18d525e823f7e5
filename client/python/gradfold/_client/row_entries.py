"""The C arrays of a push or a pull that has rows of tables.

The number of rows changes in each call. So their entries are made each time, and follow those that
the layout of the other leaves gives.
"""

from collections.abc import Mapping
from typing import Any

from gradfold._arrays.dtypes import NUMPY, dtype_of_leaf
from gradfold._client import arrays, node_arrays, rows
from gradfold._client.ffi import CODES, CData, ffi, lib
from gradfold._client.layout import Layout
from gradfold._client.sum_memory import SparesGetter, new_rows
from gradfold._client.sum_types import Libraries

# cffi would look up the name of a type in each call, which takes longer than the call itself.
_SHAPE, _IDS, _BYTES = map(ffi.typeof, ("uint64_t[]", "int64_t[]", "char[]"))


def _others(items: list[Any], places: tuple[int, ...]) -> list[Any]:
    """Returns the items that are not at these places, which must ascend."""
    others = list(items)
    for place in reversed(places):
        del others[place]
    return others


def tensors(layout: Layout, leaves: list[Any]) -> tuple[CData, Libraries, object]:
    """Returns the gf_tensor[] of a push to tables, its libraries, and what it borrows."""
    entries = ffi.new("gf_tensor[]", len(leaves) + len(layout.tables))
    count = len(leaves) - len(layout.tables)
    libraries: dict[int, str] = {}
    borrowed: list[object] = []
    if count:
        dense, dense_libraries, memory = layout.without(layout.tables).tensors(
            _others(leaves, layout.tables)
        )
        ffi.memmove(entries, dense, ffi.sizeof(dense))
        libraries.update(dense_libraries)
        borrowed.append(memory)
    for place in layout.tables:
        node_id, node = layout.ids[place], layout.nodes[place]
        what = f"cannot push to the table {node.name!r}"
        ids, values, leaf_type = rows.pushed(leaves[place], node, what)
        dtype = node.dtype
        if leaf_type is not None:
            libraries[node_id] = leaf_type.library
            if values.dtype is not NUMPY[dtype]:
                dtype = dtype_of_leaf(values.dtype, leaf_type, what)
        shape = ffi.new(_SHAPE, values.shape)  # its first dimension is that of the ids
        ids_data, values_data = ffi.from_buffer(_BYTES, ids), ffi.from_buffer(_BYTES, values)
        entries[count] = node_id, lib.GF_I64, shape, 1, ids_data
        entries[count + 1] = node_id, CODES[dtype], shape, values.ndim, values_data
        count += 2
        borrowed += shape, ids_data, values_data
    return entries, libraries, borrowed


def gradients(
    layout: Layout, asked: Mapping[int, rows.Ids], targets: list[Any] | None, spares: SparesGetter
) -> tuple[list[Any], CData, CData, object]:
    """Returns the array of each leaf, the gf_gradient[], the gf_rows[], and what they borrow.

    Args:
        asked: The ids of some tables among the leaves.
        targets: The program's array for each leaf, or None for new arrays.
    """
    places = layout.places_of_tables(asked)
    entries, row_entries = (
        ffi.new("gf_gradient[]", len(layout.ids)),
        ffi.new("gf_rows[]", len(places)),
    )
    count = len(layout.ids) - len(places)
    sums: list[Any] = []
    borrowed: list[object] = []
    if count:
        if targets is None:
            whole_sums, whole = layout.without(places).new_sums(spares)
        else:
            whole_sums = _others(targets, places)
            whole, memory = layout.without(places).targets(whole_sums)
            borrowed.append(memory)
        ffi.memmove(entries, whole, ffi.sizeof(whole))
        sums += whole_sums
    spare_of = spares() if targets is None else {}
    for number, place in enumerate(places):
        node_id, node = layout.ids[place], layout.nodes[place]
        ids = asked[node_id]
        shape = ids.shape + node.shape[1:]
        if targets is None:
            array = new_rows(node, node_id, shape, spare_of)
        else:
            what = f"cannot pull {layout.title(place)}"
            array = arrays.memory_of(node_arrays.target(targets[place], node, shape, what))
        sums.insert(place, array if targets is None else targets[place])
        data, ids_data = ffi.from_buffer(_BYTES, array), ffi.from_buffer(_IDS, ids)
        entries[count + number] = node_id, CODES[node.dtype], data, len(data)
        row_entries[number] = count + number, ids_data, ids.size
        borrowed += data, ids_data
    return sums, entries, row_entries, borrowed
