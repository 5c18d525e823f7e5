"""Workers in C and in Python that take commands, and can be killed at any moment.

A command is one line. The worker connects anew for each:

    push|pull ADDRESS SHARES JOB ROUND SIZE SIZE ANY_ROUND WORKER SEQUENCE FINAL CHECKSUM FILE

The job has two nodes of float32, of SIZE elements each. FILE has the gradient of a push, or gets
the sums of a pull. A pull ignores ANY_ROUND to CHECKSUM. The worker prints "begun" right before the
call. Then it prints "accepted", "duplicate", "conflict", "taken" for ALREADY_EXISTS, "pulled" with
the contributions of each node, or an error."""

import contextlib
import os
import queue
import subprocess
import sys

from harness import BUILD

C_PROGRAM = f"{BUILD}/bin/tests/replaced_worker"
PROGRAMS = {
    "C": [C_PROGRAM],
    "Python": [sys.executable, os.path.join(os.path.dirname(__file__), "python_worker.py")],
}
PROCESSES = 4  # of each language; as many as can be at work at once


class WorkerProcess:
    def __init__(self, language):
        self.is_killed = False
        self._process = subprocess.Popen(
            PROGRAMS[language],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env={**os.environ, "OPENBLAS_NUM_THREADS": "1"},  # NumPy starts faster
        )

    def run(self, words, on_begun):
        """Returns the outcome of a command. "killed": the worker has not reported one."""
        print(*words, file=self._process.stdin, flush=True)
        line = self._process.stdout.readline()
        if line == "begun\n":
            on_begun()
            line = self._process.stdout.readline()
        if line.endswith("\n"):
            return line.strip()
        return "killed" if self.is_killed else f"ended with status {self._process.wait()}"

    def kill(self):
        self.is_killed = True
        self._process.kill()
        self._process.wait()


class WorkerPool:
    """Starts workers in advance, because Python needs longer to start than to push."""

    def __init__(self):
        self._started = set()
        self._idle = {language: queue.SimpleQueue() for language in PROGRAMS}
        for language in PROGRAMS:
            for _ in range(PROCESSES):
                self._start(language)

    def _start(self, language):
        worker = WorkerProcess(language)
        self._started.add(worker)
        self._idle[language].put(worker)

    @contextlib.contextmanager
    def borrow(self, language):
        worker = self._idle[language].get()
        try:
            yield worker
        finally:
            if worker.is_killed:
                self._started.remove(worker)
                self._start(language)
            else:
                self._idle[language].put(worker)

    def close(self):
        for worker in list(self._started):
            worker.kill()
