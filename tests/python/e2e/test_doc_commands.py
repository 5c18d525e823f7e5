"""Each block of commands on the user's pages is run by a test."""

import importlib.util
import os
import re
import shutil
import subprocess
import textwrap
from pathlib import Path

import pytest
from cluster import run_script
from pages import GUIDES, PAGES, TOP, blocks, pasted


def blocks_that_tests_run():
    calls = re.compile(r'\bpasted\(\s*"([^"]+)",\s*"([^"]+)"(?:,\s*"(\w+)")?,?\s*\)')
    return {
        (page, pasted(page, words, language or "sh"))
        for path in TOP.glob("tests/**/*")
        if path.is_file() and path.suffix != ".pyc"
        for page, words, language in calls.findall(path.read_text("utf-8", errors="replace"))
    }


def test_each_program_of_a_guide_is_used_by_a_test():
    programs = {
        (page, text)
        for page in GUIDES
        for language in ("python", "c", "cmake", "yaml", "diff")
        for text in blocks(page, language)
    }
    assert not programs - blocks_that_tests_run()


@pytest.mark.parametrize("page", GUIDES)
def test_no_command_of_a_guide_is_outside_of_a_marked_block(page):
    prose = re.sub(r"(?ms)^ *```.*?^ *```$", "", (TOP / page).read_text("utf-8"))
    assert not re.findall(r"\n\n {4,}\S.*", prose), "use ```sh in place of an indented block"
    assert not re.findall(r"(?m)^\$ .*", "".join(blocks(page, "text")))


def test_each_block_of_commands_is_run_by_a_test():
    others = {(page, text) for page in PAGES for text in blocks(page)} - blocks_that_tests_run()
    assert not others, "run these blocks in a test, with pasted()"


@pytest.mark.parametrize("page", PAGES)
def test_the_commands_name_files_and_presets_that_exist(page):
    """Only `tests/run all` runs the blocks that install something or need a cluster."""
    presets = (TOP / "CMakePresets.json").read_text("utf-8")
    for text in blocks(page):
        subprocess.run(["bash", "-n"], input=text, text=True, check=True)
        for path in re.findall(r"(?<![\w/])(?:\./)?((?:deploy|client|tests)/[\w./-]*\w)", text):
            assert (TOP / path).exists(), f"{page} names the missing {path}"
        for preset in re.findall(r"--preset (\S+)", text):
            assert f'"{preset}"' in presets, f"{page} names the missing preset {preset}"


def test_the_operator_makes_tokens_that_the_server_accepts(tmp_path):
    several = pasted("docs/deploy.md", "gradfoldctl token init")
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
        ("worker.c", pasted("docs/elastic.md", "gf_loop_push", "c")),
        ("worker.c", pasted("docs/elastic.md", "gf_loop_open", "c")),
        ("flax_worker.py", pasted("docs/elastic.md", "nnx.reseed", "python")),
        ("pytorch_local_steps.py", pasted("docs/performance.md", "local.replica", "python")),
    ]:
        lines = iter(map(str.strip, (TOP / "client/examples" / example).read_text().splitlines()))
        for line in filter(None, map(str.strip, quote.splitlines())):
            assert line in lines, f"{example} lacks this line, or has it earlier: {line}"


@pytest.mark.skipif(
    not (shutil.which("cc") and shutil.which("pkg-config")), reason="needs cc and pkg-config"
)
@pytest.mark.parametrize(
    "name, commands, result",
    [
        ("worker", pasted("docs/elastic.md", "cc -o worker"), "test accuracy"),
        ("mean", pasted("docs/push-pull.md", "cc -o mean"), "mean: 1.5 15"),
    ],
    ids=["worker", "mean"],
)
def test_the_c_program_is_built_and_adds(tmp_path, name, commands, result):
    library = Path(os.environ["GRADFOLD_LIBRARY"])
    job = "c-digits" if name == "worker" else "example"
    (tmp_path / "mean.c").write_text(pasted("docs/push-pull.md", "gf_pull(", "c"))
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


def test_the_workers_of_a_spread_job_continue_after_a_kill(tmp_path):
    (tmp_path / "spread.py").write_text(pasted("docs/spread.md", "# spread.py", "python"))
    said = run_script(
        tmp_path,
        """
        unset GRADFOLDD_LOCAL
        for i in 1 2 3; do
            gradfoldd --listen 127.0.0.1:750$i --admin off --state-dir state$i --port-file ports$i &
            await test -e ports$i
        done
        export GRADFOLD_SERVER='127.0.0.1:750{1..3}'
        has() { gradfoldctl status --json | grep -qF "$1"; }
        python3 spread.py 0 &
        killed=$!
        await has '"final_workers":[0]'
        kill -9 $killed
        python3 spread.py 0 &
        python3 spread.py 1
        wait $!""",
    )
    assert said.count("mean weight 3.000") == 2, said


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
@pytest.mark.slow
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


@pytest.mark.slow
def test_the_backend_adds_exactly_under_torchrun(tmp_path):
    pytest.importorskip("torch", minversion="2.9")
    (tmp_path / "sum.py").write_text(pasted("docs/torch-distributed.md", "all_reduce", "python"))
    said = run_script(tmp_path, pasted("docs/torch-distributed.md", "sum.py"))
    assert pasted("docs/torch-distributed.md", "tensor(", "text") in said


def test_the_quickstart_survives_its_killed_worker(tmp_path):
    (tmp_path / "first.py").write_text(pasted("docs/install.md", "# first.py", "python"))
    commands = pasted("docs/install.md", "python3 first.py")
    said = run_script(tmp_path, f"unset GRADFOLDD_LOCAL\n{commands}\nwait $! || echo status $?")
    assert said.count(pasted("docs/install.md", "weights", "text")) == 1, said
    assert "status 137" in said, said


def test_the_loop_logs_leaves_and_stops_early(tmp_path):
    handler = pasted("docs/elastic.md", "loop.leave()", "python")
    after_update = (
        pasted("docs/elastic.md", "loop.is_replay", "python")
        + "if step == 5: signal.raise_signal(signal.SIGTERM)\n"
        + pasted("docs/elastic.md", "loop.finish()", "python")
    )
    program = pasted("docs/elastic.md", "# line.py", "python")
    program = program.replace("    for step", textwrap.indent(handler, " " * 4) + "    for step")
    program = program.replace(
        "loop.mean()\n", "loop.mean()\n" + textwrap.indent(after_update, " " * 8)
    )
    (tmp_path / "line.py").write_text(program)
    said = run_script(tmp_path, "serve line\npython3 line.py\npython3 line.py")
    assert "resumes from step 6, with the checkpoint of step 6" in said, said
    log = re.findall(r"(?m)^(\d+) ([\d.]+)$", said)
    assert [int(step) for step, _ in log] == list(range(len(log))), said
    assert float(log[-1][1]) < 0.01 <= float(log[-2][1]), said


def test_a_backup_is_exported_and_imported(tmp_path):
    (tmp_path / "fit.py").write_text("""import sys, gradfold, numpy as np
state = {"model": {"bias": np.zeros(1)}}
loop = gradfold.ElasticLoop(None, sys.argv[1], state, np.zeros(1), 1)
for step in loop.steps(4):
    for index in loop.microbatches():
        loop.push(index, np.ones(1))
    state["model"]["bias"] += loop.mean()
print("bias", state["model"]["bias"])
""")
    script = f"""serve 'fit*'
        python3 fit.py fit
        {pasted("docs/backups.md", "export --force fit")}
        {pasted("docs/backups.md", "import fit2")}
        {pasted("docs/backups.md", "export --subtree")}
        python3 fit.py fit2"""
    said = run_script(tmp_path, script)
    assert "'fit2' resumes from step 4" in said and said.count("bias [4.]") == 2, said
    assert b'"bias"' in (tmp_path / "out/model.safetensors").read_bytes()


@pytest.mark.slow
@pytest.mark.skipif(not importlib.util.find_spec("transformers"), reason="needs transformers")
@pytest.mark.parametrize(
    "ending, commands",
    [
        (
            "trainer.train()\n",
            "unset GRADFOLDD_LOCAL\n" + pasted("docs/trainer.md", "python train.py"),
        ),
        (pasted("docs/trainer.md", "make_elastic", "python"), "serve chat\npython train.py"),
    ],
    ids=["command", "script"],
)
def test_a_trainer_becomes_elastic(tmp_path, ending, commands):
    setup = """import torch, transformers
class Model(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).square().mean()}
transformers.set_seed(0)
arguments = transformers.TrainingArguments(
    "out", max_steps=3, gradient_accumulation_steps=2, use_cpu=True, report_to=[])
rows = [{"x": x} for x in torch.randn(64, 3)]
trainer = transformers.Trainer(Model(3, 1), arguments, train_dataset=rows)
"""
    (tmp_path / "train.py").write_text(
        setup + ending + "print('steps:', trainer.state.global_step)"
    )
    said = run_script(tmp_path, commands)
    assert "job 'chat' is new" in said and "steps: 3" in said, said
