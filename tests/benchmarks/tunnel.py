#!/usr/bin/env python3
"""How long is a step of `gradfold run --hosts` through tunnels of ssh, and without? Needs root.

Two hosts are network namespaces with a real sshd, which `tests/run ci` unpacks. A firewall closes
their port 7433 in every second run. The script trains one layer with DDP, in float32.
"""

import argparse
import re
import statistics
import sys
from pathlib import Path

TESTS = Path(__file__).parents[1]
sys.path[:0] = [str(TESTS), str(TESTS / "support"), str(TESTS.parent / "client/python")]

import conftest  # noqa: E402
from ssh_hosts import Hosts  # noqa: E402

PROGRAM = """
import statistics, time, torch
torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1800, 1800))
optimizer = torch.optim.SGD(model.parameters(), 0.01)
seconds = []
for _ in range(10):
    start_time = time.monotonic()
    optimizer.zero_grad()
    model(torch.randn(8, 1800)).square().mean().backward()
    optimizer.step()
    seconds.append(time.monotonic() - start_time)
if torch.distributed.get_rank() == 0:
    print("seconds a step:", statistics.median(seconds[2:]))
"""


def measure(hosts: Hosts, has_tunnels: bool) -> float:
    """Returns the median time of a step, in seconds."""
    rule = "dport 7433 prohibit"
    hosts.laptop.shell(f"ip rule {'add' if has_tunnels else 'del'} {rule} 2>/dev/null || true")
    status, output = hosts.gradfold("run", "--hosts", "gpu0,gpu1", "--fresh", "train.py")
    if status or ("through tunnels" in output) != has_tunnels:
        sys.exit(output)
    return float(re.findall(r"seconds a step: (\S+)", output)[0])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--mbit", type=int, default=100, help="of each host's link [100]")
    parser.add_argument("--runs", type=int, default=3, help="of each variant [3]")
    args = parser.parse_args()
    conftest.pytest_configure()
    with Hosts(2) as hosts:
        (hosts.project / "train.py").write_text(PROGRAM)
        for machine in hosts.machines:
            shaper = f"tbf rate {args.mbit}mbit burst 64kb latency 50ms"
            machine.shell(f"tc qdisc add dev eth0 root {shaper}")
        pairs = [(measure(hosts, False), measure(hosts, True)) for _ in range(args.runs)]
    direct, tunnel = zip(*pairs)
    print("| | step, median | runs | of the direct one |\n|---|--:|--:|--:|")
    for name, times in (("direct", direct), ("through tunnels", tunnel)):
        median, ratio = (
            statistics.median(times),
            statistics.median(times) / statistics.median(direct),
        )
        runs = f"{1000 * min(times):,.0f} to {1000 * max(times):,.0f}"
        print(f"| {name} | {1000 * median:,.0f} ms | {runs} | {ratio:.2f} |")


if __name__ == "__main__":
    main()
