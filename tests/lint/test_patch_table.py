"""The table in _gradfold_startup/patches.py is the only way to patch."""

from pathlib import Path

import pytest
from harness import ROOT
from rules import patches


def test_only_the_table_patches_other_libraries():
    assert not [
        f"{path}:{line}: use wrap() or replaced() of _gradfold_startup.patches"
        for path in Path(ROOT, "client/python").glob("*/**/*.py")
        if path.name != "patches.py"
        for line in patches.patches_by_hand(path.read_text("utf-8"))
    ]


@pytest.mark.parametrize(
    "text",
    [
        "import sys\nsys.exit = print",
        "agent._exit_barrier = lambda self: None",
        "def install(owner):\n    def close(): pass\n    owner.close = close",
        "def install(owner):\n    def close(): pass\n    setattr(owner, 'close', close)",
    ],
)
def test_a_patch_by_hand_is_found(text):
    assert list(patches.patches_by_hand(text))
