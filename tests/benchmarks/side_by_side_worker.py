"""One worker of tests/benchmarks/side_by_side. It answers each line of a socket with a line.

fill WIRE DTYPE ELEMENTS TENSORS   makes the tensors
reduce                             all-reduces them
hash                               answers with the hash of the results
"""

import functools
import socket
import sys

import torch
import torch.distributed as dist
import xxhash

_RANDOM_ELEMENTS = 1_000_003  # which repeat: more would take long to make


@functools.lru_cache(1)
def tensors_of(dtype: str, elements: int, tensors: int) -> tuple[torch.Tensor, torch.Tensor]:
    """Returns gradients, and memory for their sums. Both have a row for each tensor."""
    values = (torch.randn(_RANDOM_ELEMENTS) * 1e-3).to(getattr(torch, dtype))
    repeated = values.repeat(elements * tensors // len(values) + 1)
    gradients = repeated[: elements * tensors].view(tensors, elements)
    return gradients, torch.empty_like(gradients)


def all_reduce(rows: torch.Tensor, wire: str) -> None:
    backend = dist.group.WORLD._get_backend(torch.device("cpu"))
    if wire == "exact" or not hasattr(backend, "average"):
        works = [dist.all_reduce(row, async_op=True) for row in rows]
    else:  # what gradfold's hook for DDP calls
        from gradfold.distributed._compression import Bucket

        name = f"{wire}.{rows.element_size()}.{rows.shape[1]}"
        works = [backend.average(row, Bucket(f"{name}.{i}", 0, wire)) for i, row in enumerate(rows)]
    for work in works:
        work.wait()


def main() -> None:
    _, backend, control_path = sys.argv
    dist.init_process_group(backend)
    torch.manual_seed(dist.get_rank())
    wire, rows = "exact", torch.empty(0)
    with socket.socket(socket.AF_UNIX) as control:
        control.connect(control_path)
        for line in control.makefile():
            order, *words = line.split()
            answer = "done"
            if order == "fill":
                gradients, rows = tensors_of(words[1], int(words[2]), int(words[3]))
                rows.copy_(gradients)
                wire = words[0]
            elif order == "reduce":
                all_reduce(rows, wire)
            else:
                answer = xxhash.xxh3_64_hexdigest(rows.view(torch.uint8).numpy())
            control.sendall(f"{answer}\n".encode())


if __name__ == "__main__":
    main()
