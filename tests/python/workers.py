"""Worker processes for tests of DistributedOptimizer.

`Workers` starts this file as a program. It imports PyTorch once and forks a process for each
worker. Each worker trains a small network and writes its output to a log.
"""

import json
import os
import signal
import subprocess
import sys
import time

HERE = os.path.dirname(os.path.abspath(__file__))
sys.path[:0] = [os.path.join(HERE, "../../client/python"), os.path.join(HERE, "../integration")]

from server import SCALE, wait_until  # noqa: E402


class Worker:
    """A worker process."""

    def __init__(self, pid, files):
        self.pid, self._files = pid, files

    def log(self):
        with open(f"{self._files}.log", encoding="utf-8") as file:
            return file.read()

    def status(self):
        """The exit status: 0 after the training, 1 after an exception. None: the process runs or
        was killed."""
        if os.path.exists(f"{self._files}.status"):
            with open(f"{self._files}.status", encoding="ascii") as file:
                return int(file.read())
        return None

    def wait(self, seconds=60 * SCALE):
        wait_until(lambda: self.status() is not None, f"a worker's end:\n{self.log()}", seconds)
        return self.status()

    def wait_for(self, text, seconds=60 * SCALE):
        wait_until(lambda: text in self.log() or self.status() is not None,
                   f"{text!r}", seconds)
        assert text in self.log(), self.log()

    def kill(self, with_signal=signal.SIGKILL):
        os.kill(self.pid, with_signal)
        wait_until(lambda: not os.path.exists(f"/proc/{self.pid}"), "a killed worker's end")

    def weights(self):
        """Returns the hash of the trained weights."""
        assert self.wait() == 0, self.log()
        return self.log().split("weights ")[-1].strip()


class Workers:
    """`start()` starts a worker. The end of the `with` block kills all workers.

    program: calls main() with another function that trains"""

    def __init__(self, folder, program=__file__):
        self._folder, self._count = str(folder), 0
        self._program = subprocess.Popen([sys.executable, program], text=True,
                                         stdin=subprocess.PIPE, stdout=subprocess.PIPE)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._program.kill()  # the kernel then kills its forks, too
        self._program.wait()
        self._program.stdin.close()
        self._program.stdout.close()

    def start(self, address, job, rank, world_size, **options):
        self._count += 1
        files = os.path.join(self._folder, str(self._count))
        print(json.dumps({"files": files, "address": address, "job": job, "rank": rank,
                          "world_size": world_size, **options}), file=self._program.stdin,
              flush=True)
        return Worker(int(self._program.stdout.readline()), files)


# -- The program -----------------------------------------------------------------------------------

def wait_for_signal():
    """Keeps a worker from finishing before a slow test has killed it. Returns after SIGTERM."""
    from gradfold.torch._stop import stop_signal
    while not stop_signal.requested:
        time.sleep(0.01)


def train(address, job, rank, world_size, steps=40, delay=0.0, width=8, seed=None, lr=0.05,
          checkpoint="", every=1, wrong_step=None, hold=None, environment=None, **options):
    """Prints "joined at STEP", "step N" for each step, and "weights HASH" at the end. In
    wrong_step, the worker uses another learning rate. In the step `hold`, it waits for a signal."""
    import torch
    from processes import sha_of

    import gradfold.torch
    os.environ.update(environment or {})
    torch.set_num_threads(1)
    # all workers train with the weights of worker 0
    torch.manual_seed(rank if seed is None else seed)
    model = torch.nn.Sequential(torch.nn.Linear(6, width), torch.nn.BatchNorm1d(width),
                                torch.nn.ReLU(), torch.nn.Linear(width, 2))
    inner = torch.optim.Adam(model.parameters(), lr=lr)
    schedule = torch.optim.lr_scheduler.OneCycleLR(inner, lr, total_steps=10000)
    if checkpoint:
        if saved := gradfold.torch.load_checkpoint(checkpoint, model, inner):
            schedule.load_state_dict(saved["schedule"])
    with gradfold.torch.DistributedOptimizer(
            inner, model, address, job=job, rank=rank, world_size=world_size, stateful=[schedule],
            **options) as opt:
        print("joined at", opt.round)
        for step in range(opt.round, steps):
            data = torch.Generator().manual_seed(1000 * step + (rank or 0))
            if step == hold:
                wait_for_signal()
            opt.zero_grad()
            loss = (model(torch.randn(16, 6, generator=data)) - 1).square().mean()
            opt.log(loss=loss.item())
            loss.backward()
            time.sleep(delay)
            if step == wrong_step:
                opt.param_groups[0]["lr"] *= 2  # before step(): after the check of this step
            opt.step()
            schedule.step()
            print("step", step + 1)
            if checkpoint and opt.round % every == 0:
                gradfold.torch.save_checkpoint(checkpoint, model, opt,
                                               schedule=schedule.state_dict())
    print("weights", sha_of(model))


def main(body=train):
    import gradfold.torch  # noqa: F401  (before the forks)
    from processes import fork
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    for line in sys.stdin:
        options = json.loads(line)
        files = options.pop("files")

        with open(f"{files}.log", "w", encoding="ascii"):
            pass
        print(fork(lambda: body(**options), f"{files}.log", f"{files}.status"), flush=True)


if __name__ == "__main__":
    main()
