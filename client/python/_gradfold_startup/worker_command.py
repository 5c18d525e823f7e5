"""Makes the Trainer of an unchanged script a worker of `gradfold worker`, and reports to it.

The Trainer may be in any descendant of the command's child: `trl sft` starts another Python, and
so does a shell script. So each report is an empty file, in a private directory of the command.
"""

import atexit
import contextlib
import enum
import fcntl
import functools
import hashlib
import itertools
import os
import pkgutil
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from types import ModuleType
from typing import Any

from _gradfold_startup import loaders, patches, seeds
from _gradfold_startup.imports import after_import

DIRECTORY = "GRADFOLD_WORKER_REPORTS"  # the variable with the directory of the reports
NUMBER = "GRADFOLD_WORKER_NUMBER"  # the variable that tells the workers of one command apart
COUNT = "GRADFOLD_WORKER_COUNT"  # the variable with the number of workers of the command
_JOB = "GRADFOLD_JOB"
# The first words of the programs with which pools of processes start their children
_POOL_PROGRAMS = ("from multiprocess", "joblib.externals.loky")
# Processes that have got SIGTERM, maybe in the last step of an earlier loop
_signalled: set[int] = set()
_turn_files: list[int] = []  # the descriptors that hold the lock of wait_for_turn()


class Report(enum.Enum):
    BEGUN = "begun"  # the script has called train()
    FINISHED = "finished"  # the job has finished, and this worker has the result
    REPEATED = "repeated"  # the script has called train() a second time
    GPU_TAKEN = "gpu-taken"  # the script has chosen a GPU that another worker uses
    JOINED = "joined"  # gf_loop_open() has succeeded: see client/elastic/worker_report.h
    LOOP_OPENED = "loop-opened"  # the script has made an ElasticLoop
    LOOP_FINISHED = "loop-finished"  # that loop has its job's result


def report_path(directory: str, number: int, report: Report) -> str:
    return os.path.join(directory, f"{number}.{report.value}")


def _path_of(name: str) -> str:
    return os.path.join(os.environ[DIRECTORY], f"{os.environ[NUMBER]}.{name}")


def _create(name: str) -> bool:
    """Creates a file of this worker. Returns False if the file exists."""
    try:
        with open(_path_of(name), "xb"):
            return True
    except FileExistsError:
        return False


def _remove(name: str) -> None:
    with contextlib.suppress(FileNotFoundError):
        os.unlink(_path_of(name))


def _is_in_loop(pid: int) -> bool:
    return os.path.exists(_path_of(f"loop.{pid}"))


def _claim_gpu() -> None:
    """Keeps one worker on a GPU that the script chooses.

    Raises:
        SystemExit: Another worker of the command has claimed the GPU. The command tells the user.
    """
    visible = os.environ.get("HIP_VISIBLE_DEVICES", os.environ.get("CUDA_VISIBLE_DEVICES", "0"))
    gpu = os.fsencode(visible.partition(",")[0].strip())
    claim = os.path.join(os.environ[DIRECTORY], f"gpu.{gpu.hex()}")
    with contextlib.suppress(FileExistsError):
        os.symlink(os.environ[NUMBER], claim)  # creates the name and its content atomically
    if os.readlink(claim) != os.environ[NUMBER]:
        _create(Report.GPU_TAKEN.value)
        raise SystemExit(1)


def report_begin(job: str) -> None:
    """Is called at the start of an elastic train(). Does nothing without `gradfold worker`.

    Raises:
        RuntimeError: A process of this worker has finished the job before.
    """
    if DIRECTORY not in os.environ:
        return
    _claim_gpu()
    _create(Report.BEGUN.value)
    if os.path.exists(report_path(os.environ[DIRECTORY], int(os.environ[NUMBER]), Report.FINISHED)):
        _create(Report.REPEATED.value)
        raise RuntimeError(
            f"cannot call train() a second time for job '{job}': a job is one training, so this "
            "call would get the model of the first one. Give each training its own "
            "`gradfold worker --job NAME`"
        )


def report_loop() -> None:
    """Is called when an ElasticLoop is made. Does nothing without `gradfold worker`."""
    if DIRECTORY in os.environ:
        _claim_gpu()
        _create(Report.LOOP_OPENED.value)


def report_loop_result(has_result: bool) -> None:
    """Tells whether an ElasticLoop has its job's result. Does nothing without `gradfold worker`."""
    if DIRECTORY not in os.environ:
        return
    if has_result:
        _create(Report.LOOP_FINISHED.value)
    else:
        _remove(Report.LOOP_FINISHED.value)


def report_finish() -> None:
    """Is called when this worker has the job's result. Does nothing without `gradfold worker`."""
    if DIRECTORY in os.environ:
        _create(Report.FINISHED.value)


def wait_for_turn() -> None:
    """The workers of one command run the rest of their script one after the other.

    A script for one GPU may write any file there. Does nothing without `gradfold worker`.
    """
    if DIRECTORY in os.environ:
        path = os.path.join(os.environ[DIRECTORY], "turn")
        _turn_files.append(os.open(path, os.O_WRONLY | os.O_CREAT, 0o600))
        fcntl.lockf(_turn_files[-1], fcntl.LOCK_EX)  # until end_turn(), or the exit


def end_turn() -> None:
    """Lets the next worker run its script up to a further training, which all of them share."""
    while _turn_files:
        os.close(_turn_files.pop())


@contextlib.contextmanager
def leaving_at_sigterm(leave: Callable[[], None], has_left: Callable[[], bool]) -> Iterator[None]:
    """Makes SIGTERM call `leave` within the block. Does nothing without `gradfold worker`.

    The process is listed meanwhile, so the command can signal it without its data loaders.

    Raises:
        SystemExit: The worker has left after the signal. The lines after the training must not
            publish half a model.
    """
    if DIRECTORY not in os.environ or threading.current_thread() is not threading.main_thread():
        yield
        return
    pid = os.getpid()

    def handle(*_: object) -> None:
        if os.getpid() != pid:  # a forked child has inherited the handler
            os._exit(128 + signal.SIGTERM)
        _signalled.add(pid)
        leave()

    before = signal.signal(signal.SIGTERM, handle)
    _create(f"loop.{pid}")
    atexit.register(_remove, f"loop.{pid}")  # the block may still be open at the exit
    if pid in _signalled:
        leave()
    try:
        yield
    finally:
        atexit.unregister(_remove)
        _remove(f"loop.{pid}")
        with contextlib.suppress(ValueError):  # the garbage collector may run on any thread
            signal.signal(signal.SIGTERM, before or signal.SIG_DFL)
    if pid in _signalled and has_left():
        raise SystemExit(128 + signal.SIGTERM)


def processes_in_loop(directory: str) -> set[int]:
    """Returns the ids of the processes that have entered leaving_at_sigterm(), and not left it."""
    return {int(name.rpartition(".")[2]) for name in os.listdir(directory) if ".loop." in name}


def set_initial_seeds() -> None:
    """Gives the script the same seeds on all workers, so an unseeded split is the same on all.

    The children of a pool stay unseeded, and each start of one script gets different seeds. Equal
    random numbers would be a silent mistake there.
    """
    script = sys.orig_argv[-len(sys.argv)]  # unlike sys.argv, this has the name of a module
    if script.startswith(_POOL_PROGRAMS):
        return
    digest = hashlib.sha256(os.fsencode(script)).hexdigest()
    repetition = next(count for count in itertools.count() if _create(f"start.{digest}.{count}"))
    seeds.seed_libraries(f"start {repetition}")


@functools.cache  # once in a process
def install() -> None:
    loaders.protect_fork_server()
    after_import("transformers.trainer", _wrap_train)
    after_import("torch.utils.data.dataloader", functools.partial(loaders.install, _is_in_loop))


def _wrap_train(library: ModuleType) -> None:
    def train(trainer: Any, *args: Any, **kwargs: Any) -> Any:
        elastic_train = pkgutil.resolve_name("gradfold._trainer:train")
        return elastic_train(original, trainer, os.environ[_JOB], *args, **kwargs)

    original = patches.wrap(library.Trainer, "train", train)
