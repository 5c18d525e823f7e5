"""Reads many small values of a device with one wait.

A question is a generator. It yields a list of tensors, gets their values on the host, and returns
its answer. ask() lets several questions share each wait.
"""

from typing import Any, Dict, Generator, List, TypeVar

import torch

from ._copies import has_streams, on_host

Answer = TypeVar("Answer")
Question = Generator[List[Any], List[Any], Answer]


def ask(*questions: Question[Any]) -> List[Any]:
    """Returns the answers."""
    answers: List[Any] = [None] * len(questions)
    replies: Dict[int, Any] = dict.fromkeys(range(len(questions)))
    while replies:
        wanted = {}
        for i, reply in replies.items():
            try:
                wanted[i] = questions[i].send(reply)
            except StopIteration as end:
                answers[i] = end.value
        values = iter(_on_host([value for some in wanted.values() for value in some]))
        replies = {i: [next(values) for _ in some] for i, some in wanted.items()}
    return answers


def answer(question: Question[Answer]) -> Answer:
    found: Answer = ask(question)[0]
    return found


def differs(one: torch.Tensor, other: torch.Tensor) -> Any:
    """The opposite of torch.equal(), as a value that a question can yield."""
    if has_streams(one.device) and type(one) is torch.Tensor and one.shape == other.shape:
        return (one != other).any()
    return not torch.equal(one, other)


def _on_host(values: List[Any]) -> List[Any]:
    """Replaces the tensors of devices with streams. Those of one dtype travel in one copy."""
    kinds: Dict[Any, List[int]] = {}
    for i, value in enumerate(values):
        if isinstance(value, torch.Tensor) and has_streams(value.device):
            kinds.setdefault((value.dtype, value.device), []).append(i)
    if kinds:
        hosts, copy = on_host([torch.cat([values[i].detach().reshape(-1) for i in places])
                               for places in kinds.values()])
        copy.wait()
        for host, places in zip(hosts, kinds.values()):
            for i, part in zip(places, torch.split(host, [values[i].numel() for i in places])):
                values[i] = part.view(values[i].shape)
    return values
