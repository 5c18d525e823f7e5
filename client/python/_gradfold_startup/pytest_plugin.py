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
    """A new gradfoldd for this test, with its addresses in GRADFOLD_SERVER and GRADFOLD_ADMIN.

    The user's token, secret and checkpoint folder are hidden during the test.
    """
    from gradfold import testing
    from gradfold._util import env

    # With the test's own `monkeypatch`, its undo() would bring the user's real settings back.
    with testing.server() as server, pytest.MonkeyPatch.context() as patch:
        for variable in list(os.environ):
            if testing._is_hidden(variable):
                patch.delenv(variable)
        assert server.admin_address is not None
        patch.setenv(env.SERVER, server.address)
        patch.setenv(env.ADMIN, server.admin_address)
        yield server
        # If the test has changed one of these variables, a later undo() would bring ours back.
        monkeypatch.undo()
