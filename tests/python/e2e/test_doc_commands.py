"""Each block of commands on the user's pages is run by a test, or checked here."""

import importlib.util
import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest
from cluster import run_script
from pages import PAGES, TOP, blocks, pasted

# A block with one of these programs needs a cluster, or installs something on the machine.
CANNOT_RUN = re.compile(
    r"(?m)^[^#\n]*?(?<![\w/.-])(docker|kubectl|srun|sbatch|systemctl|"
    r"apt|apt-get|pip|deploy/install-deps|deploy/wheels)\s"
)


def blocks_that_tests_run():
    calls = re.compile(r'\bpasted\(\s*"([^"]+)",\s*"([^"]+)"\)')
    return {
        (page, pasted(page, words))
        for path in TOP.glob("tests/**/*")
        if path.is_file() and path.suffix != ".pyc"
        for page, words in calls.findall(path.read_text("utf-8", errors="replace"))
    }


def test_each_block_is_run_or_checked():
    others = {(page, text) for page in PAGES for text in blocks(page)} - blocks_that_tests_run()
    presets = (TOP / "CMakePresets.json").read_text("utf-8")
    for page, text in sorted(others):
        assert CANNOT_RUN.search(text), f"{page}: run this block in a test, with pasted():\n{text}"
        subprocess.run(["bash", "-n"], input=text, text=True, check=True)
        for path in re.findall(r"(?<![\w/])(?:\./)?((?:deploy|client|tests)/[\w./-]*\w)", text):
            assert (TOP / path).exists(), f"{page} names the missing file {path}"
        for preset in re.findall(r"--preset (\S+)", text):
            assert f'"{preset}"' in presets, f"{page} names the missing preset {preset}"


def test_the_operator_makes_tokens_that_the_server_accepts(tmp_path):
    several = pasted("docs/operations.md", "gradfoldctl token init")
    token = pasted("docs/security.md", "--note alice")
    said = run_script(
        tmp_path,
        f"""
        {{ {several} }} >first
        {{ GRADFOLDD_IDENTITY=identity {token} }} >second
        export GRADFOLD_SERVER=10.9.0.1:7433
        is_listening() {{ ss -ltn | grep -q :7433; }}
        await is_listening
        ip address add 10.9.0.1/32 dev lo
        for file in first second; do
            eval "$(grep ^export $file)"
            gradfoldctl jobs
            gradfoldctl token show
        done""",
    )
    assert said.count("digits-1") >= 2 and "alice" in said, said


def test_the_pages_quote_the_elastic_examples():
    for example, quote in [
        ("worker.c", pasted("README.md", "gf_loop_push", "c")),
        ("worker.c", pasted("docs/elastic.md", "gf_loop_push", "c")),
        ("worker.c", pasted("docs/elastic.md", "gf_loop_open", "c")),
        ("flax_worker.py", pasted("docs/elastic.md", "nnx.reseed", "python")),
    ]:
        lines = iter(map(str.strip, (TOP / "client/examples" / example).read_text().splitlines()))
        for line in filter(None, map(str.strip, quote.splitlines())):
            assert line in lines, f"{example} lacks this line, or has it earlier: {line}"


@pytest.mark.skipif(
    not (shutil.which("cc") and shutil.which("pkg-config")), reason="needs cc and pkg-config"
)
@pytest.mark.parametrize(
    "page, name, commands, result",
    [
        ("docs/elastic.md", "worker", pasted("docs/elastic.md", "cc -o worker"), "test accuracy"),
        ("docs/c-client.md", "mean", pasted("docs/c-client.md", "cc -o mean"), "mean: 1.5 15"),
        ("docs/collectives.md", "sum", pasted("docs/collectives.md", "cc -o sum"), "sum: 2 4 6"),
    ],
    ids=["worker", "mean", "sum"],
)
def test_the_c_program_is_built_and_adds(tmp_path, page, name, commands, result):
    library = Path(os.environ["GRADFOLD_LIBRARY"])
    job = "c-digits" if name == "worker" else "example"
    if name != "worker":
        (tmp_path / f"{name}.c").write_text(pasted(page, "int main", "c"))
    for folder in ("client", "tests"):
        (tmp_path / folder).symlink_to(TOP / folder)
    (tmp_path / "gradfold.pc").write_text(
        f"Name: gradfold\nDescription: the build\nVersion: 0\nCflags: -I{TOP}/include\n"
        f"Libs: {library} -Wl,-rpath,{library.parent}\n"
    )
    said = run_script(
        tmp_path,
        f"""
        serve {job}
        export PKG_CONFIG_PATH=$PWD
        for run in first second; do
            {commands}
            wait $!
        done""",
    )
    # In the second run, the elastic worker that should be killed finds a finished job.
    assert said.count(result) in ((4, 5) if name == "worker" else (4,)), said


def test_elastic_numpy_workers_fit_a_line_and_a_late_one_gets_it(tmp_path):
    (tmp_path / "line.py").write_text(pasted("docs/elastic.md", "# line.py", "python"))
    commands = pasted("docs/elastic.md", "python3 line.py")
    said = run_script(tmp_path, f"serve line\n{commands}\nwait $!\npython3 line.py")
    assert said.count("weights [1. 2. 3.]") == 3, said


def test_an_elastic_worker_joins_over_the_network_with_the_token_of_the_guide(tmp_path):
    (tmp_path / "line.py").write_text(pasted("docs/elastic.md", "# line.py", "python"))
    script = f"""
        unset GRADFOLDD_LOCAL
        {{ {pasted("docs/elastic.md", "token new --job line")} }} >said
        ip address add 10.9.0.1/32 dev lo
        eval "$(grep ^export said)"
        GRADFOLD_SERVER=10.9.0.1:7433 python3 line.py"""
    assert "weights [1. 2. 3.]" in run_script(tmp_path, script)


@pytest.mark.skipif(not importlib.util.find_spec("optax"), reason="needs jax and optax")
def test_the_elastic_loop_for_jax_fits_a_line_and_is_exported(tmp_path):
    (tmp_path / "fit.py").write_text(pasted("docs/elastic.md", "# fit.py", "python"))
    script = """serve fit
        python3 fit.py & python3 fit.py
        wait $!
        gradfoldctl export fit fit.safetensors
        grep -aoE '[a-z0-9.]+":[{]"dtype' fit.safetensors"""
    said = run_script(tmp_path, script)
    assert said.count("weights [1. 2. 3.]") == 2 and "computed twice" not in said, said
    assert 'params.w"' in said and 'moments.0.mu.w"' in said, said


@pytest.mark.slow
def test_the_elastic_loop_for_pytorch_passes_its_determinism_check(tmp_path):
    pytest.importorskip("torch", minversion="2.9")
    setup = """import gradfold, torch
client = gradfold.connect()
model = torch.nn.Sequential(torch.nn.Dropout(0.1), torch.nn.Linear(3, 1))
optimizer = torch.optim.Adam(model.parameters())
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
batch = lambda step, index: [torch.randn(8, 3)]
loss_of = lambda model, x: model(x).square().mean()
"""
    (tmp_path / "train.py").write_text(
        setup + pasted("docs/elastic.md", "scheduler.step()", "python")
    )
    said = run_script(tmp_path, "serve job\npython3 train.py\npython3 train.py")
    assert "resumes from step 40" in said and "computed twice" not in said, said


def test_the_numpy_program_takes_a_mean(tmp_path):
    (tmp_path / "mean.py").write_text(pasted("docs/collectives.md", "Communicator(", "python"))
    commands = pasted("docs/collectives.md", "python3 mean.py")
    said = run_script(tmp_path, f"serve example\n{commands}\nwait $!")
    assert said.count("mean: 0.5") == 2, said


@pytest.mark.slow
def test_the_backend_adds_exactly_under_torchrun(tmp_path):
    pytest.importorskip("torch", minversion="2.9")
    (tmp_path / "sum.py").write_text(pasted("docs/backend.md", "all_reduce", "python"))
    said = run_script(tmp_path, pasted("docs/backend.md", "sum.py"))
    assert pasted("docs/backend.md", "tensor(", "text") in said
