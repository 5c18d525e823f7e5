"""The blocks of commands on the user's pages. A test gets the block that it runs from pasted()."""

import re
from pathlib import Path

TOP = Path(__file__).resolve().parents[2]
PAGES = ["README.md", *sorted(f"docs/{path.name}" for path in TOP.glob("docs/*.md"))]
GUIDES = sorted(set(PAGES) - {"README.md", "docs/benchmarks.md", "docs/changelog.md"})


def blocks(page, language="sh"):
    found = re.findall(r"^ *```(\w*)\n(.*?)^ *```$", (TOP / page).read_text("utf-8"), re.M | re.S)
    assert {kind for kind, _ in found} <= {"sh", "python", "c", "cmake", "diff", "text", "yaml"}, (
        f"{page}: mark blocks of commands with ```sh, and output with ```text"
    )
    return [text for kind, text in found if kind == language]


def pasted(page, words, language="sh"):
    """The one block of the page that contains the words.

    Write both as plain strings: test_doc_commands.py searches the tests for these calls."""
    found = [text for text in blocks(page, language) if words in text]
    assert len(found) == 1, f"{page} has {len(found)} blocks with '{words}'"
    return found[0]
