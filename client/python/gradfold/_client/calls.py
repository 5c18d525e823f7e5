"""The arguments of one push or one pull, as the C library takes them."""

import functools
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from gradfold._arrays import leases, trees
from gradfold._arrays.devices import Devices, Upload
from gradfold._client import arrays, device_leaves, row_entries, rows
from gradfold._client.arrays import JobAndPart, milliseconds, unsigned
from gradfold._client.ffi import ROUND_STATES, CData, Struct, ffi, lib, to_str
from gradfold._client.guard import Guard, Owned
from gradfold._client.layout import Layout, field_slice
from gradfold._client.results import PullResult
from gradfold._client.stored_rows import StoredRows
from gradfold._client.sum_memory import SparesGetter
from gradfold._client.sum_types import Libraries, SumTypes

Scalars = Mapping[str, float]
NO_SCALARS: Scalars = {}
LearningRate = float | Mapping[Any, Any] | None
WEIGHT_MAX = 2**24

_CONTRIBUTIONS = field_slice("gf_gradient", "contributions", "uint32_t")
_WEIGHTS = field_slice("gf_gradient", "weight", "uint32_t")


@dataclass(slots=True)
class PushOptions:
    """`Client.push()` explains the fields."""

    round: int | None
    worker: int
    sequence: int | None
    final: bool
    checksum: bool
    scalars: Scalars
    weight: int
    lr: LearningRate
    timeout: float | None
    is_async: bool = False


@dataclass(slots=True)
class PullOptions:
    """`Client.pull()` explains the fields. `view` is for `Client.pull_view()`."""

    round: int | None
    timeout: float | None
    wait: bool = True
    view: bool = False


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


def _may_change(leaves: list[Any], on_host: list[Any]) -> bool:
    """False if each leaf has a stand-in, or is an array of `Client.buffer()`."""
    of_program = (leaf for leaf, sent in zip(leaves, on_host) if leaf is sent)
    return not leases.are_lent(arrays.memory_of(leaf) for leaf in of_program)


class Push:
    """The arguments of one push. They must exist until it is complete.

    Args:
        job_id: The id of the layout's job. With 0, the library uses the id that it remembers.
        rates: The gf_rate[] of `options.lr`, or None.

    Attributes:
        libraries: The libraries that the leaves come from, which decide the types of the sums.
        devices: Likewise, for the leaves that are not on the host.
    """

    def __init__(
        self,
        place: JobAndPart,
        job_id: int,
        layout: Layout,
        leaves: list[Any],
        spares: SparesGetter,
        rates: CData | None,
        options: PushOptions,
    ):
        weight = options.weight
        if type(weight) is not int or not 1 <= weight <= WEIGHT_MAX:
            weight = _checked_weight(weight)
        self.place, self.job_id, self.layout = place, job_id, layout
        self.devices: Devices = {}
        on_host = leaves
        tensors: tuple[CData, Libraries, object] | None = layout.known_tensors(leaves)
        if tensors is None:  # also for each push to a table
            on_host, self.devices = device_leaves.pushed(layout, leaves, spares)
            if layout.tables:
                tensors = row_entries.tensors(layout, on_host)
            else:
                tensors = layout.tensors(on_host)
        entries, self.libraries, memory = tensors
        self._memories = [memory]
        new_arguments, job = _common_fields("gf_push_args", place, job_id)
        pointer = new_arguments()
        if options.round is None:
            pointer.round = lib.GF_OPEN_ROUND
        else:
            pointer.round = unsigned("round", options.round, 64)
        pointer.worker = unsigned("worker", options.worker, 32)
        if options.sequence is None:
            pointer.sequence = lib.GF_NEW_SEQUENCE
        else:
            pointer.sequence = unsigned("sequence", options.sequence, 64)
        pointer.final, pointer.checksum = bool(options.final), bool(options.checksum)
        pointer.tensors, pointer.n_tensors = entries, len(entries)
        if options.timeout is not None:
            pointer.timeout_ms = milliseconds(options.timeout)
        pointer.weight = weight
        if options.is_async:
            pointer.copy = bool(layout.tables) or _may_change(leaves, on_host)
        names = numbers = None
        if scalars := options.scalars:
            names = [ffi.new("char[]", name.encode()) for name in scalars]
            values = [float(value) for value in scalars.values()]
            numbers = ffi.new("gf_scalar[]", list(zip(names, values)))
            pointer.scalars, pointer.n_scalars = numbers, len(scalars)
        if rates is not None:
            pointer.rates, pointer.n_rates = rates, len(rates)
        borrowed = place, job, entries, self._memories, names, numbers, rates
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
        types: Decides the library and the device of each new array.
        asked: The ids for each table of which only some rows are pulled.

    Attributes:
        upload: Must run before the program reads the result. None if all sums are on the host.
    """

    def __init__(
        self,
        place: JobAndPart,
        job_id: int,
        layout: Layout,
        targets: list[Any] | None,
        spares: SparesGetter,
        types: SumTypes,
        asked: Mapping[int, rows.Ids] | None,
        options: PullOptions,
    ):
        if not layout.nodes:
            raise ValueError("cannot pull: no node is given")
        view = options.view
        self.has_into = targets is not None and not view
        self._layout = layout
        self.upload: Upload | None = None
        self._libraries: list[str | None] = []  # None, or an empty list, means no conversion
        self._devices: Devices = {}
        self._sums: list[Any] = []
        self._view: Owned | None = None
        self._stored: StoredRows | None = None
        borrowed: object = None
        ids = None
        whole = [place for place in layout.raw_tables if layout.ids[place] not in (asked or ())]
        if whole and self.has_into:
            raise ValueError(
                f"cannot pull all of {layout.title(whole[0])} into an array: the table has raw "
                "ids. Name the ids in `rows`, or pull without arrays in `into`, which gives Rows"
            )
        if targets is None or view:
            self._libraries = types.libraries_of(layout.ids)
            self._devices = types.devices_of(layout.ids)
        if whole:
            self._stored, view = StoredRows(layout, whole, asked or {}), True
            self._entries, ids = self._stored.entries, self._stored.row_entries
            borrowed = self._stored
        elif view:
            self._entries = layout.gradients.copy()
        elif targets is None and asked:
            self._sums, self._entries, ids, borrowed = row_entries.gradients(
                layout, asked, None, spares
            )
        elif targets is None:
            self._sums, self._entries = layout.new_sums(spares)
        else:
            self._sums = targets
            self._entries, ids, borrowed = self._entries_for(targets, asked, spares)
        kept = self._sums, borrowed  # the host's arrays, before they are replaced
        if self._devices and not view:  # a full device then fails the call before it has an effect
            self._move_to_devices()
        new_arguments, job = _common_fields("gf_pull_args", place, job_id)
        pointer = new_arguments()
        if options.round is None:
            pointer.round = lib.GF_NEWEST_ROUND
        else:
            pointer.round = unsigned("round", options.round, 64)
        pointer.gradients, pointer.n_gradients = self._entries, len(self._entries)
        pointer.no_wait, pointer.view = not options.wait, view
        if options.timeout is not None:
            pointer.timeout_ms = milliseconds(options.timeout)
        if ids is not None:
            pointer.rows, pointer.n_rows = ids, len(ids)
        self.arguments = Struct.around(pointer, (place, job, self._entries, ids, kept))

    def _entries_for(
        self, targets: list[Any], asked: Mapping[int, rows.Ids] | None, spares: SparesGetter
    ) -> tuple[CData, CData | None, object]:
        """Returns the gf_gradient[] and the gf_rows[] for `into`, and what they borrow."""
        found = None if asked else self._layout.known_targets(targets)
        if found is None:
            on_host, self.upload = device_leaves.targets(self._layout, targets, spares)
            if asked:
                return row_entries.gradients(self._layout, asked, on_host, spares)[1:]
            found = self._layout.targets(on_host)
        entries, memory = found
        return entries, None, memory

    def _move_to_devices(self) -> None:
        self._sums, self.upload = device_leaves.new_sums(self._layout, self._sums, self._devices)
        self._libraries = [
            None if place in self._devices else library
            for place, library in enumerate(self._libraries)
        ]

    def result(self, result: CData, guard: Guard) -> PullResult:
        """Makes trees from a gf_pull_result, and takes its view."""
        entries = self._entries
        stored_ids: dict[int, rows.Ids] = {}
        if result.view:  # only the first reader of an operation gets it
            self._view = Owned(guard, ffi.new("gf_view **", result.view), lib.gf_view_free)
        if self._view is not None:
            if self._stored is None:
                self._sums = self._layout.views(self._view, entries)
            else:
                self._sums, stored_ids = self._stored.copy()
            if self._devices:
                self._move_to_devices()
        sums = self._sums
        if self._libraries:
            sums = self._layout.convert(sums, self._libraries)
        for place, ids in stored_ids.items():
            sums[place] = rows.Rows(ids, sums[place])
        counts = memoryview(ffi.buffer(entries)).cast("I")
        all_counts = counts[_CONTRIBUTIONS].tobytes() + counts[_WEIGHTS].tobytes()
        return PullResult(
            result.round,
            ROUND_STATES[result.state],
            trees.unflatten(self._layout.structure, sums),
            self._layout.structure,
            None if result.is_version else all_counts,
        )

    def final_result(self, result: CData, guard: Guard) -> PullResult:
        """Like `result()`, for a blocking call: returns when the sums are on their devices."""
        pulled = self.result(result, guard)
        if self.upload is not None:
            self.upload.run()
        return pulled

    def result_of(self, handle: CData, guard: Guard) -> PullResult:
        """Like `result()`, for a complete gf_op."""
        result = ffi.new("gf_pull_result *")
        lib.gf_op_pull_result(handle, result)
        if self._stored is not None:  # the operation has no upload, because the sizes were unknown
            return self.final_result(result, guard)
        return self.result(result, guard)
