"""gradfold for PyTorch. One line makes a training loop distributed:

    opt = torch.optim.SGD(model.parameters(), lr=0.1)
    opt = gradfold.torch.DistributedOptimizer(opt, model, "host:7433", rank=rank, world_size=4,
                                              job="digits-1")

A DDP or FSDP2 program needs no optimizer of gradfold: see `gradfold run` and steps().
"""

from ._checkpoint import load_checkpoint, save_checkpoint
from ._diloco import DiLoCo
from ._elastic import ElasticOptimizer
from ._optimizer import DistributedOptimizer
from ._steps import log, steps

__all__ = [
    "DiLoCo", "DistributedOptimizer", "ElasticOptimizer", "load_checkpoint", "log",
    "save_checkpoint", "steps",
]
