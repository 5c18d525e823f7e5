"""What is equal in each round of a push or a pull: the node, shape and dtype of each leaf.

A model has hundreds of arrays, and pushes the same structure in each round. So a `Layout` makes and
checks the C arrays for a structure once, and then only reads them, so that threads can share them.
A call finds its layout, copies a C array, and sets the addresses in the copy.
"""

import collections
import functools
from collections.abc import Collection, Sequence
from typing import Any, NamedTuple

from gradfold._arrays import devices, dtypes, trees
from gradfold._arrays.addresses import Addresses, KnownLeaves, Memory, Use
from gradfold._arrays.leaves import LeafType
from gradfold._arrays.trees import Structure, Tree
from gradfold._client import arrays, keys, node_arrays, sum_types
from gradfold._client.arrays import Array
from gradfold._client.ffi import CODES, CData, ffi
from gradfold._client.guard import Owned
from gradfold._client.job import Job
from gradfold._client.sum_memory import SparesGetter, SumMaker
from gradfold._client.sum_types import Converter, Libraries

_CACHED_LEAVES_MAX = 2**16  # the number of leaves in all cached layouts of a client

Tensors = tuple[CData, Libraries, Memory]  # a gf_tensor[], its libraries, and what it borrows
_Kind = tuple[tuple[int, ...], Any, LeafType]  # shape, dtype and type decide the entry of a leaf


def field_slice(entry_type: CData, name: str, field_type: str) -> slice:
    """Selects one field of each entry, if a C array is seen as items of the field's type.

    cffi makes an object for each entry that Python touches, so a slice is much faster.
    """
    field_bytes = ffi.sizeof(field_type)
    first = ffi.offsetof(entry_type, name) // field_bytes
    return slice(first, None, ffi.sizeof(entry_type) // field_bytes)


class _Entries:
    """An array of gf_tensor or gf_gradient without addresses, which each call copies."""

    def __init__(self, entries: CData):
        self._type = ffi.typeof(entries)
        self._bytes = bytes(ffi.buffer(entries))
        self._addresses = field_slice(self._type.item, "data", "void *")

    def copy(self) -> CData:
        return ffi.from_buffer(self._type, bytearray(self._bytes))

    def with_addresses(self, addresses: Addresses) -> CData:
        """Returns a copy whose entries have the addresses. The caller must keep their memory."""
        copy = bytearray(self._bytes)
        memoryview(copy).cast("L")[self._addresses] = addresses.data  # "L" is numpy.uintp
        return ffi.from_buffer(self._type, copy)

    def addresses_in(self, copy: CData) -> list[int]:
        return memoryview(ffi.buffer(copy)).cast("P")[self._addresses].tolist()


class _CheckedPush(NamedTuple):
    """What the full checks have found for the leaves of a push.

    Attributes:
        entries: The gf_tensor of each leaf.
        shapes: The memory that the entries point to.
        libraries: The libraries that the leaves come from, which decide the types of the sums.
    """

    leaves: KnownLeaves
    kinds: list[_Kind]
    entries: _Entries
    shapes: list[CData]
    libraries: Libraries

    def tensors_in(self, memory: Memory) -> Tensors:
        memory.owners.append(self.shapes)
        return self.entries.with_addresses(memory.addresses), self.libraries, memory


def _find_on_host(known: KnownLeaves, leaves: list[Any], use: Use) -> Memory | None:
    """A tensor of a device is always unchecked, so the other leaves need no second look."""
    memory = known.find(leaves, use)
    if memory is None or not memory.unchecked:
        return memory
    return None if devices.devices_of([leaves[place] for place in memory.unchecked]) else memory


class Layout:
    """The nodes of a job for the leaves of one structure.

    Attributes:
        is_whole_job: The structure names each node once, so it can also hold the job's sums.
        tables: The places of the leaves whose nodes are tables.
        raw_tables: Those of `tables` that take raw ids.
    """

    def __init__(self, job: Job, structure: Structure):
        self.structure = structure
        self.job = job  # `Layouts` uses the id() of its nodes, which must stay unique
        node_keys = keys.keys_of(structure)
        self.ids = [job.id(key) for key in node_keys]
        self.nodes = [job.node(node_id) for node_id in self.ids]
        are_names = not keys.has_pairs(structure) and all(isinstance(key, str) for key in node_keys)
        self.is_whole_job = are_names and len(node_keys) == len(job.nodes)
        self.tables = tuple(place for place, node in enumerate(self.nodes) if node.rows)
        self.raw_tables = tuple(place for place in self.tables if self.nodes[place].capacity)
        self._without: dict[tuple[int, ...], Layout] = {}
        self._with_tables: dict[tuple[int, ...], Layout] = {}
        self._latest_push: _CheckedPush | None = None
        self._latest_targets: KnownLeaves | None = None
        self._converter: Converter | None = None

    def title(self, place: int) -> str:
        return f"node {self.nodes[place].name or self.ids[place]!r}"

    def without(self, places: tuple[int, ...]) -> Layout:
        """Returns a flat layout of the leaves that are not at these places."""
        if places not in self._without:
            ids = [node_id for place, node_id in enumerate(self.ids) if place not in places]
            self._without[places] = Layout(self.job, keys.structure_of_pairs(ids))
        return self._without[places]

    def with_tables(self, node_ids: tuple[int, ...]) -> Layout:
        """Returns this layout without the tables that are not among these nodes."""
        if node_ids not in self._with_tables:
            is_kept = (not node.rows or i in node_ids for i, node in zip(self.ids, self.nodes))
            self._with_tables[node_ids] = Layout(self.job, trees.select(self.structure, is_kept))
        return self._with_tables[node_ids]

    # -- Pushes -----------------------------------------------------------------------------------

    def tensors(self, leaves: list[Any]) -> Tensors:
        """Returns the gf_tensor of each leaf of a push."""
        return self.known_tensors(leaves) or self._check_push(leaves)

    def known_tensors(self, leaves: list[Any]) -> Tensors | None:
        """Returns None unless the leaves are on the host, and like those of the latest push."""
        checked = self._latest_push
        if checked is None:
            return None
        memory = _find_on_host(checked.leaves, leaves, Use.READ)
        if memory is None:
            return None
        if memory.unchecked:
            kinds = self._add_contributions(memory, leaves)
            if kinds != [checked.kinds[place] for place in memory.unchecked]:
                return None
        return checked.tensors_in(memory)

    def _add_contributions(self, memory: Memory, leaves: list[Any]) -> list[_Kind]:
        """Checks and adds the unchecked leaves, and returns their kinds."""
        kinds, contiguous = [], []
        for place in memory.unchecked:
            array, leaf_type = node_arrays.contribution(leaves[place], self.nodes[place])
            kinds.append((array.shape, array.dtype, leaf_type))
            contiguous.append(arrays.memory_of(array))
        memory.add(memory.unchecked, contiguous, Use.READ)
        return kinds

    def _check_push(self, leaves: list[Any]) -> Tensors:
        memory = Memory(len(leaves), unchecked=range(len(leaves)))
        kinds = self._add_contributions(memory, leaves)
        entries = ffi.new("gf_tensor[]", len(leaves))
        shapes, libraries = [], {}
        for place, (shape, dtype, leaf_type) in enumerate(kinds):
            entry, node = entries[place], self.nodes[place]
            what = f"cannot push to {self.title(place)}"
            if sum_types.decides_type(leaf_type, node):
                libraries[self.ids[place]] = leaf_type.library
            may_be_bits = node.dtype == "bf16" or not node.requires_grad
            entry.dtype = CODES[dtypes.dtype_of_leaf(dtype, leaf_type, what, may_be_bits)]
            shapes.append(ffi.new("uint64_t[]", shape))
            entry.node, entry.shape, entry.ndim = self.ids[place], shapes[-1], len(shape)
        numbers = {place for place, node in enumerate(self.nodes) if node._library == "number"}
        known = KnownLeaves(leaves, converted=numbers)
        checked = _CheckedPush(known, kinds, _Entries(entries), shapes, libraries)
        self._latest_push = checked
        return checked.tensors_in(memory)

    # -- Pulls ------------------------------------------------------------------------------------

    def places_of_tables(self, node_ids: Collection[int]) -> tuple[int, ...]:
        """Returns the places of the tables that `rows` of a pull names."""
        places = tuple(place for place in self.tables if self.ids[place] in node_ids)
        if len(places) < len(node_ids):
            missing = self.job.node(min(set(node_ids).difference(self.ids)))
            raise ValueError(f"cannot pull rows of {missing.name!r}: `into` lacks this table")
        return places

    def check_pulled_once(self) -> None:
        if len(set(self.ids)) < len(self.ids):
            [(node_id, _)] = collections.Counter(self.ids).most_common(1)
            raise ValueError(
                f"cannot pull {self.title(self.ids.index(node_id))} twice: give either its name "
                "or its id"
            )

    @functools.cached_property
    def gradients(self) -> _Entries:
        """The gf_gradient of each leaf of a pull, without the addresses."""
        self.check_pulled_once()
        entries = ffi.new("gf_gradient[]", len(self.nodes))
        for entry, node_id, node in zip(entries, self.ids, self.nodes):
            entry.node, entry.dtype = node_id, CODES[node.dtype]
            entry.bytes = arrays.bytes_of(node.shape, node.dtype)
        return _Entries(entries)

    @functools.cached_property
    def _sum_maker(self) -> SumMaker:
        return SumMaker(self.ids, self.nodes)

    def new_sums(self, spares: SparesGetter) -> tuple[list[Array], CData]:
        """Returns an uninitialized array for each node, and the gf_gradient of each."""
        sums, addresses = self._sum_maker.make(spares)
        return sums, self.gradients.with_addresses(addresses)

    def targets(self, leaves: list[Any]) -> tuple[CData, Memory]:
        """Returns the gf_gradient of each leaf of `into`, and the memory that they borrow."""
        found = self.known_targets(leaves)
        if found is None:
            found = self._add_targets(Memory(len(leaves), unchecked=range(len(leaves))), leaves)
            self._latest_targets = KnownLeaves(leaves)
        return found

    def known_targets(self, leaves: list[Any]) -> tuple[CData, Memory] | None:
        """Returns None unless the leaves are on the host, and like those of the latest pull."""
        if self._latest_targets is None:
            return None
        memory = _find_on_host(self._latest_targets, leaves, Use.WRITE)
        return None if memory is None else self._add_targets(memory, leaves)

    def _add_targets(self, memory: Memory, leaves: list[Any]) -> tuple[CData, Memory]:
        """Checks and adds the unchecked leaves."""
        targets = []
        for place in memory.unchecked:
            node, what = self.nodes[place], f"cannot pull {self.title(place)}"
            target = node_arrays.target(leaves[place], node, node.shape, what)
            targets.append(arrays.memory_of(target))
        memory.add(memory.unchecked, targets, Use.WRITE)
        return self.gradients.with_addresses(memory.addresses), memory

    def views(self, owner: Owned, entries: CData) -> list[Array]:
        """Returns a read-only array for the memory of each gf_gradient."""
        return [
            arrays.lent(owner, address, node.shape, node.dtype, readonly=True)
            for node, address in zip(self.nodes, self.gradients.addresses_in(entries))
        ]

    def convert(self, sums: Sequence[Array], libraries: list[str | None]) -> list[Any]:
        """Gives each sum the type of its library."""
        converter = self._converter
        if converter is None or converter.libraries != libraries:
            converter = self._converter = Converter(self.nodes, libraries)
        return converter.convert(sums)


class Layouts:
    """The layouts that a client has used."""

    def __init__(self) -> None:
        self._layouts: dict[tuple[int, Structure], Layout] = {}
        self._leaves = 0
        self._latest_nested: dict[tuple[Use, tuple[Any, ...]], Layout] = {}  # by the root's keys

    def flatten(self, job: Job, use: Use, tree: Tree) -> tuple[list[Any], Structure | None]:
        """Like `trees.flatten()`, but first tries the latest structure that had the same root."""
        root = trees.open_container(tree)
        assert root is not None
        key = use, tuple(root.children)
        latest = self._latest_nested.get(key)
        if latest and (leaves := trees.flatten_as(latest.structure, tree)):
            return leaves, latest.structure
        leaves, structure = trees.flatten(tree)
        if structure and structure.children:
            self._latest_nested[key] = self.get(job, structure)
        return leaves, structure

    def get(self, job: Job, structure: Structure) -> Layout:
        key = id(job.nodes), structure
        layout = self._layouts.get(key)
        if layout is None:
            layout = Layout(job, structure)
            if self._leaves > _CACHED_LEAVES_MAX:
                self._layouts, self._leaves, self._latest_nested = {}, 0, {}
            self._layouts[key] = layout
            self._leaves += len(layout.ids)
        return layout
