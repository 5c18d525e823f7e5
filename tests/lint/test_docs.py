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


def words_in(path):
    """Counts as `wc -w` does."""
    return len(path.read_text("utf-8").split())


def test_the_docs_have_at_most_60000_words():
    assert sum(map(words_in, (TOP / "docs").rglob("*.md"))) <= 60_000


def test_the_readme_has_at_most_700_words():
    assert words_in(TOP / "README.md") <= 700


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


def installed_functions():
    """Returns the names of the functions that `cmake --install` publishes."""
    rules = (TOP / "client/install.cmake").read_text("utf-8")
    internal = re.findall(r"PATTERN (\S+) EXCLUDE", rules)
    return {
        function
        for header in (TOP / "include/gradfold").glob("*.h")
        if header.name not in internal
        for function in re.findall(r"(?m)^GF_API [^(;]*\b(gf_\w+)\(", header.read_text("utf-8"))
    }


def test_a_table_of_the_reference_names_each_installed_function():
    """The headers that MkDocs appends to the page do not count."""
    rows = re.findall(r"(?m)^\|.*", (TOP / "docs/reference/api.md").read_text("utf-8"))
    named = set(re.findall(r"`(gf_\w+)", "".join(rows)))
    functions = installed_functions()
    assert "gf_push" in functions
    assert not functions - named


def test_the_installed_headers_declare_at_most_75_functions():
    """Each of them must stay compatible for good."""
    assert len(installed_functions()) <= 75


def test_a_page_cites_each_benchmark():
    """tests/README.md lists all benchmarks, so it does not count."""
    readers = [*(TOP / "docs").rglob("*.md"), TOP / "README.md", TOP / ".github/CONTRIBUTING.md"]
    readers.append(TOP / "tests/run")  # prints gpu_report
    text = "".join(path.read_text("utf-8") for path in readers)
    cited = set(re.findall(r"tests/benchmarks/(\w+)(?![\w-])", text))
    files = (TOP / "tests/benchmarks").iterdir()
    programs = {path.name for path in files if path.is_file() and not path.suffix}
    assert not programs - cited, "cite these benchmarks, or delete them"
