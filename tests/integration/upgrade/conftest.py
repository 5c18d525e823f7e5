import subprocess
from pathlib import Path

import pytest
from harness import BUILD, ROOT
from pages import pasted
from recording import HERE
from stored_jobs import RECORDINGS, unpack

INTERFACES = sorted(Path(HERE, "recorded", "interface").glob("*.tar.gz"))
# The tests name the pages of 0.18.0. Later releases have these pages' programs elsewhere.
LATER_NAMES = {"docs/quickstart.md": "docs/install.md", "docs/recipes.md": "docs/elastic.md"}


def name_of(path):
    return path.name


@pytest.fixture(params=RECORDINGS, ids=name_of)
def stored(request, tmp_path):
    """A directory with the jobs of a release, which stored_jobs.py describes."""
    unpack(request.param, tmp_path)
    return tmp_path


OLDER_INTERFACES = [pytest.param(path, marks=pytest.mark.exhaustive) for path in INTERFACES[:-1]]


@pytest.fixture(scope="session", params=[*OLDER_INTERFACES, INTERFACES[-1]], ids=name_of)
def release(request, tmp_path_factory):
    """A directory with the guides, the examples, the schema and the ABI of a release."""
    folder = tmp_path_factory.mktemp("release")
    unpack(request.param, folder)
    (folder / "tests").symlink_to(f"{ROOT}/tests")  # has the digits that the examples read
    return folder


@pytest.fixture
def printed(release):
    """Returns the block of one of the release's pages that contains some words."""

    def block(page, words, language="python"):
        if not (release / page).exists():
            page = LATER_NAMES[page]
        return pasted(release / page, words, language)

    return block


@pytest.fixture(scope="session")
def installed(tmp_path_factory):
    """The prefix in which the C library of this build is installed."""
    prefix = tmp_path_factory.mktemp("installed")
    for component in "library", "development", "gradfoldd":
        command = "cmake", "--install", BUILD, "--prefix", prefix, "--component", component
        subprocess.run(command, check=True)
    return prefix
