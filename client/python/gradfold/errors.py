"""One exception class for each error code, all derived from `Error`."""

from collections.abc import Callable

from gradfold._client.ffi import CData, ffi, lib, to_c, to_str


class Error(Exception):
    """gradfold refused a call or could not complete it.

    `str(error)` is the message of the server or of the library. Nothing of a refused push was
    added.

    Attributes:
        code: The error code in gradfold/types.h.
        retryable: True if the same call may succeed later.
    """

    code = 0

    @property
    def retryable(self) -> bool:
        return bool(lib.gf_code_retryable(self.code))


class InvalidArgument(Error, ValueError):
    """An argument is not valid."""

    code = 1


class Malformed(Error):
    """The server received malformed data."""

    code = 2


class TooLarge(Error):
    """The request is larger than the server's limit."""

    code = 3


class NotFound(Error):
    """The job does not exist, or the server no longer keeps the round."""

    code = 4


class AlreadyExists(Error):
    """The job's name is in use: by a different spec, another run, or an ended job's weights."""

    code = 5


class UnknownNode(Error):
    """The job has no such node."""

    code = 6


class ShapeMismatch(Error):
    """An array and its node have different shapes."""

    code = 7


class DtypeMismatch(Error):
    """The dtype of an array cannot be added to its node."""

    code = 8


class NonFinite(Error):
    """An array contains NaN or infinity, and the job rejects such values."""

    code = 9


class StaleRound(Error):
    """The round is closed."""

    code = 10


class FutureRound(Error):
    """The round is not open yet."""

    code = 11


class Conflict(Error):
    """A different push has the same job, round, worker and sequence."""

    code = 12


class ChecksumMismatch(Error):
    """The arrays changed on their way to the server."""

    code = 13


class ResourceExhausted(Error):
    """The server has reached a limit."""

    code = 14


class DeadlineExceeded(Error, TimeoutError):
    """The timeout expired. The server may have accepted a push: repeat it with its sequence."""

    code = 15


class Unauthenticated(Error):
    """The server requires a valid token."""

    code = 16


class PermissionDenied(Error):
    """The client may not make this request."""

    code = 17


class Unavailable(Error):
    """The server cannot answer now."""

    code = 18


class OutOfRange(Error):
    """A sum or held weights are too large for their dtype, or a mean's round has no tensor."""

    code = 19


class Internal(Error):
    """The server has a bug."""

    code = 20


class Unreachable(Error, ConnectionError):
    """No server answered at the address."""

    code = 100


class NoMemory(Error, MemoryError):
    """The library cannot allocate memory."""

    code = 101


class Cancelled(Error):
    """The client was closed, or the operation was cancelled, before the operation was complete."""

    code = 102


class ProtocolError(Error):
    """The server sent an invalid answer."""

    code = 103


class BufferMismatch(Error):
    """A pulled node and the given array have different shapes or dtypes."""

    code = 104


class SystemFailure(Error):
    """The library cannot create a thread or open a file descriptor."""

    code = 105


class Pending(Error, TimeoutError):
    """The collective is not complete yet, and keeps running."""

    code = 106


class RoundLost(Error):
    """A round of a spread job has only a part of some push. Push again in the next round."""

    code = 107


BY_CODE = {c.code: c for c in Error.__subclasses__()}


def failure(code: int, error: CData) -> Error:
    """The exception for a failed call."""
    exception = BY_CODE.get(code, Error)(to_str(error.message))
    exception.code = code
    return exception


def checked(function: Callable[..., int], *arguments: object) -> CData:
    """Calls a function of the library whose last argument is a gf_error. Raises its failure."""
    error = ffi.new("gf_error *")
    code = function(*map(to_c, arguments), error)
    if code:
        raise failure(code, error)
    return error
