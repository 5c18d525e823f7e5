"""The Store of torch.distributed, on keys of the server. So it needs no open port."""

import math
import time
from collections.abc import Callable
from datetime import timedelta
from typing import TypeVar

import torch.distributed as dist

from gradfold import errors
from gradfold._client.client import Client
from gradfold._torch_utils import internals

T = TypeVar("T")

_WAIT_SECONDS = 0.5  # how long one request waits
_stores: list["Store"] = []  # PyTorch does not keep the Python half of a store alive


def _bytes(value: str | bytes) -> bytes:
    return value.encode() if isinstance(value, str) else bytes(value)


class Store(internals.Store):
    """The methods are those of `torch.distributed.Store`.

    Each waits for an absent server until the timeout of the store, and then raises DistStoreError.

    Args:
        meanwhile: Is called again and again during a wait, which then has no timeout.
    """

    timeout: timedelta  # a property of the base class

    def __init__(
        self, client: Client, job: str, prefix: str, meanwhile: Callable[[], None] | None = None
    ):
        super().__init__()
        self._client, self._job, self._prefix, self._meanwhile = client, job, prefix, meanwhile
        _stores.append(self)

    def _seconds(self, timeout: timedelta | None = None) -> float:
        seconds = (self.timeout if timeout is None else timeout).total_seconds()
        return math.inf if self._meanwhile or not seconds else seconds

    def _call(self, method: Callable[..., T], key: str, *args: object, **options: object) -> T:
        try:
            return method(self._job, self._prefix + key, *args, timeout=self._seconds(), **options)
        except errors.DeadlineExceeded as error:
            raise dist.DistStoreError(f"cannot use the key '{key}': {error}") from None

    def _read(self, key: str) -> tuple[int, bytes | None]:
        """Returns the version and the value, or (0, None)."""
        entries = self._call(self._client.read, key, exact=True)[1]
        return next(iter(entries.values()), (0, None))

    def _change(self, key: str, change: Callable[[bytes | None], T]) -> T:
        while True:
            version, old = self._read(key)
            new = change(old)
            if new == old or self._call(self._client.put, key, new, if_version=version):
                return new

    def set(self, key: str, value: str | bytes) -> None:
        self._call(self._client.put, key, _bytes(value))

    def get(self, key: str) -> bytes:
        while (value := self._read(key)[1]) is None:
            self.wait([key])
        return value

    def add(self, key: str, value: int) -> int:
        return int(self._change(key, lambda old: b"%d" % (int(old or 0) + value)))

    def append(self, key: str, value: str | bytes) -> None:
        self._change(key, lambda old: (old or b"") + _bytes(value))

    def compare_set(
        self, key: str, expected_value: str | bytes, desired_value: str | bytes
    ) -> bytes:
        expected, desired = _bytes(expected_value), _bytes(desired_value)
        value = self._change(key, lambda old: desired if (old or b"") == expected else old)
        return expected if value is None else bytes(value)

    def check(self, keys: list[str]) -> bool:
        return all(self._read(key)[0] for key in keys)

    def delete_key(self, key: str) -> bool:
        while version := self._read(key)[0]:
            if self._call(self._client.put, key, None, exact=True, if_version=version):
                return True
        return False

    def num_keys(self) -> int:
        return len(self._call(self._client.read, "", values=False)[1])

    deleteKey, getNumKeys = delete_key, num_keys  # the names that C++ asks for

    def wait(self, keys: list[str], timeout: timedelta | None = None) -> None:
        seconds = self._seconds(timeout)
        end = time.monotonic() + seconds
        for key in keys:
            version, entries = self._call(self._client.read, key, exact=True, values=False)
            while not entries:
                if self._meanwhile:
                    self._meanwhile()
                left = end - time.monotonic()
                if left <= 0:
                    raise dist.DistStoreError(
                        f"wait timeout after {seconds:g} s: no process has set the key '{key}'"
                    )
                version, entries = self._call(
                    self._client.read,
                    key,
                    exact=True,
                    values=False,
                    after_version=version,
                    wait=min(left, _WAIT_SECONDS),
                )

    def clone(self) -> "Store":
        clone = Store(self._client, self._job, self._prefix, self._meanwhile)
        clone.set_timeout(self.timeout)
        return clone
