"""The launcher: sets this machine up, and lets the supervisor take part in the job.

1. The command has reported mistakes that need no PyTorch, because its import takes seconds.
2. The launcher claims a checkpoint directory, and starts its server. If the checkpoint is that of
   a finished or a different command, the user must choose --resume or --fresh.
3. From then on, core/supervisor.py decides everything, and `loop` performs that.
"""

import contextlib
import dataclasses
import fcntl
import hashlib
import importlib.metadata
import importlib.util
import json
import logging
import os
import queue
import re
import secrets
import shutil
import socket
import sys
import tempfile
from pathlib import Path

import _gradfold_startup
from _gradfold_startup import patches, seeds
from gradfold import errors
from gradfold._checkpoint.storage.local_store import LAST_MARK, LocalStore
from gradfold._client.client import Client
from gradfold._launcher import run_log
from gradfold._launcher.core import events
from gradfold._launcher.core.checkpoints import Checkpoints
from gradfold._launcher.core.records import Command
from gradfold._launcher.core.restart_policy import NO_RESTART
from gradfold._launcher.core.state import Phase, Settings, State
from gradfold._launcher.errors import LaunchError
from gradfold._launcher.identity import Identity
from gradfold._launcher.loop import Loop
from gradfold._launcher.network import addresses, links
from gradfold._launcher.network.join import DEFAULT_PORT, Join, ServerKeys
from gradfold._launcher.network.machine_server import MachineServer
from gradfold._launcher.network.peers import Peers
from gradfold._launcher.network.shard_servers import ShardServers
from gradfold._launcher.options import RunOptions
from gradfold._launcher.publisher import Publisher
from gradfold._launcher.storage import checkpoint_directory
from gradfold._launcher.storage.checkpoint_directory import SECRET_FILE, MachineDirectory
from gradfold._launcher.storage.disk import Disk, create_snapshots
from gradfold._launcher.workers.worker_socket import Inbox
from gradfold._monitoring import status
from gradfold._runs.run_directory import RunDirectory
from gradfold._util import env
from gradfold._util.exit_status import ExitStatus
from gradfold.distributed import check_pytorch

logger = logging.getLogger(__name__)

# Time between two log lines about a dedicated server that does not answer.
_RECONNECT_SECONDS = 60.0
# Machines with one secret must meet even if their commands, and so their default names, differ.
_UNNAMED_JOB = "training"
SIGNALLED = "stopped by a signal"
_BACKENDS = {
    "gradfold": 'gradfold all-reduces, also if the script asks for "nccl" or "gloo"',
    "native": "the script gets the backend that it asks for, such as NCCL",
}


class Launcher:
    """The parts of a launcher that outlive an attempt. The stack closes them.

    Args:
        detached: The files of the run, if the daemon has started this launcher.
        is_restart: An earlier launcher of the daemon has begun the run, so no question is asked.
    """

    def __init__(
        self,
        options: RunOptions,
        stack: contextlib.ExitStack,
        detached: RunDirectory | None,
        is_restart: bool,
    ) -> None:
        self._options = options
        self._stack = stack
        temporary = stack.enter_context(tempfile.TemporaryDirectory(prefix="gradfold-run-"))
        self._private = Path(temporary).absolute()
        stack.callback(os.close, descriptor := os.open(temporary, os.O_RDONLY))
        with contextlib.suppress(OSError):  # systemd-tmpfiles leaves a locked directory alone
            fcntl.flock(descriptor, fcntl.LOCK_SH)
        self._default_root = self._prepare_default_root()
        self._root = (options.checkpoint_dir or self._default_root).absolute()
        if options.mirror and self._root.resolve().is_relative_to(options.mirror):
            raise LaunchError(
                f"cannot mirror '{options.mirror}': it contains gradfold's own checkpoints. Choose "
                "a different --checkpoint-dir",
                ExitStatus.USAGE,
            )
        identity = identity_of(options)
        self._name = detached.name if detached else choose_name(options, self._root, identity)
        self._detached = detached
        self._is_detached, self._is_restart = detached is not None, is_restart
        self._run_log = run_log.RunLog(
            detached or RunDirectory.of(self._name), self._is_detached, options.notify
        )
        stack.callback(self._run_log.close)
        stack.push(self._log_end)
        self._job = self._name if options.nnodes.max == 1 else options.job or _UNNAMED_JOB
        self._secret_file = self._default_root / self._name / SECRET_FILE
        self._directory = stack.enter_context(contextlib.closing(self._claim_directory()))
        self._store = LocalStore(self._directory.path, is_shared=options.checkpoint_dir is not None)
        # The machine's disk is empty now.
        if is_restart and not self._directory.record.identity.script:
            copy = checkpoint_directory.read_record(self._run_log.directory)
            self._directory.record = dataclasses.replace(copy, host=socket.gethostname())
        record = self._directory.record
        self._store.generation = checkpoint_directory.choose_generation(self._store, record)
        saved = record.identity
        has_run = self._store.generation != 0 and saved.script != "" and not options.fresh
        if has_run or is_restart:
            identity = identity.with_files(saved.files)
        has_question = has_run and not is_restart
        self._changes = identity.changes_since(saved) if has_question else []
        self._objection = self._find_objection() if has_question and not options.resume else ""
        if self._objection and options.nnodes.max == 1:
            raise LaunchError(self._objection)
        if is_restart and saved.script and not record.is_spare:
            if edits := identity.changes_since(saved):
                self._objection = (
                    f"cannot start job '{self._name}' again by itself: {'; '.join(edits)}. Undo "
                    "that and give the command again, or add --resume to continue with the change"
                )
        if is_restart and record.is_last_attempt:
            self._objection = f"the launcher has ended during the training, and {NO_RESTART}"
        self._identity = identity
        self._server: MachineServer | None = None
        self._peers: Peers | None = None

    def _log_end(self, _: object, error: BaseException | None, __: object) -> None:
        """The terminal gets these lines from the callers."""
        if isinstance(error, KeyboardInterrupt):
            self._run_log.write_last_line(str(error) or SIGNALLED)
        else:
            self._run_log.write_last_line(str(error) if error else "the job has finished")

    def run(self) -> None:
        """Raises LaunchError after a failure, and KeyboardInterrupt after a signal."""
        if self._is_restart and self._directory.record.finished_at:
            if self._detached:
                self._detached.end()  # the launcher before this one did not get that far
            return
        self._start_network()
        event_queue = queue.SimpleQueue[events.Event]()
        publisher = Publisher(
            event_queue.put, self._job, self._server, self._options.server, self._directory.path
        )
        self._stack.callback(publisher.close)
        publisher.show(status.before_the_job(self._name, "waiting", "the job starts"))
        if self._server:
            self._run_log.note_dashboard(self._server.dashboard)
            logger.info("the dashboard is at %s#%s", self._server.dashboard, self._job)
        try:
            state = self._supervise(event_queue, publisher)
        except (KeyboardInterrupt, LaunchError) as error:
            word: status.State = "failed" if isinstance(error, LaunchError) else "stopped"
            publisher.show_end(word, str(error))
            raise

        end = state.end
        if end is None or not state.is_over:
            raise LaunchError("the supervisor has ended with an exception")
        if not state.last_copy.is_lost:
            self._run_log.mark_saved()
        if end.phase is Phase.INTERRUPTED:
            raise KeyboardInterrupt(end.reason if end.is_of_job else "")
        if end.phase is Phase.FAILED:
            text = f"giving up: {end.reason}" if end.is_of_job else end.reason
            raise LaunchError(text, end.status or ExitStatus.FAILED)
        last_loop = state.workers.last_loop
        has_fewer_loops = last_loop >= 0 and self._store.loop_directory(last_loop + 1).exists()
        if has_fewer_loops and not (self._store.loop_directory(last_loop) / LAST_MARK).exists():
            logger.warning(
                "the script has had fewer checkpointed loops than in an earlier attempt. If it "
                "skips finished loops, later ones have got their checkpoints, and are wrong"
            )
        if state.record.finished_at:  # the record is on the disk, so no restart follows by itself
            loops = state.workers.loops_that_need_one_checkpoint
            for deletion in state.checkpoints.finish(state.record.generation, loops):
                Disk(self._store).delete(deletion)
        # The secret was printed to the log, so the next run gets a new one.
        self._secret_file.unlink(missing_ok=True)

    def _supervise(
        self, event_queue: "queue.SimpleQueue[events.Event]", publisher: Publisher
    ) -> State:
        """Returns the last state."""
        _import_torch()
        from gradfold._launcher.workers.elastic_agent import ElasticAgent

        options, store, post = self._options, self._store, event_queue.put
        inbox, servers = Inbox(post), ShardServers(options.listen, self._summing_server)
        lifeline = str(self._private / "lifeline")
        agent = ElasticAgent(
            post, options, self._job, inbox, servers, store, self._run_log, lifeline, self._repair
        )
        self._stack.callback(agent.close)
        if self._is_restart and agent.gpus < (gpus := self._directory.record.gpus):
            raise LaunchError(f"PyTorch finds {agent.gpus} of {gpus} GPUs. Check `nvidia-smi`")
        store.snapshots = create_snapshots(agent.workers)
        backend, reason = options.choose_backend(agent.workers, agent.gpus)
        _export(options, self._job, is_native=backend == "native")
        logger.info("backend %s (%s): %s", backend, reason, _BACKENDS[backend])

        disk = Disk(store)
        files = disk.scan()
        disk.tidy(files)
        state = State.initial(
            self._settings(),
            self._command(agent.workers, agent.gpus),
            self._identity,
            self._directory.record,
            Checkpoints(options.checkpoint_interval, files),
            self._directory.read_history(store.generation),
        )
        if not self._peers:
            state.servers = [events.Server(options.server or state.settings.own_address or "")]
        performers = self._peers, agent, inbox, disk, self._directory, publisher, self._run_log
        agent.serve(
            Loop(state, event_queue, self._job, self._connect, *performers, self._detached).run
        )
        return state

    def _repair(self) -> None:
        """Makes the launcher's temporary files again, if somebody has deleted them."""
        self._private.mkdir(0o700, exist_ok=True)
        if self._private.lstat().st_uid != os.geteuid():
            raise LaunchError(f"cannot use '{self._private}': it belongs to another user now")
        if self._server:
            self._server.repair()

    def _connect(self, address: str) -> Client:
        self._repair()
        if self._peers:
            return links.connect(address, None, self._job)
        return links.connect_to_coordinator(address, self._job, _RECONNECT_SECONDS)

    @property
    def _summing_server(self) -> MachineServer | None:
        """This machine's server, if it may sum gradients.

        Beside a dedicated server, that of a machine may only show the dashboard.
        """
        options = self._options
        is_hidden = options.nnodes.max == 1 or options.listen == "off"
        return None if options.server and is_hidden else self._server

    def _find_objection(self) -> str:
        """Returns why only the user can say whether the checkpoint is to be resumed."""
        finished = ["it has finished"] if self._directory.record.finished_at else []
        if not (reasons := finished + self._changes):
            return ""
        return (
            f"cannot start job '{self._name}', which has a checkpoint: {'; '.join(reasons)}. Add "
            "--resume to continue from the checkpoint, or --fresh to start from scratch"
        )

    def _command(self, workers: int, gpus: int) -> Command:
        options = self._options
        return Command(
            launcher=secrets.token_hex(4),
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
            has_changes=bool(self._changes),
            is_restart=self._is_restart,
            last_size=self._directory.record.size,
            recorded_steps=self._directory.record.saved_steps,
            can_notify=options.notify is not None,
            objection=self._objection,
            shared_options=options.shared() | {"PyTorch": _describe_pytorch()},
            script=self._identity.script_name,
            arguments=self._identity.arguments,
        )

    def _settings(self) -> Settings:
        options, home, directory = self._options, os.path.expanduser("~"), self._directory.path
        is_at_home = directory.is_relative_to(home)
        threads = os.environ.get(env.THREADS, "")
        return Settings(
            grace=options.grace,
            directory=f"~/{directory.relative_to(home)}" if is_at_home else str(directory),
            own_address=self._server.local_address if self._server else None,
            has_peers=self._peers is not None,
            default_name="" if options.job else default_name(options),
            changes=self._changes,
            hang_timeout=options.hang_timeout,
            is_detached=self._is_detached,
            has_mirror=options.mirror is not None,
            has_diloco=bool(options.sync_every),
            wants_advice=options.compression == "none" and not options.sync_every,
            cores=len(os.sched_getaffinity(0)),
            chosen_threads=int(threads) if threads.isdecimal() else 0,
        )

    def _prepare_default_root(self) -> Path:
        """Returns the default root of checkpoints, or a temporary one if that is not writable.

        A container may have no home directory. torchrun needs none.
        """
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
                f"cannot start job '{self._name}': {error}. Stop it first, or use a different --job"
            ) from None
        except OSError as error:
            raise LaunchError(
                f"cannot keep checkpoints in '{job}': {error.strerror}. Change --checkpoint-dir",
                ExitStatus.FILE,
            ) from None
        if self._options.checkpoint_dir:
            checkpoint_directory.remember_root(self._root)
        checkpoint_directory.report_other_jobs(job)
        return directory

    def _start_network(self) -> None:
        options, record = self._options, self._directory.record
        if options.server:
            _await_server(options.server, self._job, options.timeout)
            try:
                self._start_server(ServerKeys.random(), [])
            except LaunchError as error:  # the dedicated server can sum everything
                logger.warning("%s", error)
            return

        for name in env.CREDENTIALS:  # the credentials are meant for a dedicated server
            os.environ.pop(name, None)
        if options.nnodes.max == 1:
            server = self._start_server(ServerKeys.random(), [])
            os.environ[env.TOKEN] = server.token
            return

        join = options.join or Join.of_first_machine(
            self._secret_file, self._run_log.saved_secret()
        )
        self._run_log.keep_secret(join.secret)
        ports = [
            *(addresses.split(server)[1] for server in join.servers),
            record.port,
            DEFAULT_PORT,
        ]
        server = self._start_server(ServerKeys.from_secret(join.secret), ports)
        os.environ[env.TOKEN] = server.token
        record.port = server.port
        self._directory.save(record)
        self._peers = Peers(join, record.peers, server, self._job, options)
        self._stack.callback(self._peers.close)
        self._peers.explain_how_to_join(is_first_attempt=True)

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


def identity_of(options: RunOptions) -> Identity:
    return Identity.of(options.command, not (options.module or options.no_python))


def choose_name(options: RunOptions, root: Path, identity: Identity) -> str:
    if options.job:
        return options.job
    resumed = identity if options.resume else None
    name = checkpoint_directory.find_run(root, default_name(options), resumed)
    if name and options.resume:
        logger.info("--resume takes job '%s', the last run of this script here", name)
    return name or default_name(options)


def check_script(options: RunOptions) -> None:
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


def _await_server(address: str, job: str, seconds: float) -> None:
    """Waits for a dedicated server. Only this first wait has a limit."""
    try:
        try:
            links.connect_to_coordinator(address, job, min(seconds, 2)).close()
        except errors.Unreachable as error:
            logger.info("waiting %g s for the server at %s: %s", seconds, address, error)
            links.connect_to_coordinator(address, job, seconds).close()
    except errors.Unreachable as error:
        raise LaunchError(str(error), ExitStatus.UNREACHABLE) from None


def _export(options: RunOptions, job: str, is_native: bool) -> None:
    """Sets the environment variables that workers inherit."""
    fewest, most = options.nnodes
    values = {
        env.JOB: job,
        env.BACKEND: options.backend,
        env.MACHINE_RANGE: f"{fewest}:{most}" if fewest < most else "",
        env.IS_NATIVE: "1" if is_native else "",
        env.COMPRESSION: options.compression,
        env.SYNC_EVERY: options.sync_every,
        env.OUTER_MOMENTUM: options.outer_momentum,
        env.INTEGRATIONS: "off" if options.no_integrations else "on",
    }
    os.environ.update({name: str(value) for name, value in values.items() if value is not None})
    site = os.path.join(os.path.dirname(_gradfold_startup.__file__), "site")
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [site, os.environ.get("PYTHONPATH")]))


def _describe_pytorch() -> str:
    """Ranks with gradfold's process groups would wait in vain for ranks with PyTorch's own."""
    if patches.BACKEND.unsupported_reason():
        return "a PyTorch that gradfold's backend cannot use (see `gradfold check`)"
    return "a PyTorch that gradfold's backend can use"


def _hash(*words: str) -> str:
    return hashlib.sha256(json.dumps(words).encode()).hexdigest()[:8]


def default_name(options: RunOptions) -> str:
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
