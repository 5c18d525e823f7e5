"""gradfold sums gradients of several workers on a server.

    import gradfold
    import numpy as np

    with gradfold.connect("127.0.0.1:7433") as client:
        client.create_job("example", {"weight": np.zeros((2, 3), np.float32)}, world_size=2)
        pushed, sums = client.push_pull("example", 0, worker=0, sequence=0,
                                        tensors={"weight": np.ones((2, 3), np.float32)})
        print(sums["weight"], sums.contributions["weight"])

The call of push_pull() returns when worker 1 has pushed as well. All times are in seconds.

There are three ways in, each with its own subpackage:

- Push and pull, as above: `connect()` and `Client`, in `_client`.
- The elastic loop, for workers that come and go: `ElasticLoop`, in `_elastic`.
- The backend for torch.distributed: `init_process_group("gradfold")`, in `distributed`.

`gradfold.testing` starts a server for a test. The package also has a plugin for pytest, which would
warn about an earlier `import gradfold` without this marker: PYTEST_DONT_REWRITE.
"""

import importlib
from typing import TYPE_CHECKING, Any

from gradfold._version import VERSION as __version__

if TYPE_CHECKING:
    from gradfold import optim as optim
    from gradfold import testing as testing
    from gradfold._client.client import Client, ServerInfo, connect, narrow
    from gradfold._client.job import Job, Node, Part, Round
    from gradfold._client.operation import Operation, wait_any
    from gradfold._client.optimizers import Uniform
    from gradfold._client.quantization import Quantized, dequantize, quantize
    from gradfold._client.results import PullResult, PushResult
    from gradfold._client.rows import Rows
    from gradfold._elastic.loop import ElasticCheckpoint, ElasticLoop, LoopInfo, read_checkpoint
    from gradfold.errors import (
        AlreadyExists,
        BufferMismatch,
        Cancelled,
        ChecksumMismatch,
        Conflict,
        DeadlineExceeded,
        DtypeMismatch,
        Error,
        FutureRound,
        Internal,
        InvalidArgument,
        Malformed,
        NoMemory,
        NonFinite,
        NotFound,
        OutOfRange,
        Pending,
        PermissionDenied,
        ProtocolError,
        ResourceExhausted,
        RoundLost,
        ShapeMismatch,
        StaleRound,
        SystemFailure,
        TooLarge,
        Unauthenticated,
        Unavailable,
        UnknownNode,
        Unreachable,
    )

__all__ = [
    "AlreadyExists",
    "BufferMismatch",
    "Cancelled",
    "ChecksumMismatch",
    "Client",
    "Conflict",
    "DeadlineExceeded",
    "DtypeMismatch",
    "ElasticCheckpoint",
    "ElasticLoop",
    "Error",
    "FutureRound",
    "Internal",
    "InvalidArgument",
    "Job",
    "Malformed",
    "NoMemory",
    "LoopInfo",
    "Node",
    "NonFinite",
    "NotFound",
    "Operation",
    "OutOfRange",
    "Part",
    "Pending",
    "PermissionDenied",
    "ProtocolError",
    "PullResult",
    "PushResult",
    "Quantized",
    "ResourceExhausted",
    "Round",
    "RoundLost",
    "Rows",
    "ServerInfo",
    "ShapeMismatch",
    "StaleRound",
    "SystemFailure",
    "TooLarge",
    "Unauthenticated",
    "Unavailable",
    "Uniform",
    "UnknownNode",
    "Unreachable",
    "__version__",
    "connect",
    "dequantize",
    "narrow",
    "quantize",
    "read_checkpoint",
    "wait_any",
]

# The modules that define the names above
_MODULES = (
    "errors",
    "_client.client",
    "_elastic.loop",
    "_client.job",
    "_client.operation",
    "_client.optimizers",
    "_client.quantization",
    "_client.rows",
    "_client.results",
)


def _load(name: str) -> Any:
    """Loads NumPy and the C library on first use, so that the command `gradfold` starts quickly."""
    if name in ("errors", "optim", "testing"):
        return importlib.import_module(f"gradfold.{name}")
    if name not in __all__:
        raise AttributeError(f"module 'gradfold' has no attribute {name!r}")
    for module_name in _MODULES:
        module = importlib.import_module(f"gradfold.{module_name}")
        globals().update({key: value for key, value in vars(module).items() if key in __all__})
    return globals()[name]


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})


if not TYPE_CHECKING:  # a type checker would accept each misspelled name
    __getattr__ = _load
