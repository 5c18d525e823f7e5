"""members.json: what a machine remembers of its job's members, for its next start."""

import contextlib
import dataclasses
import json
import os
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from gradfold._cli import job_directory, stored_format
from gradfold._cli.errors import CommandError

SHOWN_ADDRESSES = 8
_FILE = "members.json"
_FORMAT = 1  # also that of a file without the key "format"


@dataclass(frozen=True)
class OtherMember:
    """The fields of gf_member_info that outlast a restart."""

    id: int
    address: str
    was_in_last_step: bool
    folder: int
    is_reached: bool
    heard: float = field(compare=False)  # in seconds since 1970


@dataclass
class Record:
    """The content of members.json.

    Attributes:
        id: By which the other members know this machine; 0: it has none yet. It is kept here, so
            that no machine is taken for a member of whose last step it knows nothing.
        address: Where other machines reach this machine's server; "": it has never listened.
        is_address_given: The address is that of --public-address, and is never replaced.
        has_address: False if the machine has no address at which its server listens.
        listen: The value of --listen for further machines.
        words: The options and the command that all machines need.
        join_commands: A hash of the addresses and the secret of each join command that is known to
            belong to the job on this disk.
        has_joined: The machine was a member, so `others` has the members of its last step.
        run: The id of the last training that the machine's server has had; 0: there was none.
        unknown: The keys that a later release has added, which save() writes back.
        unknown_of_others: Such keys in the entries of `others`, by the member's id.
    """

    id: int = 0
    address: str = ""
    is_address_given: bool = False
    has_address: bool = False
    listen: str = ""
    words: list[str] = field(default_factory=list)
    join_commands: list[str] = field(default_factory=list)
    has_joined: bool = False
    run: int = 0
    others: list[OtherMember] = field(default_factory=list)
    unknown: dict[str, Any] = field(default_factory=dict)
    unknown_of_others: dict[int, dict[str, Any]] = field(default_factory=dict)

    @classmethod
    def load(cls, directory: Path) -> Record:
        """Raises CommandError if the file is damaged, because it may hide a newer state."""
        path = directory / _FILE
        try:
            content = json.loads(path.read_text("utf-8"))
            stored_format.check(path, content.get("format", 1), _FORMAT)
            unknown = _pop_unknown(content, cls)
            unknown_of_others = {
                int(other["id"], 16): _pop_unknown(other, OtherMember)
                for other in content["others"]
            }
            others = [_other_of_json(other) for other in content.pop("others")]
            run = int(content.pop("run"), 16)
            own_id = int(content.pop("id"), 16)
            record = cls(**content, id=own_id, run=run, others=others, unknown=unknown)
            record.unknown_of_others = {
                member: keys for member, keys in unknown_of_others.items() if keys
            }
            return record
        except FileNotFoundError:
            return cls()
        except (ValueError, TypeError, KeyError, AttributeError) as error:
            raise CommandError(
                f"cannot read '{path}', so this machine cannot tell whether its state is current. "
                "Remove the file. Then run a join command if the job continues on other machines"
            ) from error

    @classmethod
    def load_all(cls, directories: list[Path], skips_damaged: bool) -> dict[Path, Record]:
        """Returns the records that have a training, by directory. May raise CommandError."""
        records = {}
        for directory in directories:
            try:
                records[directory] = cls.load(directory)
            except stored_format.LaterFormatError:
                raise
            except CommandError:
                if not skips_damaged:
                    raise
        return {directory: record for directory, record in records.items() if record.run}

    def save(self, directory: Path) -> None:
        """Raises OSError. An older file is then emptied: it may say that the machine was alone."""
        content = dataclasses.asdict(self)
        del content["unknown"], content["unknown_of_others"]
        content |= self.unknown
        content["run"] = f"{self.run:x}"  # gradfoldctl cannot read integers above 2^63
        content["id"] = f"{self.id:x}"
        for other in content["others"]:
            other |= self.unknown_of_others.get(other["id"], {})
            other["id"] = f"{other['id']:x}"
            other["folder"] = f"{other['folder']:x}"
        try:
            job_directory.write_file(directory / _FILE, json.dumps(content, indent=1))
        except OSError:
            with contextlib.suppress(OSError):
                os.truncate(directory / _FILE, 0)
            raise

    @staticmethod
    def exists(directory: Path) -> bool:
        return (directory / _FILE).exists()

    @staticmethod
    def saved_time(directory: Path) -> float:
        return (directory / _FILE).stat().st_mtime

    @staticmethod
    def remove(directory: Path) -> None:
        (directory / _FILE).unlink(missing_ok=True)

    def move_to(self, address: str) -> None:
        """The old address is tried, too: this disk may be a copy of one that still trains there."""
        is_known = any(other.address == self.address for other in self.others)
        if self.run and self.address != address and not is_known:
            self.others.append(OtherMember(self.id, self.address, False, 0, False, time.time()))
        self.address = address

    def knows_other_member(self) -> bool:
        return any(other.id != self.id for other in self.others)

    def members_of_last_step(self) -> list[str]:
        return unique([other.address for other in self.others if other.was_in_last_step])

    def present_addresses(self) -> list[str]:
        present = [other.address for other in self.others if other.is_reached]
        if self.has_address:
            present.insert(0, self.address)
        return unique(present)[:SHOWN_ADDRESSES]


def _pop_unknown(content: dict[str, Any], kind: type[Record | OtherMember]) -> dict[str, Any]:
    """Removes the keys for which the class stores no field, and returns them with their values."""
    known = {stored.name for stored in dataclasses.fields(kind)} - {"unknown", "unknown_of_others"}
    return {key: content.pop(key) for key in list(content) if key not in known}


def _other_of_json(content: dict[str, Any]) -> OtherMember:
    for name in "id", "folder":
        content[name] = int(content[name], 16)
    return OtherMember(**content)


def unique(texts: Sequence[str]) -> list[str]:
    return list(dict.fromkeys(texts))
