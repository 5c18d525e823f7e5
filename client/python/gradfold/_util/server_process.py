"""Starts gradfoldd, and reads its addresses."""

import os
import subprocess
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from gradfold._util import programs


class ServerAddresses(NamedTuple):
    listen: list[str]
    admin: str | None
    unix: str | None  # with the prefix "unix:"


def read_addresses(port_file: Path) -> ServerAddresses:
    """The server makes that file when it is ready. Raises FileNotFoundError before."""
    lines = [line.split(" ", 1) for line in os.fsdecode(port_file.read_bytes()).splitlines()]
    last = dict(lines)
    return ServerAddresses(
        [address for kind, address in lines if kind == "listen"],
        last.get("admin"),
        f"unix:{last['unix']}" if "unix" in last else None,
    )


class ServerProcess(subprocess.Popen[bytes]):
    """A gradfoldd in a session of its own, which Ctrl-C and a kill of the caller's group spare.

    Args:
        options: The values of its options by name. None is a switch.
        is_hidden: Tells for each variable of this process whether the server must not see it.
        wrapper: A command that runs its arguments.
        **others: For `subprocess.Popen`.

    Raises:
        FileNotFoundError: gradfoldd is not installed.
    """

    def __init__(
        self,
        options: Mapping[str, object],
        is_hidden: Callable[[str], bool],
        wrapper: Sequence[str] = (),
        **others: Any,
    ) -> None:
        words = [f"--{key}" if text is None else f"--{key}={text}" for key, text in options.items()]
        super().__init__(
            [*wrapper, programs.find("gradfoldd"), *words],
            env={name: value for name, value in os.environ.items() if not is_hidden(name)},
            stdin=subprocess.DEVNULL,
            start_new_session=True,
            **others,
        )
