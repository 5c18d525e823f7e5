"""The fixture `gradfold_server`. pytest finds it through the entry point pytest11.

Each run of pytest on the machine loads this module. So it has no hooks, and imports gradfold only
when a test asks for the fixture.
"""

import os
from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from gradfold.testing import Server


@pytest.fixture
def gradfold_server(monkeypatch: pytest.MonkeyPatch) -> "Iterator[Server]":
    """A new gradfoldd for this test, with its address in GRADFOLD_SERVER.

    The user's token, secret and checkpoint folder are hidden during the test.
    """
    from gradfold import testing
    from gradfold._util import env

    with testing.server() as server:
        before = {name: value for name, value in os.environ.items() if testing._is_hidden(name)}
        # The test's own `monkeypatch` undoes these changes and those of the test in one order.
        for name in before:
            monkeypatch.delenv(name)
        monkeypatch.setenv(env.SERVER, server.address)
        yield server
        # `monkeypatch` ends only after the teardown of the fixtures that have used it earlier.
        # These must find their own values again, unless somebody has changed them since.
        if os.environ.get(env.SERVER) == server.address:
            del os.environ[env.SERVER]
        for name, value in before.items():
            os.environ.setdefault(name, value)
