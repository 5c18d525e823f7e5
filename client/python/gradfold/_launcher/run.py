"""`gradfold run`: sets this machine up, and takes part in attempts until the job ends.

1. Mistakes that need no PyTorch are reported first, because its import takes seconds.
2. The launcher claims a checkpoint directory, and starts its server. If the checkpoint is that of
   a finished or a different command, the user must choose --resume or --fresh.
3. It meets the others at the coordinator, and `agent` runs the workers. If the coordinator is lost,
   the launcher repeats this step with the next one.
4. However the command ends, the last snapshot goes to a file.
"""

import contextlib
import dataclasses
import hashlib
import importlib.metadata
import importlib.util
import json
import logging
import os
import re
import shutil
import socket
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

import _gradfold_startup
from _gradfold_startup import seeds
from gradfold._checkpoint.local_store import LocalStore
from gradfold._client import env
from gradfold._launcher import addresses, checkpoint_directory
from gradfold._launcher.checkpoint_directory import SECRET_FILE, MachineDirectory
from gradfold._launcher.coordinator import Coordinator, FixedCoordinator, PeerCoordinator
from gradfold._launcher.errors import CoordinatorLost, ExitStatus, LaunchError
from gradfold._launcher.identity import Identity
from gradfold._launcher.join import DEFAULT_PORT, Join, ServerKeys
from gradfold._launcher.machine_server import MachineServer
from gradfold._launcher.membership import Machine
from gradfold._launcher.monitor import Monitor
from gradfold._launcher.options import RunOptions, parse_run_options
from gradfold._launcher.rendezvous import Rendezvous
from gradfold._launcher.shard_servers import ShardServers
from gradfold._launcher.snapshots import Snapshots
from gradfold._launcher.worker_reports import WorkerReports
from gradfold.distributed import check_pytorch

logger = logging.getLogger(__name__)

# Machines with one secret must meet even if their commands, and so their default names, differ.
_UNNAMED_JOB = "training"
_BACKENDS = {
    "gradfold": 'gradfold all-reduces, also if the script asks for "nccl" or "gloo"',
    "native": "the script gets the backend that it asks for, such as NCCL",
}


def main(argv: Sequence[str]) -> int:
    options = parse_run_options(argv)
    if os.environ.pop(env.JOIN, None) and not options.join:  # workers get only a token
        logger.warning("ignoring %s, which is for several machines without --server", env.JOIN)
    _check_script(options)
    if options.fresh and os.environ.get("SLURM_RESTART_COUNT", "0") != "0":
        logger.info("--fresh has no effect, because Slurm has requeued this job")
        options = dataclasses.replace(options, fresh=False)
    try:
        with contextlib.ExitStack() as stack:
            _Launcher(options, stack).run()
    except KeyboardInterrupt:
        command = "The command without --fresh" if options.fresh else "The same command"
        logger.info("stopped by a signal. %s resumes from a checkpoint, if there is one", command)
        raise
    return 0


class _Launcher:
    """All that outlives an attempt. The stack closes it."""

    def __init__(self, options: RunOptions, stack: contextlib.ExitStack) -> None:
        self._options = options
        self._stack = stack
        temporary = stack.enter_context(tempfile.TemporaryDirectory(prefix="gradfold-run-"))
        self._private = Path(temporary).absolute()
        self._default_root = self._prepare_default_root()
        self._root = (options.checkpoint_dir or self._default_root).absolute()
        identity = Identity.of(options.command, not (options.module or options.no_python))
        self._name = options.job or self._choose_name(identity)
        self._job = self._name if options.nnodes.max == 1 else options.job or _UNNAMED_JOB
        self._secret_file = self._default_root / self._name / SECRET_FILE
        self._directory = stack.enter_context(contextlib.closing(self._claim_directory()))
        self._store = LocalStore(self._directory.path, is_shared=options.checkpoint_dir is not None)
        self._store.generation = self._store.saved_generation()
        saved = self._directory.record.identity
        has_run = self._store.generation != 0 and saved.script != "" and not options.fresh
        if has_run:
            identity = identity.with_files(saved.files)
        self._changes = identity.changes_since(saved) if has_run else []
        self._objection = self._find_objection() if has_run and not options.resume else ""
        if self._objection and options.nnodes.max == 1:
            raise LaunchError(self._objection)
        self._reports = WorkerReports(self._private / "reports", identity, self._record_files)
        self._server: MachineServer | None = None
        self._coordinator = self._start_network()
        progress_path = self._private / "progress"
        os.environ[env.PROGRESS] = str(progress_path)
        self._monitor = Monitor(
            options, self._name, self._job, self._server, self._store, progress_path
        )

    def run(self) -> None:
        with self._monitor:
            if self._server:
                logger.info("the dashboard is at %s#%s", self._server.dashboard, self._job)
            self._train()

    def _train(self) -> None:
        _import_torch()
        from gradfold._launcher.agent import Agent

        options = self._options
        agent = Agent(options, self._job, self._reports)
        store = self._store
        machine = self._describe_machine(agent.workers, agent.gpus)
        self._stack.callback(self._reports.poll)
        backend, reason = options.choose_backend(agent.workers, agent.gpus)
        _export(options, self._job, is_native=backend == "native")
        os.environ[env.SHARES_GPUS] = "1" if agent.workers > agent.gpus else ""
        logger.info("backend %s (%s): %s", backend, reason, _BACKENDS[backend])
        snapshots = Snapshots(store, agent.workers, options.checkpoint_interval)
        with contextlib.closing(snapshots):
            while True:
                client = self._coordinator.connect()
                os.environ[env.SERVER] = client.address
                rendezvous = Rendezvous(
                    client, self._job, machine, options.grace, self._coordinator, self._reports
                )
                servers = ShardServers(rendezvous, options.listen, self._summing_server)
                try:
                    with (
                        client,
                        rendezvous.joined(self._is_own(client.address)),
                        contextlib.closing(servers),
                        self._monitor.following(rendezvous),
                    ):
                        agent.run(rendezvous, servers, snapshots, self._on_attempt)
                    break
                except CoordinatorLost as loss:
                    level = logging.WARNING if rendezvous.attempt.id else logging.DEBUG
                    logger.log(level, "%s. All workers restart from the checkpoint", loss)
                    self._monitor.on_coordinator_lost(str(loss))
                    machine = rendezvous.me
        last_loop = self._reports.last_loop()
        if last_loop >= 0 and store.loop_directory(last_loop + 1).exists():
            logger.warning(
                "the script has had fewer checkpointed loops than in an earlier attempt. If it "
                "skips finished loops, later ones have got their checkpoints, and are wrong"
            )
        self._directory.record.finished_at = time.time()
        self._directory.save_record()
        # The secret was printed to the log, so the next run gets a new one.
        self._secret_file.unlink(missing_ok=True)

    def _on_attempt(self, rendezvous: Rendezvous) -> None:
        record, attempt = self._directory.record, rendezvous.attempt
        if attempt.fresh:
            self._directory.set_aside(attempt.generation)
        identity = self._reports.identity
        if attempt.number == rendezvous.me.first_attempt:
            record.identity = identity
            record.default_name = "" if self._options.job else _default_name(self._options)
            if self._changes and self._options.resume:
                logger.info("resuming because of --resume, although %s", "; ".join(self._changes))
                self._store.delete_replay_records()
        elif changes := identity.changes_since(record.identity):
            logger.warning("%s since the command was given. The job goes on", changes[0])
        record.slot, record.finished_at = rendezvous.me.slot, None
        if isinstance(self._coordinator, PeerCoordinator):
            record.peers = self._coordinator.peers()
        self._directory.save_record()
        if self._options.nnodes.max > 1 and self._is_own(rendezvous.client.address):
            logger.info("this machine coordinates the job")
        if self._options.sync_every and len(attempt.members) == 1:
            logger.warning(
                "--sync-every has no effect on one machine, which all-reduces in every step"
            )
        _compare_gpus(rendezvous.me, rendezvous.view.members if rendezvous.view else [])
        self._monitor.on_attempt(rendezvous)

    @property
    def _summing_server(self) -> MachineServer | None:
        """Beside a dedicated server, that of a machine may only show the dashboard."""
        options = self._options
        is_hidden = options.nnodes.max == 1 or options.listen == "off"
        return None if options.server and is_hidden else self._server

    def _is_own(self, address: str) -> bool:
        return self._server is not None and address == self._server.local_address

    def _record_files(self, identity: Identity) -> None:
        """The record keeps the hashes with which the command has begun."""
        record = self._directory.record
        first = record.identity.files
        files = {name: first.get(name) or digest for name, digest in identity.files.items()}
        if files != first:
            record.identity = dataclasses.replace(record.identity, files=files)
            self._directory.save_record()

    def _choose_name(self, identity: Identity) -> str:
        options = self._options
        resumed = identity if options.resume else None
        name = checkpoint_directory.find_run(self._root, _default_name(options), resumed)
        if name and options.resume:
            logger.info("--resume takes job '%s', the last run of this script here", name)
        return name or _default_name(options)

    def _find_objection(self) -> str:
        """Returns why only the user can say whether the checkpoint is to be resumed."""
        finished = ["it has finished"] if self._directory.record.finished_at else []
        if not (reasons := finished + self._changes):
            return ""
        return (
            f"cannot start job '{self._name}', which has a checkpoint: {'; '.join(reasons)}. Add "
            "--resume to continue from the checkpoint, or --fresh to start from scratch"
        )

    def _describe_machine(self, workers: int, gpus: int) -> Machine:
        options, store, identity = self._options, self._store, self._reports.identity
        return Machine(
            host=socket.gethostname(),
            workers=workers,
            gpus=gpus,
            min_nodes=options.nnodes.min,
            max_nodes=options.nnodes.max,
            job_name=self._name,
            node_rank=options.node_rank,
            max_restarts=options.max_restarts,
            fresh=options.fresh,
            resume=options.resume,
            objection=self._objection,
            shared_options=options.shared(),
            script=identity.script_name,
            arguments=identity.arguments,
            files=identity.files,
            slot=self._directory.record.slot,
            generation=store.generation,
            saved_steps=store.saved_steps(),
        )

    def _prepare_default_root(self) -> Path:
        """A container may have no home directory. torchrun needs none."""
        root = checkpoint_directory.default_root()
        with contextlib.suppress(OSError):
            root.mkdir(0o700, parents=True, exist_ok=True)
        if os.access(root, os.W_OK):
            return root
        if self._options.checkpoint_dir is None:
            logger.warning(
                "cannot write to '%s', so checkpoints end with this command. Use --checkpoint-dir",
                root,
            )
        return self._private / "checkpoints"

    def _claim_directory(self) -> MachineDirectory:
        job = self._root / self._name
        try:
            directory = checkpoint_directory.claim(job, self._options.nnodes.max == 1)
        except BlockingIOError as error:
            raise LaunchError(
                f"cannot start job '{self._name}': {error}. Stop it first, or use another --job"
            ) from None
        except OSError as error:
            raise LaunchError(
                f"cannot keep checkpoints in '{job}': {error.strerror}. Change --checkpoint-dir",
                ExitStatus.FILE,
            ) from None
        checkpoint_directory.delete_expired()
        return directory

    def _start_network(self) -> Coordinator:
        options, record = self._options, self._directory.record
        if options.server:
            coordinator = FixedCoordinator(options.server, self._job, options.timeout)
            try:
                self._start_server(ServerKeys.random(), [])
            except LaunchError as error:  # the dedicated server can sum everything
                logger.warning("%s", error)
            return coordinator

        for name in env.CREDENTIALS:  # these are meant for a dedicated server
            os.environ.pop(name, None)
        if options.nnodes.max == 1:
            server = self._start_server(ServerKeys.random(), [])
            os.environ[env.TOKEN] = server.token
            return FixedCoordinator(server.local_address, self._job, options.timeout)

        join = options.join or Join.of_first_machine(self._secret_file)
        ports = [
            *(addresses.split(server)[1] for server in join.servers),
            record.port,
            DEFAULT_PORT,
        ]
        server = self._start_server(ServerKeys.from_secret(join.secret), ports)
        os.environ[env.TOKEN] = server.token
        record.port = server.port
        self._directory.save_record()
        peers = PeerCoordinator(join, record.peers, server, self._job, options)
        self._stack.callback(peers.close)
        peers.explain_how_to_join(is_first_attempt=True)
        return peers

    def _start_server(self, keys: ServerKeys, preferred_ports: list[int]) -> MachineServer:
        host, port = addresses.split(self._options.listen)
        ports = [port] if port else [*dict.fromkeys(filter(None, preferred_ports)), 0, 0]
        if self._options.nnodes.max == 1 or self._options.listen == "off":
            host, ports = addresses.LOOPBACK, [0, 0]
        try:
            self._server = MachineServer(
                self._private, keys, self._job, host, ports, self._options.dashboard
            )
        except OSError as error:
            raise LaunchError(f"cannot start the server of this machine: {error}") from None
        self._stack.callback(self._server.close)
        return self._server


def _check_script(options: RunOptions) -> None:
    script = options.command[0]
    if options.no_python and not shutil.which(script):
        raise LaunchError(f"cannot run '{script}': no such executable", ExitStatus.FILE)
    if not (options.no_python or options.module or os.path.exists(script)):
        raise LaunchError(
            f"cannot run '{script}': no such file or command. For a module, use -m", ExitStatus.FILE
        )
    if importlib.util.find_spec("torch") is None:
        raise LaunchError(
            f"cannot find PyTorch in '{sys.executable}': activate the environment of your "
            "script, or run `pip install torch`"
        )


def _compare_gpus(me: Machine, members: list[Machine]) -> None:
    """Tells the workers where GPUs have been found, and names the machines that have none."""
    from gradfold._torch_utils import gpus

    with_gpus = [machine.host for machine in members if machine.gpus]
    without = [machine.host for machine in members if not machine.gpus]
    elsewhere = gpus.ON_OTHER_MACHINES if with_gpus else ""
    os.environ[env.GPUS] = gpus.ON_THIS_MACHINE if me.gpus else elsewhere
    if with_gpus and without:
        logger.warning(
            "PyTorch finds no GPU on %s, unlike on %s. All machines wait for the one that trains "
            "on its CPU. Check `nvidia-smi` there",
            ", ".join(without),
            with_gpus[0],
        )


def _export(options: RunOptions, job: str, is_native: bool) -> None:
    """Sets the environment variables that workers inherit."""
    values = {
        env.JOB: job,
        env.IS_NATIVE: "1" if is_native else "",
        env.COMPRESSION: options.compression,
        env.SYNC_EVERY: options.sync_every,
        env.OUTER_MOMENTUM: options.outer_momentum,
        env.INTEGRATIONS: "off" if options.no_integrations else "on",
    }
    os.environ.update({name: str(value) for name, value in values.items() if value is not None})
    site = os.path.join(os.path.dirname(_gradfold_startup.__file__), "site")
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [site, os.environ.get("PYTHONPATH")]))


def _hash(*words: str) -> str:
    return hashlib.sha256(json.dumps(words).encode()).hexdigest()[:8]


def _default_name(options: RunOptions) -> str:
    """Returns a name that the same command gets again.

    With --checkpoint-dir, the command may come back anywhere. Otherwise the working directory
    counts, and for a single machine its name, because hosts may share a home directory.
    """
    words = list(options.command)
    if options.checkpoint_dir is None:
        words.append(os.getcwd())
        if options.nnodes.max == 1:
            words.append(socket.gethostname())
    stem = re.sub(r"[^A-Za-z0-9_]", "-", os.path.basename(words[0]).removesuffix(".py"))
    return f"{stem[:40].strip('-') or 'run'}-{_hash(*words)}"


def _import_torch() -> None:
    os.environ.pop(env.ATTEMPT_ID, None)  # this process is no worker
    seeds.pass_to_child()
    try:
        check_pytorch()
    except RuntimeError as error:
        raise LaunchError(str(error)) from None
    if "gradfold" not in importlib.metadata.entry_points(group="torch.backends").names:
        raise LaunchError(
            f"cannot find the entry points of gradfold in '{sys.executable}': install the package "
            "with pip, and do not copy its directory"
        )
    os.environ.pop("TORCH_DEVICE_BACKEND_AUTOLOAD", None)  # workers need these entry points
