"""The workers of deploy/compose.yaml train, and one of them is killed.

That training uses GRADFOLD_JOIN. The undisturbed one uses the dedicated server.

There is no Docker: a container is a namespace for processes and the host name, and a loop does what
`restart` says. tests/deploy/containers builds the images.
"""

import re
import shlex

import pytest
from cluster import run_script, text_of
from network import needs_launcher

yaml = pytest.importorskip("yaml")

# As the command in docs/clusters.md does, rank 1 kills all processes of its container.
DEATH = """    opt.step()
    if (rank, step) == (1, 150) and os.environ["GRADFOLD_JOB"] == "joined":
        with contextlib.suppress(FileExistsError):
            os.mkdir("killed")
            os.kill(-1, 9)
"""


@pytest.mark.slow
def test_a_killed_worker_comes_back_and_the_weights_are_the_same(tmp_path):
    needs_launcher()
    services = yaml.safe_load(text_of("deploy/compose.yaml"))["services"]
    worker = services["worker"]
    source, target, _ = worker["volumes"][0].split(":")
    program = text_of(f"deploy/{source}").replace("    opt.step()\n", DEATH)
    (tmp_path / target.removeprefix("/var/lib/worker/")).write_text(
        "import contextlib, os\n" + program
    )

    def here(text):
        text = re.sub(r"/(tokens|worker-token|checkpoints)\b", r"./\1", text)
        return re.sub(r" -o \d+", "", text).replace("gradfoldd:", "127.0.0.1:")

    tokens = services["tokens"]["command"][0].replace("/var/lib/gradfold", "identity")
    variables = " ".join(f'{name}="{here(value)}"' for name, value in worker["environment"].items())
    [export_join] = re.findall(r"^#   (export .*)", text_of("deploy/compose.yaml"), re.M)
    command = shlex.join([*worker["command"][:-1], "200"])
    policy, restarts = worker["restart"].split(":")
    assert policy == "on-failure"
    said = run_script(
        tmp_path,
        f"""
        export GRADFOLDD_IDENTITY=$PWD/identity
        serve training
        container() {{
            unshare --pid --uts --fork --mount-proc \\
                bash -c "hostname worker$1; gradfold run {command}; exit \\$?"
        }}
        restarted() {{ for _ in $(seq 0 {restarts}); do container $1 && return; done; }}
        up() {{
            pids=
            for i in $(seq {worker["deploy"]["replicas"]}); do
                restarted $i >$GRADFOLD_JOB$i.out 2>&1 &
                pids+=" $!"
            done
            for pid in $pids; do wait $pid; done
        }}
        unset GRADFOLD_TOKEN
        mkdir tokens worker-token
        bash -ec {shlex.quote(here(tokens))} &
        await test -s tokens/prometheus
        export {variables}
        up &
        calm=$!
        echo 127.0.0.1 localhost gradfold-worker-{{1..3}} >hosts
        mount --bind hosts /etc/hosts
        {export_join}:7500  # here, the dedicated server has the default port
        export {variables}
        GRADFOLD_JOB=joined up
        wait $calm""",
    )
    assert (tmp_path / "killed").exists() and said.count("step 0:") == 2, said
    assert list(tmp_path.glob("checkpoints/joined/*/*/*.ckpt"))
    weights = re.findall(r"^weights (\w+)$", said, re.M)
    assert len(weights) == 2 * worker["deploy"]["replicas"] and len(set(weights)) == 1, said
