"""No status code of the protocol is forgotten by the tests."""

import re
from pathlib import Path

import wire


def test_each_code_occurs_in_a_test():
    """INTERNAL needs a fault inside the server."""
    sources = "".join(path.read_text("utf-8") for path in Path(__file__).parent.glob("test_*.py"))
    assert set(wire.CODES) - set(re.findall(r"\w+", sources)) <= {"INTERNAL"}
