"""Finds out how the hosts reach each other's servers: directly, or through tunnels of ssh.

One host that all others reach is enough, because its server can coordinate and sum. If no host has
an open port, the hosts forward their ports to each other, as _runs/tunnels.py tells.
"""

import contextlib
import logging
import secrets
import subprocess
import tempfile
from pathlib import Path

from gradfold._hosts.record import Record
from gradfold._hosts.setup import RemoteClient, Setup
from gradfold._hosts.ssh import HostError, on_all
from gradfold._runs.tunnels import LOOPBACK, Peer

logger = logging.getLogger("gradfold.hosts")

Agents = dict[str, RemoteClient]

# Ports for tunnels, below those that Linux assigns automatically.
_TUNNEL_PORTS = range(20_000, 30_000)
_PORT_TRIES = 5


def connect_hosts(run: Record, agents: Agents, port: int) -> list[str]:
    """Sets the ports and the tunnels of the run. Returns the addresses of its servers.

    Args:
        port: Of --listen, or 0.

    Raises:
        HostError: No host is reached by all others, not even over ssh.
    """
    greetings = {name: secrets.token_hex(8) for name in run.hosts}
    reached = _probe_ports(run, agents, port, greetings)
    hubs = [name for name in run.hosts if None not in reached[name]]
    if not hubs:
        try:
            return _make_tunnels(run, agents, greetings)
        except BaseException:
            for agent in agents.values():
                with contextlib.suppress(HostError):
                    agent.call("remove_tunnels")
            raise
    if len(hubs) < len(run.hosts):
        logger.info(
            "only the port of %s is open to all hosts, so all gradients go there. The run cannot "
            "continue while %s down",
            ", ".join(hubs),
            "that host is" if len(hubs) == 1 else "those hosts are",
        )
    addresses = {
        (address, run.ports[name]) for name in hubs for address in reached[name] if address
    }
    return sorted(
        f"[{host}]:{port}" if ":" in host else f"{host}:{port}" for host, port in addresses
    )


def _probe_ports(
    run: Record, agents: Agents, port: int, greetings: dict[str, str]
) -> dict[str, list[str | None]]:
    """Returns for each host the address at which each other one has reached it, or None."""
    offers = on_all(run.hosts, lambda n: agents[n].call("listen", port=port, greeting=greetings[n]))
    run.ports = {name: offer["port"] for name, offer in offers.items()}
    targets = {
        name: [[*dict.fromkeys([agents[name].host.address, *offer["addresses"]])], offer["port"]]
        for name, offer in offers.items()
    }

    def probe(name: str) -> dict[str, str | None]:
        others = [other for other in run.hosts if other != name]
        rows = [[*targets[other], greetings[other]] for other in others]
        return dict(zip(others, agents[name].call("probe", targets=rows)))

    answers = on_all(run.hosts, probe)
    on_all(run.hosts, lambda name: agents[name].call("stop_listening"))  # before launchers call
    return {n: [answers[other][n] for other in run.hosts if other != n] for n in run.hosts}


def _make_tunnels(run: Record, agents: Agents, greetings: dict[str, str]) -> list[str]:
    closed = ", ".join(map(str, sorted(set(run.ports.values()))))
    if "--backend native" in " ".join(run.options).replace("=", " "):
        raise HostError(
            f"cannot use --backend native: the hosts do not reach each other's port {closed}, and "
            "only gradfold's backend works through tunnels. Remove that option"
        )
    run.ports = dict(zip(run.hosts, _free_ports(run, agents)))
    run.tunnels = {**_new_key(), "ports": list(run.ports.values())}
    candidates = on_all(run.hosts, lambda name: _describe_sshd(run, agents[name]))

    def offer(name: str) -> None:
        peers = {other: candidates[other][0] for other in run.hosts if other != name}
        agents[name].call("install_tunnels", plan=run.tunnels | {"peers": peers})
        agents[name].call("listen", port=run.ports[name], greeting=greetings[name])

    def probe(name: str) -> dict[str, Peer | str]:
        targets = {n: [candidates[n], greetings[n]] for n in run.hosts if n != name}
        return dict(agents[name].call("probe_tunnels", targets=targets))

    on_all(run.hosts, offer)
    answers = on_all(run.hosts, probe)
    on_all(run.hosts, lambda name: agents[name].call("stop_listening"))
    run.peers = {
        name: {other: peer for other, peer in answer.items() if isinstance(peer, dict)}
        for name, answer in answers.items()
    }
    hubs = [n for n in run.hosts if all(n in run.peers[other] for other in run.hosts if other != n)]
    if not hubs:
        for name, answer in answers.items():
            for other in answer.keys() - run.peers[name].keys():
                logger.error("%s: cannot open a tunnel to %s: %s", name, other, answer[other])
        raise HostError(
            f"cannot connect the hosts: none is reached by all others, neither at TCP port "
            f"{closed} nor over ssh. Open that port on one host, or name an open one with "
            "--listen :PORT"
        )
    logger.info(
        "the hosts do not reach each other's port %s, so the gradients go through tunnels of ssh. "
        "A key for these is in their authorized_keys until the job ends%s",
        closed,
        "" if len(hubs) == len(run.hosts) else f". All hosts reach only {', '.join(hubs)}",
    )
    return [f"{LOOPBACK}:{run.ports[name]}" for name in hubs]


def _free_ports(run: Record, agents: Agents) -> list[int]:
    """Returns a port for each host. All of them are free on all hosts."""
    for _ in range(_PORT_TRIES):
        ports = secrets.SystemRandom().sample(_TUNNEL_PORTS, len(run.hosts))
        if all(agent.call("are_free", ports=ports) for agent in agents.values()):
            return ports
    raise HostError("cannot find free ports for the tunnels between the hosts")


def _new_key() -> dict[str, str]:
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "key")
        command = ["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", "", "-f", str(path)]
        if subprocess.run(command, stdin=subprocess.DEVNULL).returncode:
            raise HostError("cannot make a key for the tunnels: ssh-keygen has failed")
        public = path.with_suffix(".pub").read_text().strip()
        return {"private_key": path.read_text(), "public_key": public}


def _describe_sshd(run: Record, agent: RemoteClient) -> list[Peer]:
    """Returns how another host might log in: as this machine does, or at an inner address."""
    host, sshd = agent.host, agent.call("describe_sshd")
    places = [
        (host.address, host.port),
        *((address, sshd["port"]) for address in sshd["addresses"]),
    ]
    common = {"user": sshd["user"], "host_keys": sshd["host_keys"], "port": run.ports[host.name]}
    return [
        common | {"address": address, "ssh_port": port, "is_outer": index == 0}
        for index, (address, port) in enumerate(dict.fromkeys(places))
    ]


def tell_others_of(run: Record, agent: RemoteClient) -> None:
    """Passes a host's new key or address on. A rented container gets these at each restart.

    The user's ssh has accepted the host, so the other hosts can trust what it says.
    """
    name = agent.host.name
    candidates = _describe_sshd(run, agent)
    if not candidates[0]["host_keys"]:
        return
    for other, peers in run.peers.items():
        if name not in peers or peers[name] in candidates:
            continue
        is_outer = peers[name]["is_outer"] or len(candidates) == 1
        peers[name] = candidates[0 if is_outer else 1]
        logger.info("%s: has a new key or address, which %s gets for its tunnel", name, other)
        with contextlib.suppress(HostError):  # a host that is away gets it when it returns
            with contextlib.closing(Setup(run, other).connect()) as other_agent:
                other_agent.call("update_tunnels", peers=peers)
    agent.call("update_tunnels", peers=run.peers[name])
