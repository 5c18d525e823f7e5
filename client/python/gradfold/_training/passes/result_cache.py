"""The results of one pass over a loader, on the job's coordinator.

1. All workers create one part for the pass, which has its keys.
2. A worker *claims* a number of batches by adding a key. The server lists keys in the order of
   their puts, so all workers see which batches each claim has got, and no two claims overlap.
3. The worker stores the results of those batches, its *share*, as a further part. It then adds a
   key that says so.
4. Whenever a worker reads the keys, it begins to download the shares that it has not seen yet.

Uploads and downloads run in threads, so a long path delays only the claims. The first worker of a
pass deletes older passes, and the server deletes the rest when the job's last worker has left.

Any step can fail, and any share can be missing for ever. The caller then computes those batches.
A share is named by its batches, so even wrong claims cost only time.

Tests: tests/python/e2e/test_shared_evaluation.py
"""

import concurrent.futures
import contextlib
import secrets
import time
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

import numpy as np
import torch

from gradfold import errors
from gradfold._client.client import Client
from gradfold._client.job import Part
from gradfold._elastic.loop import Coordinator
from gradfold._training.passes import packed_results

SHARES_MAX = 64  # of a pass. A job can have only 1,024 parts

# The server reserves twice the size of a share, so a pass takes less than 256 MiB.
_RESULTS_BYTES_MAX = 100 << 20
_FREE_MEMORY_DIVISOR = 8  # the training must keep enough memory for its checkpoints
_TIMEOUT_SECONDS = 5.0
_LAST_UPLOAD_SECONDS = 1.0
_THREADS = 4
_PREFIX = "results"
_KEPT_PASSES = 2  # a slower worker may still need the pass before the current one


class ResultCache:
    """Each method raises gradfold.Error if the server fails, or ValueError for damaged data.

    Args:
        name: Letters and digits. It must differ between passes that have different results.
        batches: The number of batches in the pass.

    Attributes:
        batch_bytes_max: The size that the result of one batch may have.
        request_seconds: The time of the last request.
        unclaimed: The number of batches that nobody had claimed at the last reading of the keys.
    """

    def __init__(self, coordinator: Coordinator, step: int, name: str, batches: int) -> None:
        self._coordinator, self._batches = coordinator, batches
        self._part = Part(coordinator.job, f"{_PREFIX}-{step}-{name}")
        self._token = secrets.token_hex(8)  # marks the claims of this worker
        self._claims = 0
        self._shares: dict[str, range] = {}  # by the key of their claim
        self._seen: set[range] = set()  # the shares that this worker has, or downloads
        self._downloads: dict[range, Future[list[bytes]]] = {}
        self._awaited: set[range] = set()
        self._writes: list[Future[None]] = []
        self.unclaimed, self.request_seconds = batches, 0.0
        self._read_at = 0.0
        self._threads = concurrent.futures.ThreadPoolExecutor(_THREADS, "gradfold-results")
        self._client = Client(
            coordinator.address, call_timeout=_TIMEOUT_SECONDS, shared_memory=False
        )
        try:
            free_bytes = self._client.ping().memory_left
            is_first = self._create(self._part, np.zeros(1, np.int32))
        except BaseException:
            self._client.close()
            raise
        self.batch_bytes_max = (
            min(_RESULTS_BYTES_MAX, free_bytes // _FREE_MEMORY_DIVISOR) // batches
        )
        if is_first:
            self._in_background(self._delete_old_passes)

    def close(self, has_failed: bool) -> None:
        """Gives the last uploads a moment, because slower workers still need them."""
        if not has_failed:
            concurrent.futures.wait(self._writes, _LAST_UPLOAD_SECONDS + 4 * self.request_seconds)
        self._client.close()  # ends the requests of the threads
        self._threads.shutdown(cancel_futures=True)

    # -- Keys --------------------------------------------------------------------------------------

    def agree_on(self, key: str, value: str) -> str:
        """Returns the value that the first worker has given."""
        self._client._put(self._part, key, value, if_absent=True)
        return self._read_keys().get(key, "")

    def claim(self, count: int) -> range:
        """Returns the numbers of at most `count` batches that no other worker has claimed."""
        self._claims += 1
        key = f"claim {self._token} {self._claims}"
        self._client._put(self._part, key, str(count), if_absent=True)
        self._read_keys()
        share = self._shares.get(key, range(0))
        self._seen.add(share)
        return share

    def refresh(self) -> None:
        """Looks for further shares. On a long path, that takes at most half of the time."""
        if time.monotonic() >= self._read_at + self.request_seconds:
            self._read_keys()

    def _read_keys(self) -> dict[str, str]:
        start = time.monotonic()
        keys = self._client._read(self._part)
        self._read_at = time.monotonic()
        self.request_seconds = self._read_at - start
        unclaimed = range(self._batches)
        self._shares = {}
        for key, value in keys.items():
            if key.startswith("claim "):
                count = max(int(value), 0)
                self._shares[key], unclaimed = unclaimed[:count], unclaimed[count:]
        self.unclaimed = len(unclaimed)
        for share in self._shares.values():
            if self._key_of(share) in keys and share not in self._seen:
                self._seen.add(share)
                self._downloads[share] = self._threads.submit(self._download, share)
        return keys

    # -- Shares ------------------------------------------------------------------------------------

    def store(self, share: range, results: list[bytes]) -> None:
        """Returns at once. `take_results()` raises the error of an upload that has failed."""
        self._in_background(self._upload, share, results)

    def take_results(self) -> dict[int, bytes]:
        """Returns the results that have arrived since the last call, by the batch's number."""
        for write in self._writes:
            if write.done():
                write.result()
        results: dict[int, bytes] = {}
        for share in [share for share, future in self._downloads.items() if future.done()]:
            results.update(zip(share, self._downloads.pop(share).result(), strict=True))
        return results

    def wait_for(self, number: int, seconds: float) -> bool:
        """Returns True if a download has brought this batch's result within that time.

        It waits only once for each share, so a slow link costs little more than no cache.
        """
        for share, download in self._downloads.items():
            if number in share:
                timeout = 0 if share in self._awaited else seconds + 4 * self.request_seconds
                self._awaited.add(share)
                return bool(concurrent.futures.wait([download], timeout).done)
        return False

    def _in_background(self, function: Callable[..., None], *arguments: Any) -> None:
        self._writes.append(self._threads.submit(function, *arguments))

    def _key_of(self, share: range) -> str:
        return f"stored {share.start} {share.stop}"

    def _part_of(self, share: range) -> Part:
        return Part(self._part.job, f"{self._part.name}-{share.start}-{share.stop}")

    def _create(self, part: Part, words: np.ndarray) -> bool:
        """Without the run's id, a server that has lost the job would get a new one of its name."""
        return self._client.create_job(
            part,
            {"words": words},
            world_size=1,
            accumulation="in_order",
            retain_rounds=1,
            durability="memory",
            internal=True,
            job_id=self._coordinator.run,
        ).created

    def _upload(self, share: range, results: list[bytes]) -> None:
        """The sum of a single push of integers is that push."""
        packed = packed_results.pack([np.frombuffer(result, np.uint8) for result in results])
        words = np.frombuffer(packed + bytes(-len(packed) % 4), np.int32)
        part = self._part_of(share)
        self._create(part, words)
        self._client.push(part, 0, 0, 0, {"words": words}, final=True)
        self._client._put(self._part, self._key_of(share), "1")

    def _download(self, share: range) -> list[bytes]:
        words = self._client.pull(self._part_of(share), 0)["words"]
        results = packed_results.unpack(words.tobytes(), torch.device("cpu"))
        if not isinstance(results, list) or not all(isinstance(r, np.ndarray) for r in results):
            raise ValueError("a share is damaged")
        return [result.tobytes() for result in results]

    def _delete_old_passes(self) -> None:
        """The server lists parts in the order of their creation, which orders a step's passes."""
        parts_of_pass: dict[tuple[int, str], list[str]] = {}
        for name in self._client.parts(self._part.job):
            prefix, *words = name.split("-")
            if prefix == _PREFIX and len(words) >= 2:
                parts_of_pass.setdefault((int(words[0]), words[1]), []).append(name)
        old_passes = sorted(parts_of_pass, key=lambda own: own[0])[:-_KEPT_PASSES]
        for names in map(parts_of_pass.__getitem__, old_passes):
            if self._part.name in names:
                continue
            for name in reversed(names):  # its keys last, so the pass stays listed in its place
                with contextlib.suppress(errors.NotFound):
                    self._client.delete_job(Part(self._part.job, name))
