"""The programs for held weights in the guides of a release still print what it has promised."""

import subprocess
import sys
from pathlib import Path

import pytest
from harness import checked_server
from pages import blocks
from recording import HERE
from server import SCALE


def releases_from(version):
    paths = sorted(Path(HERE, "recorded", "interface").glob("*.tar.gz"))
    later = [path for path in paths if [*map(int, path.name.split(".")[:2])] >= version]
    return pytest.mark.parametrize("release", later, indirect=True, ids=lambda path: path.name)


@pytest.fixture
def run(monkeypatch, tmp_path):
    """Runs a program once for each list of arguments, at the same time. Returns their output."""

    def run(program, each=((),)):
        commands = [[sys.executable, "-c", program, *arguments] for arguments in each]
        processes = [subprocess.Popen(words, stdout=subprocess.PIPE) for words in commands]
        try:
            said = [process.communicate(timeout=60 * SCALE)[0] for process in processes]
        finally:
            for process in processes:
                process.kill()
        assert not any(process.returncode for process in processes)
        return b"".join(said).decode()

    monkeypatch.chdir(tmp_path)
    with checked_server() as server:
        monkeypatch.setenv("GRADFOLD_SERVER", server.address)
        yield run


@releases_from([0, 19])
def test_two_workers_fit_a_line(release, printed, run):
    assert run(printed("docs/weights.md", "# train.py"), [["0"], ["1"]]) == "[1. 2. 3.]\n" * 2


@releases_from([0, 19])
@pytest.mark.parametrize("page", ["docs/weights.md", "docs/tables.md", "docs/federated.md"])
def test_the_programs_of_a_guide_print_its_output(release, run, page):
    programs = [text for text in blocks(release / page, "python") if "# train.py" not in text]
    assert "".join(map(run, programs)) == blocks(release / page, "text")[0]


@releases_from([0, 20])
def test_the_model_of_the_readme_learns_its_table(release, printed, run):
    pytest.importorskip("torch")
    assert float(run(printed("README.md", "ServerEmbeddings")).split()[-1]) < 0.01


@pytest.mark.exhaustive
@releases_from([0, 20])
def test_a_wrapped_optimizer_trains_a_model_that_is_served(release, printed, run):
    pytest.importorskip("torch")
    run(printed("docs/optimizer.md", "# wrapped.py"))
    export = printed("docs/optimizer.md", "gradfoldctl export", "sh").splitlines()[-1]
    subprocess.run(export.split(), check=True)
    assert run(printed("docs/optimizer.md", "# serve.py")) == "3.0\n"
