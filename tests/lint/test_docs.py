"""Builds the documentation, and checks the links that MkDocs does not see."""

import functools
import re
import subprocess
import sys

import pytest
from harness import BUILD
from pages import TOP
from rules import source


@pytest.mark.slow
def test_mkdocs_builds_without_warnings(tmp_path):
    command = [sys.executable, "-m", "mkdocs", "build", "--strict", "--site-dir", tmp_path]
    subprocess.run(command, cwd=TOP, check=True)
    for page, expected in [
        ("reference/commands", 'id="gradfoldctl-export"'),
        ("reference/api", 'id="gradfold.Client.push"'),
        ("reference/api", "gf_push_args"),
    ]:
        assert expected in (tmp_path / page / "index.html").read_text("utf-8"), page


@functools.cache
def anchors(path):
    markdown = path.read_text("utf-8")
    headings = re.findall(r"^#+ (.*)", markdown, re.M)
    for program in re.findall(r"<!-- help: (.+) -->", markdown):
        command = [TOP / "deploy/packaging/manual", "markdown", f"{BUILD}/bin/{program}"]
        headings += re.findall(r"^## (.*)", subprocess.check_output(command, text=True), re.M)
    return {re.sub(r"[^\w -]", "", heading).lower().replace(" ", "-") for heading in headings}


def test_links_in_all_markdown_files_lead_to_files_and_headings():
    broken = []
    for page in source.load(TOP):
        if not page.path.endswith(".md"):
            continue
        for link in re.findall(r"\]\((?!https?:)([^)\s]+)\)", page.text):
            name, _, anchor = link.partition("#")
            target = (TOP / page.path).parent / (name or page.name)
            if not target.exists() or (anchor and anchor not in anchors(target.resolve())):
                broken.append(f"{page.path}: {link}")
    assert not broken
