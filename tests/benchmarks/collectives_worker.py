"""One worker of tests/benchmarks/collectives. Rank 0 prints the cost of each row."""

import argparse
import contextlib
import functools
import json
import time
from collections.abc import Iterator
from pathlib import Path
from pydoc_data.topics import topics

import torch
import torch.distributed as dist
from collectives_rows import ELEMENTS, ROWS, Cost
from torch.nn.parallel import DistributedDataParallel
from training_step import sent_bytes


class Calls:
    """Has a method for each row.

    Attributes:
        busy_seconds: The CPU time of the loop in busy(), which is no cost of the collective.
    """

    def __init__(self, options: argparse.Namespace) -> None:
        self._options = options
        torch.manual_seed(dist.get_rank())
        self.busy_seconds = 0.0
        self._source = torch.randn(ELEMENTS - ELEMENTS % dist.get_world_size()) * 1e-3
        self._whole = self._source.clone()
        self._shard = self._source.chunk(dist.get_world_size())[0].clone()
        self._halves = self._source.bfloat16()
        self._scalar = torch.zeros(1)
        self._batch = torch.randn(8, 1000)

    def small(self) -> None:
        dist.all_reduce(self._scalar)

    def large(self) -> None:
        dist.all_reduce(self._whole.copy_(self._source))

    def busy(self) -> None:
        """The main thread of rank 0 holds the GIL, like a thread that feeds a GPU."""
        work = dist.all_reduce(self._whole.copy_(self._source), async_op=True)
        began = time.thread_time()
        while dist.get_rank() == 0 and not work.is_completed():
            sum(range(1000))
        self.busy_seconds += time.thread_time() - began
        work.wait()

    def bfloat16(self) -> None:
        dist.all_reduce(self._halves.copy_(self._source))

    def all_gather(self) -> None:
        dist.all_gather_into_tensor(self._whole, self._shard)

    def reduce_scatter(self) -> None:
        dist.reduce_scatter_tensor(self._shard, self._source)

    def backward(self, autocast: bool = False) -> None:
        self._layers.zero_grad()
        with torch.autocast("cpu", torch.bfloat16, autocast):
            loss = self._layers(self._batch).square().mean()
        loss.backward()

    def autocast(self) -> None:
        self.backward(autocast=True)

    def model(self) -> None:
        text = next(self._texts)
        self._model.zero_grad()
        with torch.autocast("cpu", torch.bfloat16):
            loss = self._model(text, labels=text).loss
        loss.backward()

    @functools.cached_property
    def _model(self) -> DistributedDataParallel:
        """The first layers of the pretrained model. All ranks read the same weights."""
        import transformers

        model = transformers.AutoModelForCausalLM.from_pretrained(
            self._options.model, dtype=torch.float32
        )
        del model.model.layers[self._options.layers :]
        return DistributedDataParallel(model, init_sync=False)

    @functools.cached_property
    def _texts(self) -> Iterator[torch.Tensor]:
        """Pieces of Python's manual. Each rank has other ones."""
        import transformers

        tokenizer = transformers.AutoTokenizer.from_pretrained(self._options.model)
        tokens = tokenizer(" ".join(topics.values())[:30_000], return_tensors="pt").input_ids
        return iter(tokens.split(48, 1)[dist.get_rank() :: dist.get_world_size()])

    @functools.cached_property
    def _layers(self) -> DistributedDataParallel:
        layers = (torch.nn.Linear(1000, 1000) for _ in range(12))
        return DistributedDataParallel(torch.nn.Sequential(*layers))


def descendants(pid: int) -> list[int]:
    children: list[int] = []
    for path in Path(f"/proc/{pid}/task").glob("*/children"):
        with contextlib.suppress(OSError):  # the thread has ended
            children += map(int, path.read_text("ascii").split())
    return children + [other for child in children for other in descendants(child)]


def cpu_seconds(processes: list[int]) -> float:
    """Reads the clocks of clock_getcpuclockid(3), because /proc counts in steps of 10 ms."""
    seconds = 0.0
    for pid in processes:
        with contextlib.suppress(OSError):  # the process has ended
            seconds += time.clock_gettime(~pid << 3 | 2)
    return seconds


def measure(calls: Calls, name: str, benchmark_pid: int) -> Cost:
    row, call = ROWS[name], getattr(calls, name)
    for _ in range(row.warm_up_calls):
        call()
    processes = descendants(benchmark_pid)
    dist.barrier()
    calls.busy_seconds = 0.0
    sent_before, cpu_before, began = sent_bytes(), cpu_seconds(processes), time.perf_counter()
    for _ in range(row.calls):
        call()
    seconds = time.perf_counter() - began
    dist.barrier()  # a server may still be sending to other machines
    cpu = cpu_seconds(processes) - cpu_before - calls.busy_seconds
    sent = torch.tensor([sent_bytes() - sent_before])
    dist.all_reduce(sent, dist.ReduceOp.MAX)
    return Cost(seconds / row.calls, cpu / row.calls, sent.item() / row.calls)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("rows", nargs="+", choices=ROWS)
    parser.add_argument("--backend", required=True, choices=("gloo", "gradfold"))
    parser.add_argument("--pid", type=int, required=True, help="its descendants' CPU time counts")
    parser.add_argument("--model", help="the directory of the pretrained model")
    parser.add_argument("--layers", type=int, help="of the pretrained model")
    options = parser.parse_args()
    dist.init_process_group(options.backend)
    calls = Calls(options)
    costs = {name: measure(calls, name, options.pid) for name in options.rows}
    if dist.get_rank() == 0:
        print("result", json.dumps(costs), flush=True)
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
