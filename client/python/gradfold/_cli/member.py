"""This machine among the machines of its job. include/gradfold/member.h makes the decisions.

A thread polls the library for as long as the command runs. It keeps the known members on the disk,
for the next start and for `gradfold line`, and tells the user who comes and goes.
"""

import dataclasses
import ipaddress
import json
import logging
import socket
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from gradfold import errors
from gradfold._cli import job_directory
from gradfold._cli.errors import CommandError
from gradfold._client.client import Client
from gradfold._client.ffi import CData, Struct, ffi, lib, to_str
from gradfold._util import addresses

logger = logging.getLogger(__name__)

_FILE = "members.json"
_SILENT_WAIT_SECONDS = 2.0  # most members meet sooner, and need no message
_ASK_SECONDS = 5.0
_SHOWN_ADDRESSES = 8


@dataclass(frozen=True)
class OtherMember:
    id: int
    address: str
    was_in_last_step: bool
    is_reached: bool
    heard: float = field(compare=False)  # in seconds since 1970


@dataclass
class Record:
    """The content of members.json.

    Attributes:
        address: Where other machines reach this machine's server; "": it has never listened.
        listen: The value of --listen for further machines.
        words: The options and the command that all machines need.
    """

    address: str = ""
    listen: str = ""
    words: list[str] = field(default_factory=list)
    has_seen_step: bool = False
    others: list[OtherMember] = field(default_factory=list)

    @classmethod
    def load(cls, directory: Path) -> "Record":
        """Raises CommandError if the file is damaged, because it may hide a newer state."""
        path = directory / _FILE
        try:
            content = json.loads(path.read_text("utf-8"))
            others = [OtherMember(**other) for other in content.pop("others")]
            return cls(**content, others=others)
        except FileNotFoundError:
            return cls()
        except (ValueError, TypeError, KeyError, AttributeError) as error:
            raise CommandError(
                f"cannot read '{path}': it is damaged. Remove it if no other machine has a newer "
                "state of the job"
            ) from error

    def save(self, directory: Path) -> None:
        job_directory.write_file(directory / _FILE, json.dumps(dataclasses.asdict(self), indent=1))

    def members_of_last_step(self) -> list[str]:
        return _unique([other.address for other in self.others if other.was_in_last_step])

    def present_addresses(self) -> list[str]:
        reached = [other.address for other in self.others if other.is_reached]
        return _unique([self.address, *reached])[:_SHOWN_ADDRESSES]


def _unique(texts: Sequence[str]) -> list[str]:
    return list(dict.fromkeys(texts))


def own_address(listen_address: str, others: Sequence[str]) -> str:
    """Returns this machine's address on the route to other machines, with the server's port."""
    host, port = addresses.split(listen_address)
    if not ipaddress.ip_address(host).is_unspecified:
        return listen_address
    for other in others:
        try:
            source = addresses.towards(addresses.split(other.strip())[0])
        except ValueError:  # the library explains a wrong address
            continue
        if source:
            return addresses.joined(source, port)
    return addresses.joined(next(iter(addresses.of_this_machine()), socket.gethostname()), port)


class Presence:
    """Keeps the job's servers from stopping while this command runs, without a server of its own.

    A worker has no connection while it loads its model.

    Args:
        servers: As $GRADFOLD_SERVER.
        token: None for that of the environment.
        arguments: Further fields of gf_member_args.
    """

    def __init__(self, job: str, servers: str, token: str | None, **arguments: object) -> None:
        self._job = job
        self._servers = servers
        self._token = token
        self._reached: list[str] = []
        self._departure = lib.GF_STAGE_ABSENT
        self._failure: Exception | None = None
        self._is_closing = threading.Event()
        options = Struct(
            "gf_options",
            size=ffi.sizeof("gf_options"),
            name=b"gradfold worker",
            token=token.encode() if token else None,
        )
        member_arguments = Struct(
            "gf_member_args",
            size=ffi.sizeof("gf_member_args"),
            job=job.encode(),
            servers=servers.encode(),
            options=options,
            **arguments,
        )
        handle = ffi.new("gf_member **")
        errors.checked(lib.gf_member_open, member_arguments, handle)
        self._thread = threading.Thread(target=self._poll, args=[handle[0]], daemon=True)
        self._thread.start()

    def begin_to_leave(self) -> None:
        self._departure = lib.GF_STAGE_LEAVING

    def note_end_of_workers(self) -> None:
        self._departure = lib.GF_STAGE_LEFT

    def close(self) -> None:
        self._is_closing.set()
        self._thread.join()

    def check(self) -> None:
        """Raises CommandError if the machine cannot take part in the job."""
        if self._failure:
            raise CommandError(self._explain(self._failure))

    def has_result(self) -> bool | None:
        """Asks the job's servers. Returns None if none that answers has the job."""
        is_result = ffi.new("bool *")
        servers = ",".join(_unique([*self._servers.split(",")[:1], *self._reached]))
        try:
            with Client(
                servers if self._reached else self._servers,
                token=self._token,
                call_timeout=_ASK_SECONDS,
                shared_memory=False,
            ) as client:
                client._run(lib.gf_checkpoint_is_result, self._job.encode(), is_result)
        except errors.Error:
            return None
        return bool(is_result[0])

    def _poll(self, handle: CData) -> None:
        status = ffi.new("gf_member_status *")
        try:
            while not self._is_closing.is_set():
                errors.checked(lib.gf_member_poll, handle, self._departure, status)
                self._take_status(status)
        except errors.Error as error:
            self._failure = error
        finally:
            lib.gf_member_close(handle)

    def _take_status(self, status: CData) -> None:
        others = status.others[0 : status.n_others]
        self._reached = [to_str(other.address) for other in others if other.is_reached]

    def _explain(self, failure: Exception) -> str:
        return f"cannot join job '{self._job}': {failure}"


class Member(Presence):
    """The presence of a machine whose server other machines can use.

    Args:
        line: The addresses of a pasted line, or None on the first machine.
        record: With the address, the words, and the members that the disk remembers.
        flags: The flags of gf_member_args.

    Attributes:
        record: Follows the members that come and go.
        detours: Addresses that the workers need beside their own server.
    """

    def __init__(
        self,
        job: str,
        directory: Path,
        local_address: str,
        line: str | None,
        token: str,
        record: Record,
        **flags: bool,
    ) -> None:
        self.record = record
        self.detours = ""
        self._directory = directory
        self._line = line
        self._saved: Record | None = None
        self._has_warned_of_disk = False
        self._stages: dict[str, int] = {}
        self._checkpoint_step: int | None = None
        self._has_result = False
        self._has_joined = threading.Event()
        self._may_start = threading.Event()
        self._save_record()  # for `gradfold line`
        known = [_info_of(other) for other in record.others]
        super().__init__(
            job,
            ",".join(filter(None, [local_address, line])),
            token,
            address=record.address.encode(),
            known=ffi.new("gf_member_info[]", known),
            n_known=len(known),
            has_seen_step=record.has_seen_step,
            **flags,
        )

    @property
    def has_joined(self) -> bool:
        return self._has_joined.is_set()

    def wait_until_start(self, check_server: Callable[[], None]) -> None:
        """Returns when workers may start. Raises CommandError, as may `check_server`."""
        explanation_time = time.monotonic() + _SILENT_WAIT_SECONDS
        has_explained = False
        while not self._may_start.wait(0.05):
            self.check()
            check_server()
            if time.monotonic() > explanation_time and not has_explained:
                self._explain_wait()
                has_explained = True
        if not self.has_joined and self._has_result:
            logger.info(
                "this machine has the job's result. For further steps, it needs another member, "
                "or --continue-alone"
            )
        elif not self.has_joined:
            if not has_explained:
                self._explain_wait()
            logger.info("until a member answers, a worker can only load the job's result")

    def _explain_wait(self) -> None:
        last_step = self.record.members_of_last_step()
        if self._has_result and not self._reached:
            return
        if not self._line and not last_step:
            logger.info("looking for other members of job '%s' for some seconds", self._job)
            return
        known = [other.address for other in self.record.others]
        tried = _unique([*(self._line or "").split(","), *last_step, *known])
        silent = [address for address in tried if address and address not in self._reached]
        facts = []
        if silent:
            facts.append(f"none answers at {', '.join(silent[:_SHOWN_ADDRESSES])}")
        if self._reached:
            facts.append(f"the machines at {', '.join(self._reached)} do not train yet")
        if self._checkpoint_step is not None:
            advice = (
                f"This machine has saved step {self._checkpoint_step}, but the others may have "
                "gone on. If they are lost, add --continue-alone"
            )
        elif last_step:
            advice = "This machine has no checkpoint, so it needs one of the others"
        else:
            advice = "Check that their ports are open. The job may also have ended"
        logger.warning(
            "waiting for a member of job '%s': %s. %s", self._job, ", and ".join(facts), advice
        )

    def _explain(self, failure: Exception) -> str:
        text = super()._explain(failure)
        if isinstance(failure, errors.Conflict):
            return f"{text}, so stop that training, or delete '{self._directory}' to join it"
        if isinstance(failure, errors.Unauthenticated):
            return f"{text}, so its job was replaced, and `gradfold line` there prints the new line"
        if isinstance(failure, errors.NotFound):
            return f"{text}, so it cannot continue alone"
        return text

    def _take_status(self, status: CData) -> None:
        super()._take_status(status)
        others = list(status.others[0 : status.n_others])
        self.detours = to_str(status.detours)
        self._checkpoint_step = status.checkpoint_step if status.has_checkpoint else None
        self._has_result = bool(status.has_result)
        self.record = dataclasses.replace(
            self.record,
            has_seen_step=bool(status.has_seen_step),
            others=[_other_of(other) for other in others],
        )
        if status.lacks_members and not self.has_joined:
            self._warn_of_absent_members(others)
        if status.stage != lib.GF_STAGE_WAITING:
            self._save_record()
            self._has_joined.set()
        if status.stage >= lib.GF_STAGE_JOINED:
            self._log_changes(others)
        if status.may_start:
            self._may_start.set()

    def _warn_of_absent_members(self, others: list[CData]) -> None:
        absent = [
            to_str(other.address)
            for other in others
            if other.was_in_last_step and other.stage == lib.GF_STAGE_ABSENT
        ]
        logger.warning(
            "job '%s' continues without the machines at %s, which took part in its last step. If "
            "they have finished the job meanwhile, it is finished a second time",
            self._job,
            ", ".join(_unique(absent)),
        )

    def _save_record(self) -> None:
        if self.record == self._saved:
            return
        try:
            self.record.save(self._directory)
            self._saved = self.record
        except OSError as error:
            if not self._has_warned_of_disk:
                logger.warning("cannot note the job's members in '%s': %s", self._directory, error)
            self._has_warned_of_disk = True

    def _log_changes(self, others: list[CData]) -> None:
        """Goes by addresses, because a machine with a new disk is a new member at the old one."""
        before, self._stages = self._stages, {}
        for other in others:
            address = to_str(other.address)
            self._stages[address] = max(other.stage, self._stages.get(address, other.stage))
        has_lost_one = False
        for address, stage in self._stages.items():
            has_worked = before.get(address, lib.GF_STAGE_ABSENT) >= lib.GF_STAGE_JOINED
            works = stage >= lib.GF_STAGE_JOINED
            if works and not has_worked:
                logger.info("the machine at %s has joined", address)
            elif has_worked and stage in (lib.GF_STAGE_LEAVING, lib.GF_STAGE_LEFT):
                logger.info("the machine at %s has left", address)
            elif has_worked and not works:
                logger.warning("the machine at %s is lost", address)
                has_lost_one = True
        if has_lost_one and max(self._stages.values()) < lib.GF_STAGE_JOINED:
            logger.warning(
                "this machine is alone now. It trains on, and meets the others when they answer "
                "again. If they train, too, the state with more steps is then used"
            )


def _info_of(other: OtherMember) -> dict[str, object]:
    return {
        "id": other.id,
        "address": other.address.encode(),
        "silent_s": min(max(int(time.time() - other.heard), 0), 2**32 - 1),
        "was_in_last_step": other.was_in_last_step,
    }


def _other_of(info: CData) -> OtherMember:
    return OtherMember(
        id=info.id,
        address=to_str(info.address),
        was_in_last_step=bool(info.was_in_last_step),
        is_reached=bool(info.is_reached),
        heard=round(time.time() - info.silent_s),
    )
