"""Trains a model on machines behind slow links, and draws what happens. deploy/demo starts this.

usage: run.py GRADFOLDD PICTURE

1. Each machine is a process with a link of its own to the server: 5 Mbit/s and 20 ms.
2. Four machines train with DiLoCo and 4 bits. One is killed, and later a new one joins.
3. At the same time, four others train the same model with DistributedOptimizer, which exchanges the
   gradients in every step.
4. All machines that finish must have the same weights. Then the picture is written.

Each step takes at least 40 ms. Otherwise the machines would compete for the cores of this one."""

import asyncio
import ctypes
import json
import logging
import os
import pathlib
import signal
import socket
import subprocess
import sys
import tempfile
import time

SOURCE = pathlib.Path(__file__).resolve().parents[2]
sys.path[:0] = [str(SOURCE / "client/python"), str(SOURCE / "client/examples")]

import draw  # noqa: E402
import link  # noqa: E402
import text_worker  # noqa: E402
import torch  # noqa: E402

import gradfold.torch  # noqa: E402

MEGABITS, DELAY = 5, 0.02
STEP_SECONDS = 0.04
ROUNDS, SYNC_SECONDS = 20, 0.9
PR_SET_PDEATHSIG = 1
KILLED, KILL_AT = 3, 8.0  # machine, seconds
NEW, JOIN_AT = 5, 13.0


# -- The machines ---------------------------------------------------------------------------------

def step(model, optimizers, text, trace):
    """Makes a training step. Writes down when it began to compute, when it ended, and the loss."""
    begin = time.monotonic()
    model.zero_grad()
    loss = text_worker.loss_of(model, text)
    loss.backward()
    time.sleep(max(0, begin + STEP_SECONDS - time.monotonic()))
    print(json.dumps([begin, time.monotonic(), loss.item()]), file=trace)
    for opt in optimizers:
        opt.step()


def train_far_apart(address, machine, model, optimizers, text, trace):
    with gradfold.torch.DiLoCo(optimizers, model, address, job="far-apart", rounds=ROUNDS, grace=2,
                               sync_seconds=SYNC_SECONDS, wire="int4",
                               shared_memory=False) as outer:
        while not outer.done:
            step(model, optimizers, text, trace)
    print(json.dumps(text_worker.hash_of(model)), file=trace)


def train_every_step(address, machine, model, optimizers, text, trace):
    opt = gradfold.torch.DistributedOptimizer(optimizers, model, address, rank=machine - 1,
                                              world_size=4, job="every-step", shared_memory=False)
    while True:  # until the process is killed
        step(model, [opt], text, trace)


class Machine:
    """A process that waits for start(), and its link to the server."""

    def __init__(self, train, number, text, folder):
        self.listener = socket.create_server(("127.0.0.1", 0))
        self._trace = pathlib.Path(folder, f"{train.__name__}-{number}")
        ready, self._start = os.pipe()
        self.process = os.fork()
        if self.process:
            os.close(ready)
            return
        try:
            ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)  # if the demo is killed
            signal.signal(signal.SIGINT, signal.SIG_IGN)  # after Ctrl-C, the demo ends the machines
            logging.getLogger("gradfold").setLevel(logging.ERROR)
            os.close(self._start)
            if os.read(ready, 1):  # nothing, if the demo has ended
                address = "127.0.0.1:%d" % self.listener.getsockname()[1]
                torch.set_num_threads(1)
                torch.manual_seed(number)
                model = text_worker.network()
                optimizers = text_worker.optimizers_of(model)
                with open(self._trace, "w", encoding="ascii", buffering=1) as trace:
                    train(address, number, model, optimizers, text, trace)
            os._exit(0)
        except BaseException as error:
            print(f"demo: machine {number} failed: {error}", file=sys.stderr, flush=True)
            os._exit(1)

    def start(self):
        os.write(self._start, b"!")

    def kill(self):
        if self.process:
            os.kill(self.process, signal.SIGKILL)
            os.waitpid(self.process, 0)
            self.process = 0

    async def wait(self):
        while True:
            ended, status = os.waitpid(self.process, os.WNOHANG)
            if ended:
                self.process = 0
                if status:
                    sys.exit("demo: a machine failed")
                return
            await asyncio.sleep(0.02)

    def lane(self, started):
        """Returns the steps as (begin, end, loss), and the hash of the weights or None."""
        lines = [json.loads(line) for line in self._trace.read_text().splitlines()]
        found = lines.pop() if lines and isinstance(lines[-1], str) else None
        return [(begin - started, end - started, loss) for begin, end, loss in lines], found


# -- The training ---------------------------------------------------------------------------------

async def train(machines, others, server):
    """Returns when the training began."""
    for machine in machines + others:
        await link.serve(machine.listener, server, MEGABITS, DELAY)
    started = time.monotonic()

    def say(what):
        print(f"  {time.monotonic() - started:4.1f} s  {what}", flush=True)

    for machine in machines + others:
        if machine is not machines[NEW - 1]:
            machine.start()
    say("machines 1 to 4 start")
    await asyncio.sleep(KILL_AT)
    machines[KILLED - 1].kill()
    say(f"machine {KILLED} is killed")
    await asyncio.sleep(started + JOIN_AT - time.monotonic())
    machines[NEW - 1].start()
    say(f"machine {NEW} joins")
    await asyncio.gather(*(machine.wait() for machine in machines if machine.process))
    say("the training ends")
    return started


def start_server(program, folder):
    ports = pathlib.Path(folder, "ports")
    with open(f"{folder}/log", "w", encoding="utf-8") as log:
        server = subprocess.Popen([program, "--listen", "127.0.0.1:0", "--port-file", str(ports)],
                                  stdout=log, stderr=log)
    end = time.monotonic() + 10
    while not (ports.exists() and ports.read_text()):
        if server.poll() is not None or time.monotonic() > end:
            server.kill()
            sys.exit(f"demo: cannot start '{program}':\n" + pathlib.Path(folder, "log").read_text())
        time.sleep(0.02)
    host, port = ports.read_text().split()[1].rsplit(":", 1)
    return server, (host, int(port))


def main():
    program, picture = sys.argv[1:]
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    text = text_worker.load_text()
    inner = type(text_worker.optimizers_of(text_worker.network())[0]).__name__
    machines, others = [], []
    with tempfile.TemporaryDirectory(prefix="gradfold-demo.") as folder:
        server, address = start_server(program, folder)
        try:
            for number in range(1, 6):
                machines.append(Machine(train_far_apart, number, text, folder))
            for number in range(1, 5):
                others.append(Machine(train_every_step, number, text, folder))
            started = asyncio.run(train(machines, others, address))
        finally:
            for machine in machines + others:
                machine.kill()
            server.terminate()
            server.wait()
        lanes = [machine.lane(started) for machine in machines]
        slow = [machine.lane(started)[0] for machine in others]
    hashes = {found for _, found in lanes if found}
    for number, (_, found) in enumerate(lanes, 1):
        print(f"  machine {number}: " + (f"SHA-256 of the weights {found}" if found else "killed"))
    if len(hashes) != 1:
        sys.exit("demo: the weights of the machines differ")
    pathlib.Path(picture).write_text(draw.picture(lanes, slow, inner), encoding="utf-8")
    print(f"The picture is in {picture}. Open it in a browser.")


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        sys.exit(130)
