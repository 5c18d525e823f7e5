"""The fixture `gradfold_server`. pytest finds it through the entry point pytest11.

Each run of pytest on the machine loads this module. So it has no hooks, and imports gradfold only
when a test asks for the fixture.
"""

import os
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from gradfold.testing import Server


def _set_variable(name: str, value: str | None) -> None:
    if value is None:
        os.environ.pop(name, None)
    else:
        os.environ[name] = value


class _ChangedVariables:
    """Changes environment variables, and restores each of them once. None means unset."""

    def __init__(self, values: dict[str, str | None]) -> None:
        self._values = values
        self._originals = {name: os.environ.get(name) for name in values}
        for name, value in values.items():
            _set_variable(name, value)

    def restore(self) -> None:
        """Leaves a variable for a later call if somebody else has changed it since."""
        for name in list(self._originals):
            if os.environ.get(name) == self._values[name]:
                _set_variable(name, self._originals.pop(name))


class _UndoHook(dict[str, Callable[[], None]]):
    """Calls the function that `monkeypatch.setitem()` has stored here, when that is undone."""

    def __delitem__(self, key: str) -> None:
        self.pop(key)()


@pytest.fixture
def gradfold_server(monkeypatch: pytest.MonkeyPatch) -> Iterator[Server]:
    """A new gradfoldd for this test, with its address in GRADFOLD_SERVER.

    The user's token, secret and checkpoint folder are hidden during the test.
    """
    from gradfold import testing
    from gradfold._util import env

    with testing.server() as server:
        hidden = dict.fromkeys(filter(testing._is_hidden, os.environ))
        variables = _ChangedVariables(hidden | {env.SERVER: server.address})
        # If the test patches one of these variables, `monkeypatch` puts our value back after this
        # fixture has ended. That variable must be restored then.
        monkeypatch.setitem(_UndoHook(), "variables", variables.restore)
        yield server
        variables.restore()
