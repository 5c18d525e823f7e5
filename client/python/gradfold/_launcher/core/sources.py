"""The hashes of the modules and configuration files that the script reads. See Identity."""

from collections.abc import Iterable
from dataclasses import dataclass, field, replace

from _gradfold_startup import messages
from gradfold._launcher.core.events import Action, HashFiles
from gradfold._launcher.identity import Identity


@dataclass
class Sources:
    identity: Identity
    _written: set[str] = field(default_factory=set)  # files that the script writes are ignored
    _unhashed: set[str] = field(default_factory=set)
    _is_hashing: bool = False

    @property
    def is_current(self) -> bool:
        """All hashes that were asked for are there."""
        return not (self._unhashed or self._is_hashing)

    def add(self, names: Iterable[str]) -> None:
        self._unhashed |= set(names) - self._written - self.identity.files.keys()

    def handle(self, message: messages.FileRead | messages.FileWritten) -> None:
        name = self.identity.name_of(message.path)
        if isinstance(message, messages.FileRead):
            self.add([name])
        else:
            self._written.add(name)
            self._unhashed.discard(name)
            self.identity = self.identity.without_files([name])

    def reread(self) -> None:
        """The user may have edited files since their last hash."""
        self._unhashed |= self.identity.files.keys()

    def decide(self) -> list[Action]:
        if self._is_hashing or not self._unhashed:
            return []
        names, self._unhashed, self._is_hashing = sorted(self._unhashed), set(), True
        return [HashFiles(names)]

    def on_hashed(self, hashes: dict[str, str]) -> None:
        self._is_hashing = False
        counted = {name: value for name, value in hashes.items() if name not in self._written}
        self.identity = replace(self.identity, files=self.identity.files | counted)
