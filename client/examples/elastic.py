"""A training for any number of processes, which may come and go. All print the same weights.

The server is that of GRADFOLD_SERVER. The job name comes from GRADFOLD_JOB, or from the launcher.
"""

import torch

import gradfold.torch


def train():
    torch.set_num_threads(1)  # the same number in all processes
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(10, 32), torch.nn.Tanh(), torch.nn.Linear(32, 1))
    opt = torch.optim.Adam(model.parameters(), lr=0.01)
    opt = gradfold.torch.ElasticOptimizer(opt, model, micro_batches=4)
    for step in opt.steps(50):
        for j in opt.mine():
            x = torch.randn(64, 10, generator=torch.Generator().manual_seed(4 * step + j))
            (model(x) - x.sum(dim=1, keepdim=True).sin()).square().mean().backward()
        opt.step()
    print(f"weights {model[0].weight.double().sum().item()!r}", flush=True)


if __name__ == "__main__":
    train()
