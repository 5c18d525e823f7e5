"""Turns the trees of a push or a pull into arguments of the C library, and its answer into trees.

A model has hundreds of arrays, and pushes the same structure in each round. So the work is split:

1. A `Layout` has what is equal in each round: the node, shape and dtype of each leaf, as C arrays.
   They are made and checked once, and are then only read, so that threads can share them.
2. A call flattens its tree, finds the layout, copies a C array, and sets the addresses in the copy.
3. Rows of tables change their number in each call. So their entries are made each time, and follow
   those that the layout of the other leaves gives.
"""

import collections
import functools
import itertools
import operator
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import numpy as np

from gradfold import errors
from gradfold._client import arrays, leaf_memory, rows, sum_types, tree_levels, trees
from gradfold._client.arrays import Array, JobAndPart, Key, milliseconds, unsigned
from gradfold._client.ffi import CODES, ROUND_STATES, CData, Struct, ffi, lib, to_str
from gradfold._client.guard import Guard, Owned
from gradfold._client.job import Job, Node
from gradfold._client.leaf_memory import KnownLeaves, Memory, Use
from gradfold._client.leaves import (
    LeafType,
    any_to_numpy,
    is_instance,
    refuse_freed,
    refuse_masked,
    refuse_sparse,
)
from gradfold._client.quantization import Quantized
from gradfold._client.sum_memory import SparesGetter, SumMaker, new_rows
from gradfold._client.sum_types import Converter, Libraries
from gradfold._client.trees import Structure, Tree

Scalars = Mapping[str, float]
NO_SCALARS: Scalars = {}
WEIGHT_MAX = 2**24

_CACHED_LEAVES_MAX = 2**16  # the number of leaves in all cached layouts of a client
_LEVELS_LEAVES_MIN = 32  # a smaller tree is flattened faster without `tree_levels`
_KEY_TYPES = (str, int, np.integer)
_POINTER_BYTES = ffi.sizeof("void *")
_COUNT_BYTES = ffi.sizeof("uint32_t")


@dataclass(frozen=True)
class PushResult:
    """The result of a push.

    Attributes:
        round: The round to which the arrays were added.
        duplicate: True if the server had accepted the same push before; it was not added again.
        ignored: The number of arrays for nodes that require no gradient.
    """

    round: int
    duplicate: bool
    ignored: int


@dataclass(frozen=True)
class PullResult:
    """The result of a pull. `result["weight"]` is short for `result.arrays["weight"]`.

    Attributes:
        round: The round of the sums, or the version of held weights.
        state: State of the round: "open", "closing" or "closed".
        arrays: A tree with an array or a `Quantized` for each node. `Client.pull()` describes its
            structure.
    """

    round: int
    state: str
    arrays: Tree
    # Few programs read the counts, so their trees are made only on demand.
    _structure: Structure = field(repr=False)
    # The contributions of all nodes, and then their weights. None for held weights.
    _counts: bytes | None = field(repr=False)

    @functools.cached_property
    def contributions(self) -> Tree:
        """The number of arrays in each sum, structured as `arrays`. None for held weights."""
        if self._counts is None:
            return None
        counts = memoryview(self._counts).cast("I")
        return trees.unflatten(self._structure, counts[: len(counts) // 2].tolist())

    @functools.cached_property
    def weights(self) -> Tree:
        """The total `weight` of each sum, structured as `arrays`. None for held weights."""
        if self._counts is None:
            return None
        counts = memoryview(self._counts).cast("I")
        return trees.unflatten(self._structure, counts[len(counts) // 2 :].tolist())

    def __getitem__(self, key: Any) -> Any:
        return self.arrays[key]


def push_result(result: CData) -> PushResult:
    """Copies a gf_push_result."""
    return PushResult(result.round, result.verdict == lib.GF_DUPLICATE, result.ignored)


def push_result_of(handle: CData) -> PushResult:
    """Returns the result of the push of a complete gf_op."""
    result = ffi.new("gf_push_result *")
    lib.gf_op_push_result(handle, result)
    return push_result(result)


# -- Structures -----------------------------------------------------------------------------------


def _build_pairs(children: dict[Any, Tree]) -> Tree:
    """Marks a `Structure` whose keys are those of (key, array) pairs, and may repeat."""
    return list(children.items())


def _are_all(items: Iterable[object], types: tuple[type, ...]) -> bool:
    return all(map(isinstance, items, itertools.repeat(types)))


def _are_pairs(items: Sequence[Any]) -> bool:
    if not _are_all(items, (tuple, list)) or not set(map(len, items)) <= {2}:
        return False
    return _are_all(map(operator.itemgetter(0), items), _KEY_TYPES)


_Flatten = Callable[[Tree], tuple[list[Any], Structure | None]]


def flatten_tensors(
    tensors: Tree, flatten: _Flatten = trees.flatten
) -> tuple[list[Any], Structure]:
    """Flattens the argument `tensors` of a push: a tree, or (key, array) pairs."""
    if type(tensors) is dict and trees.are_leaves(tensors.values()):  # the usual case
        return list(tensors.values()), Structure(tuple(tensors))
    tensors = trees.as_container(tensors, "tensors")
    if type(tensors) in (list, tuple) and _are_pairs(tensors):
        keys = tuple(map(operator.itemgetter(0), tensors))
        return list(map(operator.itemgetter(1), tensors)), Structure(keys, rebuild=_build_pairs)
    leaves, structure = flatten(tensors)
    assert structure is not None
    return leaves, structure


def flatten_into(into: Tree, flatten: _Flatten) -> tuple[list[Any] | None, Structure]:
    """Flattens the argument `into` of a pull. A list of keys has no leaves: it returns None."""
    into = trees.as_container(into, "into")
    if isinstance(into, (list, tuple)) and _are_all(into, _KEY_TYPES):
        return None, Structure(tuple(dict.fromkeys(into)))
    leaves, structure = flatten(into)
    assert structure is not None
    return leaves, structure


def keys_of(structure: Structure) -> list[Key]:
    """Returns the id or the name of the node for each leaf."""
    paths = trees.paths(structure)
    is_id = [trees.is_node_id(structure, path) for path in paths]
    named = [path for path, path_is_id in zip(paths, is_id) if not path_is_id]
    are_pairs = structure.rebuild is _build_pairs
    names = iter(map(trees.node_name, named) if are_pairs else trees.node_names(named))
    return [
        unsigned("node", int(path[0]), 64) if path_is_id else next(names)
        for path, path_is_id in zip(paths, is_id)
    ]


# -- Layouts --------------------------------------------------------------------------------------


class _Table:
    """An array of gf_tensor or gf_gradient without addresses, which each call copies.

    cffi makes an object for each entry that Python touches. So a field is read or written for all
    entries at once, as a slice with a step.
    """

    def __init__(self, entries: CData):
        self._type = ffi.typeof(entries)
        self._bytes = bytes(ffi.buffer(entries))
        self._addresses = _field_slice(self._type.item, "data", _POINTER_BYTES)

    def copy(self) -> CData:
        return ffi.from_buffer(self._type, bytearray(self._bytes))

    def with_addresses(self, addresses: memoryview) -> CData:
        """Returns a copy whose entries have the addresses. The caller must keep their memory."""
        copy = bytearray(self._bytes)
        memoryview(copy).cast("P")[self._addresses] = addresses
        return ffi.from_buffer(self._type, copy)


def _field_slice(entry_type: CData, name: str, field_bytes: int) -> slice:
    """Selects one field of each entry, if the array is seen as items of the field's size."""
    first = ffi.offsetof(entry_type, name) // field_bytes
    return slice(first, None, ffi.sizeof(entry_type) // field_bytes)


_CONTRIBUTIONS = _field_slice("gf_gradient", "contributions", _COUNT_BYTES)
_GRADIENT_ADDRESSES = _field_slice("gf_gradient", "data", _POINTER_BYTES)
_WEIGHTS = _field_slice("gf_gradient", "weight", _COUNT_BYTES)


_Kind = tuple[tuple[int, ...], Any, LeafType]  # shape, dtype and type decide the entry of a leaf


def _kinds_of(contributions: list[tuple[Array, LeafType]]) -> list[_Kind]:
    return [(array.shape, array.dtype, leaf_type) for array, leaf_type in contributions]


class _Tensors(NamedTuple):
    """The gf_tensor of each leaf of a push, without the addresses.

    Attributes:
        kinds: Of the leaves for which the entries were made.
        shapes: The memory that the entries point to.
        libraries: The libraries that the leaves come from, which decide the types of the sums.
    """

    kinds: list[_Kind]
    table: _Table
    shapes: list[CData]
    libraries: Libraries


_NO_TENSORS = _Tensors([], _Table(ffi.new("gf_tensor[]", 0)), [], {})
_NO_LEAVES = KnownLeaves([])


class Layout:
    """The nodes of a job for the leaves of one structure.

    Attributes:
        is_whole_job: The structure names each node once, so it can also hold the job's sums.
        tables: The indices of the leaves whose nodes are tables.
    """

    def __init__(self, job: Job, structure: Structure):
        self.structure = structure
        self._job = job  # `Layouts` uses the id() of its nodes, which must stay unique
        keys = keys_of(structure)
        self.ids = list(map(job.id, keys))
        self.nodes = [job.node(node_id) for node_id in self.ids]
        are_names = structure.rebuild is not _build_pairs and _are_all(keys, (str,))
        self.is_whole_job = are_names and len(keys) == len(job.nodes)
        self.tables = tuple(index for index, node in enumerate(self.nodes) if node.rows)
        self._without: dict[tuple[int, ...], Layout] = {}
        self._with_tables: dict[tuple[int, ...], Layout] = {}
        self._latest_push = _NO_LEAVES, _NO_TENSORS
        self._latest_targets = _NO_LEAVES
        self._converter: Converter | None = None

    def _title(self, index: int) -> str:
        return f"node {self.nodes[index].name or self.ids[index]!r}"

    @functools.cached_property
    def levels(self) -> tree_levels.Levels | None:
        """None unless the tree is large and nested."""
        if not self.structure.children or len(self.ids) < _LEVELS_LEAVES_MIN:
            return None
        return tree_levels.levels_of(self.structure)

    def unflatten(self, leaves: Sequence[Any]) -> Tree:
        if self.levels is None:
            return trees.unflatten(self.structure, leaves)
        return self.levels.unflatten(leaves)

    def without(self, places: tuple[int, ...]) -> Layout:
        """Returns a flat layout of the leaves that are not at these places."""
        if places not in self._without:
            ids = tuple(_others(self.ids, places))
            self._without[places] = Layout(self._job, Structure(ids, rebuild=_build_pairs))
        return self._without[places]

    def with_tables(self, node_ids: tuple[int, ...]) -> Layout:
        """Returns this layout without the tables that are not among these nodes."""
        if node_ids not in self._with_tables:
            is_kept = (not node.rows or i in node_ids for i, node in zip(self.ids, self.nodes))
            self._with_tables[node_ids] = Layout(self._job, trees.select(self.structure, is_kept))
        return self._with_tables[node_ids]

    def tensors_with_rows(self, leaves: list[Any]) -> tuple[CData, Libraries, object]:
        """Returns the gf_tensor[] of a push to tables, its libraries, and what it borrows."""
        entries = ffi.new("gf_tensor[]", len(leaves) + len(self.tables))
        count = len(leaves) - len(self.tables)
        libraries: dict[int, str] = {}
        borrowed: list[object] = []
        if count:
            dense, tensors, memory = self.without(self.tables).tensors(_others(leaves, self.tables))
            ffi.memmove(entries, dense, ffi.sizeof(dense))
            libraries.update(tensors.libraries)
            borrowed += tensors, memory
        for index in self.tables:
            node_id, node = self.ids[index], self.nodes[index]
            ids, values, leaf_type = rows.pushed(leaves[index], node)
            dtype = node.dtype
            if leaf_type is not None:
                dtype = arrays.dtype_of_leaf(
                    values, leaf_type, f"cannot push to {self._title(index)}"
                )
                libraries[node_id] = leaf_type.library
            shape = ffi.new("uint64_t[]", values.shape)  # its first dimension is that of the ids
            ids_data, values_data = ffi.from_buffer(ids), ffi.from_buffer(values)
            entries[count] = node_id, lib.GF_I64, shape, 1, ids_data
            entries[count + 1] = node_id, CODES[dtype], shape, values.ndim, values_data
            count += 2
            borrowed += shape, ids_data, values_data
        return entries, libraries, borrowed

    def gradients_with_rows(
        self, asked: Mapping[int, rows.Ids], targets: list[Any] | None, spares: SparesGetter
    ) -> tuple[list[Any], CData, CData, object]:
        """Returns the array of each leaf, the gf_gradient[], the gf_rows[], and what they borrow.

        Args:
            asked: The ids of some tables among the leaves.
            targets: The program's array for each leaf, or None for new arrays.
        """
        places = tuple(index for index in self.tables if self.ids[index] in asked)
        if len(places) < len(asked):
            missing = self._job.node(min(asked.keys() - self.ids))
            raise ValueError(f"cannot pull rows of {missing.name!r}: `into` lacks this table")
        entries, row_entries = (
            ffi.new("gf_gradient[]", len(self.ids)),
            ffi.new("gf_rows[]", len(places)),
        )
        count = len(self.ids) - len(places)
        sums: list[Any] = []
        borrowed: list[object] = []
        if count:
            if targets is None:
                whole_sums, whole = self.without(places).new_sums(spares)
            else:
                whole_sums = _others(targets, places)
                whole, memory = self.without(places).targets(whole_sums)
                borrowed.append(memory)
            ffi.memmove(entries, whole, ffi.sizeof(whole))
            sums += whole_sums
        for number, index in enumerate(places):
            node, ids = self.nodes[index], asked[self.ids[index]]
            shape = ids.shape + node.shape[1:]
            if targets is None:
                array = new_rows(node, self.ids[index], shape, spares)
            else:
                array = self._checked_target(targets[index], index, shape)
            sums.insert(index, array if targets is None else targets[index])
            data, ids_data = ffi.from_buffer(array), ffi.from_buffer("int64_t[]", ids)
            entries[count + number] = self.ids[index], CODES[node.dtype], data, len(data)
            row_entries[number] = count + number, ids_data, ids.size
            borrowed += data, ids_data
        return sums, entries, row_entries, borrowed

    def tensors(self, leaves: list[Any]) -> tuple[CData, _Tensors, Memory]:
        """Returns the gf_tensor of each leaf, and the shapes and the memory that they borrow."""
        known, tensors = self._latest_push

        def find_others(places: list[int]) -> Memory | None:
            others = [_contribution(leaves[i], self.nodes[i]) for i in places]
            if _kinds_of(others) != [tensors.kinds[i] for i in places]:
                return None
            return leaf_memory.of_arrays([array for array, _ in others])

        memory = known.find(leaves, Use.READ, find_others)
        if memory is None:
            contributions = list(map(_contribution, leaves, self.nodes))
            if _kinds_of(contributions) != tensors.kinds:
                tensors = self._checked_tensors(contributions)
            numbers = {i for i, node in enumerate(self.nodes) if node._library == "number"}
            self._latest_push = KnownLeaves(leaves, converted=numbers), tensors
            memory = leaf_memory.of_arrays([array for array, _ in contributions])
        return tensors.table.with_addresses(memory.addresses), tensors, memory

    def _checked_tensors(self, contributions: list[tuple[Array, LeafType]]) -> _Tensors:
        entries = ffi.new("gf_tensor[]", len(contributions))
        shapes = []
        libraries = {}
        for index, (array, leaf_type) in enumerate(contributions):
            entry, node = entries[index], self.nodes[index]
            what = f"cannot push to {self._title(index)}"
            if sum_types.decides_type(leaf_type, node):
                libraries[self.ids[index]] = leaf_type.library
            may_be_bits = node.dtype == "bf16" or not node.requires_grad
            entry.dtype = CODES[arrays.dtype_of_leaf(array, leaf_type, what, may_be_bits)]
            shapes.append(ffi.new("uint64_t[]", array.shape))
            entry.node, entry.shape, entry.ndim = self.ids[index], shapes[-1], array.ndim
        return _Tensors(_kinds_of(contributions), _Table(entries), shapes, libraries)

    @functools.cached_property
    def gradients(self) -> _Table:
        """The gf_gradient of each leaf of a pull, without the addresses."""
        if len(set(self.ids)) < len(self.ids):
            [(node_id, _)] = collections.Counter(self.ids).most_common(1)
            raise ValueError(
                f"cannot pull {self._title(self.ids.index(node_id))} twice: give either its name "
                "or its id"
            )
        entries = ffi.new("gf_gradient[]", len(self.nodes))
        for entry, node_id, node in zip(entries, self.ids, self.nodes):
            entry.node, entry.dtype = node_id, CODES[node.dtype]
            entry.bytes = arrays.bytes_of(node.shape, node.dtype)
        return _Table(entries)

    @functools.cached_property
    def _sum_maker(self) -> SumMaker:
        return SumMaker(self.ids, self.nodes)

    def new_sums(self, spares: SparesGetter) -> tuple[Sequence[Array], CData]:
        """Returns an uninitialized array for each node, and the gf_gradient of each."""
        sums, addresses = self._sum_maker.make(spares)
        return sums, self.gradients.with_addresses(addresses)

    @functools.cached_property
    def _lender(self) -> arrays.Lender:
        return arrays.Lender([(node.shape, node.dtype) for node in self.nodes])

    def views(self, owner: Owned, entries: CData) -> Sequence[Array]:
        """Returns a read-only array for the memory of each gf_gradient."""
        addresses = memoryview(ffi.buffer(entries)).cast("P")[_GRADIENT_ADDRESSES]
        return self._lender.lend(owner, addresses, readonly=True)

    def convert(self, sums: Sequence[Array], libraries: list[str | None]) -> Sequence[Any]:
        """Gives each sum the type of its library."""
        converter = self._converter
        if converter is None or converter.libraries != libraries:
            converter = self._converter = Converter(self.nodes, libraries)
        return converter.convert(sums)

    def targets(self, leaves: list[Any]) -> tuple[CData, object]:
        """Returns the gf_gradient of each leaf of `into`, and the memory that they borrow."""
        check = functools.partial(self._checked_targets, leaves)
        memory = self._latest_targets.find(leaves, Use.WRITE, check)
        if memory is None:
            memory = check(range(len(leaves)))
            self._latest_targets = KnownLeaves(leaves)
        return self.gradients.with_addresses(memory.addresses), memory

    def _checked_targets(self, leaves: list[Any], places: Sequence[int]) -> Memory:
        """Raises unless the library can write the sums of the nodes to the leaves at the places."""
        return leaf_memory.of_arrays(
            [self._checked_target(leaves[i], i, self.nodes[i].shape) for i in places]
        )

    def _checked_target(self, leaf: Any, index: int, shape: tuple[int, ...]) -> Any:
        """Returns the memory of a leaf, which must have the shape and the dtype of its node."""
        what, node = f"cannot pull {self._title(index)}", self.nodes[index]
        refuse_freed(leaf, what)
        target = _memory_of_target(leaf)
        if is_instance(leaf, "torch", "Tensor") and leaf.is_neg():
            raise ValueError(f"{what}: the tensor is a negated view. Use tensor.resolve_neg()")
        arrays.check_writeable(target, what)
        dtype = arrays.dtype_name(target.dtype, what, may_be_bits=True)
        if dtype != node.dtype or target.shape != shape:
            pulled = "the node is" if shape == node.shape else "the rows are"
            raise errors.BufferMismatch(
                f"{what}: {pulled} {node.dtype} of the shape {shape}, "
                f"and the array is {dtype} of the shape {target.shape}"
            )
        return target


def _others(items: Sequence[Any], places: tuple[int, ...]) -> list[Any]:
    """Returns the items that are not at these places, which must ascend."""
    others = list(items)
    for place in reversed(places):
        del others[place]
    return others


def _contribution(leaf: Any, node: Node) -> tuple[Array, LeafType]:
    """Returns a leaf as a C-contiguous array."""
    if isinstance(leaf, Quantized):
        return leaf, LeafType("numpy")
    what = f"cannot push to node {node.name!r}"
    if isinstance(leaf, rows.Rows):
        raise TypeError(
            f"{what}: only a table takes Rows. Create the job with `initial` and "
            "Node(name, shape, rows=...)"
        )
    refuse_masked(leaf, what)
    refuse_sparse(leaf, what)
    refuse_freed(leaf, what)
    array, leaf_type = any_to_numpy(arrays.with_dtype_of_node(leaf, node.dtype))
    if type(leaf) in (int, float):
        leaf_type = LeafType("number")
    is_float_number = node._library == "number" and node.dtype == "f64"
    if is_float_number and array.dtype.kind == "i" and not isinstance(leaf, np.ndarray):
        return array.astype(np.float64), leaf_type  # a count, such as `(labels == guesses).sum()`
    return np.asarray(array, order="C"), leaf_type


def _memory_of_target(leaf: Any) -> Any:
    """Returns an array that shares the memory of a tensor on the CPU, or else the leaf."""
    if type(leaf) is not np.ndarray and is_instance(leaf, "torch", "Tensor") and leaf.is_cpu:
        return any_to_numpy(leaf)[0]
    return leaf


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
        if latest and latest.levels and (leaves := latest.levels.flatten(tree)):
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


# -- Push and pull --------------------------------------------------------------------------------


@functools.lru_cache(maxsize=1024)
def _common_fields(
    struct: str, place: JobAndPart, job_id: int
) -> tuple[Callable[[], CData], CData]:
    """Returns a maker of arguments that name the job, and the job's name, which they borrow."""
    job = ffi.new("char[]", place.job)
    template = ffi.new(f"{struct} *", {"size": ffi.sizeof(struct), "job": job, "job_id": job_id})
    # A simple job has one part. The server reads such requests faster.
    if place.part and (ffi.string(place.part.pointer.name) or place.part.pointer.number):
        template.part = place.part.pointer
    return functools.partial(ffi.new, ffi.typeof(template), template[0]), job


def _checked_weight(given: Any) -> int:
    weight = arrays.whole_weight(given)
    if weight == 0:
        raise ValueError(
            "weight is 0, but must be at least 1. A worker without samples should push no "
            "tensors: push(job, round, worker, sequence, final=True)"
        )
    if not 1 <= weight <= WEIGHT_MAX:
        raise ValueError(f"weight is {weight}, but must be 1 to {WEIGHT_MAX}")
    return weight


class Push:
    """The arguments of one push. They must exist until it is complete.

    Args:
        job_id: The id of the layout's job. With 0, the library uses the id that it remembers.
        copies: True lets the program change its arrays, except those of `Client.buffer()`.

    Attributes:
        libraries: The libraries that the leaves come from, which decide the types of the sums.
    """

    def __init__(
        self,
        place: JobAndPart,
        job_id: int,
        layout: Layout,
        leaves: list[Any],
        round: int | None,
        worker: int,
        sequence: int | None,
        final: bool,
        checksum: bool,
        scalars: Scalars,
        weight: int,
        timeout: float | None,
        copies: bool,
    ):
        if type(weight) is not int or not 1 <= weight <= WEIGHT_MAX:
            weight = _checked_weight(weight)
        self.place, self.job_id, self.layout = place, job_id, layout
        memory: object
        if layout.tables:
            tensors = _NO_TENSORS
            entries, self.libraries, memory = layout.tensors_with_rows(leaves)
        else:
            entries, tensors, memory = layout.tensors(leaves)
            self.libraries = tensors.libraries
        self._memories = [memory]
        new_arguments, job = _common_fields("gf_push_args", place, job_id)
        pointer = new_arguments()
        pointer.round = lib.GF_OPEN_ROUND if round is None else unsigned("round", round, 64)
        pointer.worker = unsigned("worker", worker, 32)
        if sequence is None:
            pointer.sequence = lib.GF_NEW_SEQUENCE
        else:
            pointer.sequence = unsigned("sequence", sequence, 64)
        pointer.final, pointer.checksum = bool(final), bool(checksum)
        pointer.tensors, pointer.n_tensors = entries, len(entries)
        if timeout is not None:
            pointer.timeout_ms = milliseconds(timeout)
        pointer.weight = weight
        if copies:
            pointer.copy = not arrays.are_lent(leaves)
        names = numbers = None
        if scalars:
            names = [ffi.new("char[]", name.encode()) for name in scalars]
            numbers = ffi.new("gf_scalar[]", list(zip(names, map(float, scalars.values()))))
            pointer.scalars, pointer.n_scalars = numbers, len(scalars)
        borrowed = place, job, entries, tensors, self._memories, names, numbers
        self.arguments = Struct.around(pointer, borrowed)

    def release_copied(self) -> None:
        """Call it after the submission, so that only the library's copy stays in memory."""
        if self.arguments.pointer.copy:
            self._memories.clear()

    def title(self) -> str:
        """Returns the key of the push, for messages."""
        fields = self.arguments.pointer
        round_text = "open round" if fields.round == lib.GF_OPEN_ROUND else f"round {fields.round}"
        job = to_str(fields.job)
        is_new = fields.sequence == lib.GF_NEW_SEQUENCE
        sequence_text = "new sequence" if is_new else f"sequence {fields.sequence}"
        return f"job {job}, {round_text}, worker {fields.worker}, {sequence_text}"


class Pull:
    """The arguments of one pull, and its arrays. They must exist until it is complete.

    Args:
        job_id: The id of the layout's job.
        targets: The program's array for each leaf, or None for new arrays. A view ignores them.
        spares: Returns memory for new arrays.
        libraries: The library of each new array. None, or an empty list, means a NumPy array.
        asked: The ids for each table of which only some rows are pulled.
    """

    def __init__(
        self,
        place: JobAndPart,
        job_id: int,
        layout: Layout,
        targets: list[Any] | None,
        spares: SparesGetter,
        libraries: list[str | None],
        round: int | None,
        wait: bool,
        view: bool,
        timeout: float | None,
        asked: Mapping[int, rows.Ids] | None,
    ):
        if not layout.nodes:
            raise ValueError("cannot pull: no node is given")
        self.has_into = targets is not None and not view
        self._layout = layout
        self._libraries = libraries if view or targets is None else []
        self._sums: Sequence[Array]
        borrowed = row_entries = None
        if asked:
            self._sums, self._entries, row_entries, borrowed = layout.gradients_with_rows(
                asked, targets, spares
            )
        elif view:
            self._sums, self._entries = [], layout.gradients.copy()
        elif targets is None:
            self._sums, self._entries = layout.new_sums(spares)
        else:
            self._sums = targets
            self._entries, borrowed = layout.targets(targets)
        new_arguments, job = _common_fields("gf_pull_args", place, job_id)
        pointer = new_arguments()
        pointer.round = lib.GF_NEWEST_ROUND if round is None else unsigned("round", round, 64)
        pointer.gradients, pointer.n_gradients = self._entries, len(self._entries)
        pointer.no_wait, pointer.view = not wait, bool(view)
        if timeout is not None:
            pointer.timeout_ms = milliseconds(timeout)
        if row_entries is not None:
            pointer.rows, pointer.n_rows = row_entries, len(row_entries)
        kept = place, job, self._entries, self._sums, row_entries, borrowed
        self.arguments = Struct.around(pointer, kept)

    def result(self, result: CData, guard: Guard) -> PullResult:
        """Makes trees from a gf_pull_result, and takes its view."""
        entries, sums = self._entries, self._sums
        if self.arguments.pointer.view:
            owner = Owned(guard, ffi.new("gf_view **", result.view), lib.gf_view_free)
            sums = self._layout.views(owner, entries)
        if self._libraries:
            sums = self._layout.convert(sums, self._libraries)
        counts = memoryview(ffi.buffer(entries)).cast("I")
        all_counts = counts[_CONTRIBUTIONS].tobytes() + counts[_WEIGHTS].tobytes()
        return PullResult(
            result.round,
            ROUND_STATES[result.state],
            self._layout.unflatten(sums),
            self._layout.structure,
            None if result.is_version else all_counts,
        )

    def result_of(self, handle: CData, guard: Guard) -> PullResult:
        """Like `result()`, for a complete gf_op."""
        result = ffi.new("gf_pull_result *")
        lib.gf_op_pull_result(handle, result)
        return self.result(result, guard)
