"""Runs the examples for the backend, with the commands of the pages and of the recipes in deploy.

No container starts here. tests/deploy runs the recipes on real engines.
"""

import re
import shlex

import pytest
from cluster import run_script, text_of
from pages import TOP, pasted

pytest.importorskip("torch", minversion="2.9")

STEPS = "200"  # the default of ddp.py


def weights_in(output):
    return re.findall(r"weights ([0-9a-f]{16})", output)


def write_interrupted_example(path, statement):
    """Writes ddp.py, in which rank 1 runs the statement once, after the checkpoint of step 100."""
    interruption = f"""    opt.step()
    if (rank, step) == (1, 140) and not os.path.exists("interrupted"):
        import signal
        os.mkdir("interrupted")
        {statement}
"""
    path.write_text(text_of("client/examples/ddp.py").replace("    opt.step()\n", interruption))


def assert_resumed(output, undisturbed):
    assert "rank 1 resumes from step 101" in output and output.count("step 0:") == 1, output
    assert weights_in(output) == undisturbed, output


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory):
    """The hashes that two machines print without a failure."""
    folder = tmp_path_factory.mktemp("calm")
    (folder / "client").symlink_to(TOP / "client")
    command = pasted("docs/torch-distributed.md", "--node-rank").strip()
    output = run_script(folder, f"FIRST=localhost NODE=0\n{command} &\nNODE=1\n{command}\nwait $!")
    zero, one = weights_in(output)
    assert zero == one
    return [zero, one]


@pytest.mark.slow
def test_the_ranks_of_diloco_end_with_one_trained_model(tmp_path):
    [command] = re.findall(r".* torchrun .*", text_of("client/examples/diloco.py"))
    output = run_script(tmp_path, f'cd "$TOP/client/examples"\n{command}')
    zero, one = weights_in(output)
    assert zero == one
    losses = {float(loss) for loss in re.findall(r"loss (\S+),", output)}
    assert len(losses) == 2, "the ranks must have different data"
    assert max(losses) < 0.15  # a model that returns zeros has 0.43


@pytest.mark.slow
def test_ddp_resumes_after_a_restart_by_torchrun(tmp_path, undisturbed):
    write_interrupted_example(tmp_path / "train.py", "os.kill(os.getpid(), signal.SIGKILL)")
    command = pasted("docs/torch-distributed.md", "--max-restarts")
    command = command.replace("client/examples/ddp.py 2000", "train.py")
    assert_resumed(run_script(tmp_path, command), undisturbed)


@pytest.mark.exhaustive
def test_compression_changes_the_weights_of_all_ranks_alike(tmp_path, undisturbed):
    (tmp_path / "client").symlink_to(TOP / "client")
    zero, one = weights_in(
        run_script(tmp_path, pasted("docs/torch-distributed.md", "GRADFOLD_COMPRESSION"))
    )
    assert zero == one != undisturbed[0]


def docker_recipe():
    """Each recipe returns a script that prepares the machines, and the command of each."""
    arguments = pasted("docs/deploy.md", "--name training").rpartition("gradfold-worker")[2]
    command = "torchrun " + arguments.strip().replace("10000", STEPS)
    return "FIRST=localhost", [command.replace("$NODE", node) for node in "01"]


def compose_recipe():
    yaml = pytest.importorskip("yaml")
    services = yaml.safe_load(text_of("deploy/torchrun/compose.yaml"))["services"]
    commands = []
    for worker in (services["worker0"], services["worker1"]):
        variables = [f"{name}={value}" for name, value in worker["environment"].items()]
        command = " ".join([*variables, "torchrun", *worker["command"]])
        commands.append(command.replace("/worker-token/", ""))
    setup = f"""STEPS={STEPS}
        echo 127.0.0.1 {" ".join(services)} >>hosts
        serve training
        echo "$GRADFOLD_TOKEN" >token
        unset GRADFOLD_SERVER GRADFOLD_TOKEN"""
    return setup, commands


def kubernetes_recipe():
    job, *_ = pytest.importorskip("yaml").safe_load_all(text_of("deploy/kubernetes/training.yaml"))
    pod = job["spec"]["template"]["spec"]
    command = shlex.join(pod["containers"][0]["command"]).replace("--nnodes=4", "--nnodes=2")
    setup = f"echo 127.0.0.1 {job['metadata']['name']}-0.{pod['subdomain']} >>hosts"
    return setup, [command.replace("$(JOB_COMPLETION_INDEX)", node) for node in "01"]


@pytest.mark.exhaustive
@pytest.mark.parametrize("recipe", [docker_recipe, compose_recipe, kubernetes_recipe])
def test_the_commands_of_a_recipe_resume_after_a_killed_container(tmp_path, undisturbed, recipe):
    kill_torchrun = "os.kill(os.getppid(), signal.SIGKILL); signal.pause()"
    write_interrupted_example(tmp_path / "train.py", kill_torchrun)
    setup, commands = recipe()
    for node, command in enumerate(commands):
        (tmp_path / f"{node}.sh").write_text(command.replace("/checkpoints/", "") + "\nexit $?")
    # As in a container, the rank and its private server are killed when torchrun has ended.
    script = f"""
        echo 127.0.0.1 localhost >hosts
        mount --bind hosts /etc/hosts
        set -a
        {setup}
        container() {{
            for attempt in 1 2 3 4 5; do
                unshare --pid --kill-child --mount-proc bash $1.sh >>$1.out 2>&1 && return
            done
        }}
        container 0 &
        container 1
        wait $!"""
    assert_resumed(run_script(tmp_path, script), undisturbed)
