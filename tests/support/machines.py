"""Machines with one or several processes, which get the variables of `torchrun --standalone`.

All processes are forks of one that has imported the libraries, because that takes many seconds."""

import ctypes
import os
import pickle
import signal
import traceback

import numpy as np
import torch
from forkserver import fork
from server import SCALE

PR_SET_PDEATHSIG = 1


class Failure(Exception):
    """A process has raised an exception. The text is its output."""


def die():
    """Kills the first process of a machine. The others fail at their next exchange."""
    if os.environ.get("RANK", "0") == "0":
        os.kill(os.getpid(), signal.SIGKILL)


def weights_of(model):
    """All weights and buffers as one array."""
    return np.concatenate(
        [
            (value.full_tensor() if hasattr(value, "full_tensor") else value)
            .double()
            .numpy()
            .ravel()
            for value in model.state_dict().values()
        ]
    )


def _process(path, environment, work, options):
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    log = os.open(f"{path}.log", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    os.dup2(log, 1)
    os.dup2(log, 2)
    os.chdir(os.path.dirname(path))
    os.environ.update(environment)
    torch.set_num_threads(1)
    try:
        result = work(**options)
        with open(path, "wb") as file:
            pickle.dump(result, file)
        if torch.distributed.is_initialized():
            torch.distributed.barrier()
    except BaseException:
        os.write(2, traceback.format_exc().encode())
    os._exit(int(not os.path.exists(path)))


class Machine:
    def __init__(self, folder, size, environment, work, options):
        self._paths = [os.path.join(folder, str(rank)) for rank in range(size)]
        self._environment, self._work, self._options = environment, work, options
        self.start(again=False)

    def start(self, again):
        self._store = torch.distributed.TCPStore(
            "127.0.0.1", 0, is_master=True, wait_for_workers=False
        )
        port = self._store.port
        self.processes, size = [], len(self._paths)
        for rank, path in enumerate(self._paths):
            group = (
                {
                    "RANK": rank,
                    "LOCAL_RANK": rank,
                    "WORLD_SIZE": size,
                    "LOCAL_WORLD_SIZE": size,
                    "GROUP_RANK": 0,
                    "GROUP_WORLD_SIZE": 1,
                    "TORCHELASTIC_RUN_ID": port,
                    "MASTER_ADDR": "127.0.0.1",
                    "MASTER_PORT": port,
                    "GLOO_SOCKET_IFNAME": "lo",
                    "TORCHELASTIC_USE_AGENT_STORE": True,
                    "TORCHELASTIC_RESTART_COUNT": 0,
                    "OMP_NUM_THREADS": 1,
                }
                if size > 1
                else {}
            )
            environment = {key: str(value) for key, value in {**self._environment, **group}.items()}
            options = {**self._options, "again": again}
            open(f"{path}.log", "a").close()  # another rank may fail before this one has begun
            self.processes.append(fork(_process, path, environment, self._work, options))

    def stop(self):
        for process in self.processes:
            process.kill()
            process.join()

    def is_done(self):
        """Starts the machine again after die()."""
        if any(process.exitcode for process in self.processes):
            self.processes[0].join(10 * SCALE)  # the others may notice its death before we do
            if self.processes[0].exitcode != -signal.SIGKILL:
                raise Failure(self.output())
            self.stop()
            self.start(again=True)
        return all(process.exitcode == 0 for process in self.processes)

    def _read(self, ending):
        for path in self._paths:
            with open(path + ending, "rb") as file:
                yield file.read()

    def output(self):
        return "\n".join(text[-4000:].decode(errors="replace") for text in self._read(".log"))

    def results(self):
        return [pickle.loads(data) for data in self._read("")]
