"""Runs a command as elastic workers in a Ray cluster, with a server beside this script.

    python deploy/ray/elastic.py --checkpoint-dir s3://bucket/jobs --workers 4 \\
        gradfold worker --job chat python train.py

Run it on the head node. Ray restarts the worker of a lost node elsewhere. At SIGTERM or Ctrl-C, the
workers save and leave, and the same command resumes. "Ray" in docs/deploy.md is the guide.
"""

import argparse
import contextlib
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import ray

LEFT = 128 + signal.SIGTERM  # the exit status of a worker that has left
ANSWER_SECONDS = 20  # an actor that is silent for this time is taken to have no node


class Worker:
    """An actor, because Ray restarts an actor of a lost node much sooner than a task."""

    def __init__(self, command: list[str]) -> None:
        self.command = ["setpriv", "--pdeathsig=TERM", *command]  # ends with the actor
        self.process = subprocess.Popen(self.command)
        self.is_leaving = False

    def poll(self, should_leave: bool) -> int | None:
        """Returns the exit status of the command, or None if it still runs after a second."""
        if should_leave and not self.is_leaving:
            self.is_leaving = True
            self.process.terminate()
        with contextlib.suppress(subprocess.TimeoutExpired):
            if self.process.wait(1) in (LEFT, -signal.SIGTERM) and not self.is_leaving:
                self.process = subprocess.Popen(self.command)  # a preemption is no failure
        return self.process.returncode


@contextlib.contextmanager
def running_server() -> Iterator[dict[str, str]]:
    """Yields the variables with which workers reach the server."""
    # The directory stays, because it has the only copy if the checkpoint folder has failed.
    directory = tempfile.mkdtemp(prefix="gradfold-")
    print(f"the server keeps its state in {directory}/state", flush=True)
    ports, identity = Path(directory, "ports"), f"--identity={directory}/identity"
    command = ["setpriv", "--pdeathsig=TERM", "gradfoldd", identity, "--log-level=warn"]
    command += ["--listen=0.0.0.0:0", "--admin=off", f"--port-file={ports}"]
    command += [f"--state-dir={directory}/state"]
    # A signal to this script's group must not reach the server: workers need it to leave.
    with subprocess.Popen(command, start_new_session=True) as server:
        try:
            while not ports.exists():
                if server.poll() is not None:
                    sys.exit("cannot start gradfoldd")
                time.sleep(0.1)
            addresses = dict(line.split(" ", 1) for line in ports.read_text().splitlines())
            port = addresses["listen"].rpartition(":")[2]
            # The server asks every TCP client for a token. gradfoldctl reads it from the identity.
            print(
                f"to see the progress: GRADFOLDD_IDENTITY={directory}/identity "
                f"gradfoldctl status --server 127.0.0.1:{port}",
                flush=True,
            )
            new_token = ["gradfoldctl", "token", "new", identity, "--quiet", "--job=*"]
            yield {
                "GRADFOLD_SERVER": f"{ray.util.get_node_ip_address()}:{port}",
                "GRADFOLD_TOKEN": subprocess.check_output(new_token, text=True).strip(),
            }
        finally:
            server.terminate()


def wait_for(workers: list[Any]) -> int:
    """Returns the exit status of this script, which is 0 if any worker has finished the job."""
    stop = threading.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: stop.set())
    has_finished = False
    calls = {worker.poll.remote(False): worker for worker in workers}
    while calls:
        answered, _ = ray.wait(list(calls), timeout=ANSWER_SECONDS)
        if not answered and (has_finished or stop.is_set()):
            break
        for call in answered:
            worker, status = calls.pop(call), ray.get(call)
            if status is None:
                calls[worker.poll.remote(stop.is_set())] = worker
            else:
                print(f"a worker has ended with status {status}", flush=True)
                has_finished |= status == 0
    if has_finished:
        return 0
    return LEFT if stop.is_set() else 1


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0], allow_abbrev=False)
    parser.add_argument("--checkpoint-dir", required=True, help="a URL, or a shared directory")
    parser.add_argument("--workers", type=int, default=2, help="the largest number of workers")
    parser.add_argument("--cpus", type=int, default=1, help="CPUs for each worker")
    parser.add_argument("--gpus", type=int, default=0, help="GPUs for each worker")
    parser.add_argument("command", nargs=argparse.REMAINDER)
    args = parser.parse_args()
    if not args.command:
        parser.error("the command of the workers is missing")

    ray.init(address="auto", runtime_env={"working_dir": "."})
    variables = {name: value for name, value in os.environ.items() if name.startswith("GRADFOLD_")}
    folder = args.checkpoint_dir
    variables["GRADFOLD_CHECKPOINT_DIR"] = folder if "://" in folder else os.path.abspath(folder)
    with contextlib.ExitStack() as cleanup:
        if not variables.get("GRADFOLD_SERVER"):
            variables |= cleanup.enter_context(running_server())
        actor = ray.remote(Worker).options(
            num_cpus=args.cpus,
            num_gpus=args.gpus,
            max_restarts=-1,
            max_task_retries=-1,
            runtime_env={"env_vars": variables},
        )
        return wait_for([actor.remote(args.command) for _ in range(args.workers)])


if __name__ == "__main__":
    sys.exit(main())
