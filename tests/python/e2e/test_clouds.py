"""The examples for Ray, SkyPilot and Kubeflow Trainer.

Ray runs its example. The other two libraries read theirs, and the test starts what they have read.
With Ray and Kubeflow, one machine is killed.
"""

import importlib.util
import re
import shlex
import shutil

import pytest
from cluster import TOP, run_script, text_of
from network import needs_launcher

pytest.importorskip("torch")

import gradfold

WEIGHTS = r"weights [0-9a-f]{16}"
# Rank 1 kills its `gradfold run`, once.
DEATH = """    opt.step()
    if (rank, step) == (1, 40):
        with contextlib.suppress(FileExistsError):
            os.mkdir(os.path.expanduser("~/killed"))
            os.kill(os.getppid(), signal.SIGKILL)
            signal.pause()
"""


def needs(library):
    return pytest.mark.skipif(not importlib.util.find_spec(library), reason=f"needs {library}")


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory):
    """The line with the weights that two processes print without a failure."""
    needs_launcher()
    output = run_script(
        tmp_path_factory.mktemp("calm"),
        """
        serve calm
        gradfold run --job calm --nproc-per-node 2 "$TOP/client/examples/ddp.py"
        """,
    )
    return re.search(WEIGHTS, output)[0]


@pytest.fixture
def check(tmp_path, undisturbed):
    """Runs a script, in which two machines must resume and get the undisturbed weights."""
    program = text_of("client/examples/ddp.py").replace("    opt.step()\n", DEATH)
    (tmp_path / "work").mkdir()
    (tmp_path / "work/ddp.py").write_text("import contextlib, os, signal\n" + program)

    def run(script):
        output = run_script(tmp_path, script)
        assert (tmp_path / "killed").exists() and output.count("step 0:") == 1, output
        assert re.findall(WEIGHTS, output) == [undisturbed] * 2, output

    return run


def two_nodes(rank, command):
    """A script that starts two nodes, and starts a failed node again."""
    return f"""
        node() {{ export {rank}=$1; {command} || {command}; }}
        cd work
        node 0 >../0.out 2>&1 &
        node 1 >../1.out 2>&1
        wait $!"""


@pytest.mark.exhaustive
@needs("ray")
def test_ray(check):
    check("""
        serve ddp-1
        mount -t tmpfs ray /dev/shm  # a short path, for Unix sockets
        export RAY_TMPDIR=/dev/shm RAY_USAGE_STATS_ENABLED=0 RAY_DEDUP_LOGS=0
        export RAY_worker_niceness=0 RAY_TRAIN_WORKER_GROUP_START_TIMEOUT_S=600  # for busy machines
        ray get-auth-token --generate >/dev/null
        env -u GRADFOLD_SERVER -u GRADFOLD_TOKEN ray start --head --num-cpus 2 \\
            --include-dashboard false --object-store-memory 100000000
        cd work
        cp "$TOP/client/examples/ray_cluster.py" .
        export GRADFOLD_JOB=ddp-1
        python3 ray_cluster.py >../driver 2>&1 || { cat ../driver; false; }
        cat /dev/shm/ray/session_latest/logs/worker-*  # the driver may miss the last lines""")


@needs("sky")
@pytest.mark.slow
def test_skypilot(tmp_path):
    needs_launcher()
    (tmp_path / "read.py").write_text("""
import os, shlex, sky, yaml
from sky.skylet import constants
from sky.utils.common_utils import get_global_job_id
os.chdir(os.environ["TOP"])
server, token = ([(name, os.environ[name])] for name in ("GRADFOLD_SERVER", "GRADFOLD_TOKEN"))
task = sky.Task.from_yaml_config(yaml.safe_load(open("deploy/skypilot.yaml")), server, token)
task.expand_and_validate_workdir()
job = get_global_job_id("sky-2026-01-01-00-00-00-000000", "task", "1", 0, is_managed_job=True)
print(f"export {constants.TASK_ID_ENV_VAR}={job} {constants.SKYPILOT_NUM_NODES}={task.num_nodes}")
print(f"rank={constants.SKYPILOT_NODE_RANK} run={shlex.quote(task.run)}")""")
    [jobs] = re.findall(r"--job ('.*')", text_of("deploy/skypilot.yaml"))
    (tmp_path / "work").mkdir()
    shutil.copy(f"{TOP}/client/examples/ddp.py", tmp_path / "work")
    said = run_script(
        tmp_path,
        f"""
        serve {jobs}
        SKYPILOT_DISABLE_USAGE_COLLECTION=1 python3 read.py >task
        . ./task"""
        + two_nodes("$rank", 'eval "$run"'),
    )
    zero, one = re.findall(r"^weights \w+$", said, re.M)
    assert zero == one


def pod_script(pod, job):
    """A script that makes the volumes of a pod below the current folder, and sets its variables."""
    [container], lines = pod["containers"], []
    secrets = {volume["name"]: volume.get("secret") for volume in pod["volumes"]}
    for mount in container["volumeMounts"]:
        folder, secret = f"pod{mount['mountPath']}", secrets[mount["name"]]
        lines.append(f"mkdir -p {folder}")
        if secret:
            mode = secret.get("defaultMode", 0o644)
            lines.append(f"install -m {mode:o} {secret['secretName']}/* {folder}")
    for variable in container["env"]:
        value = re.sub(r"\((\w+)\)", r"{\1}", variable.get("value", job))
        lines.append(f"export {variable['name']}={re.sub('^/', '$PWD/pod/', value)}")
    return "; ".join(lines)


@pytest.mark.exhaustive
@needs("kubeflow_trainer_api")
def test_kubeflow_trainer(check):
    import yaml
    from kubeflow_trainer_api import models

    text = text_of("deploy/kubernetes/kubeflow.yaml")
    runtime, job, _ = yaml.safe_load_all(text)
    for thing in (runtime, job):  # from_dict() drops unknown fields
        schema = getattr(models, f"TrainerV1alpha1{thing['kind']}")
        assert schema.from_dict(thing).to_dict() == thing
    assert job["spec"]["runtimeRef"] == {"kind": runtime["kind"], **runtime["metadata"]}
    pods = {
        one["name"]: one["template"]["spec"]["template"]["spec"]
        for one in runtime["spec"]["template"]["spec"]["replicatedJobs"]
    }
    assert pods["server"]["containers"][0]["image"] == f"gradfoldd:{gradfold.__version__}"
    commands = "\n".join(re.findall(r"^#   (.*)", text, re.MULTILINE))
    called, trainer = job["metadata"]["name"], job["spec"]["trainer"]
    command = shlex.join(trainer["command"]).replace("$(PET_NNODES)", str(trainer["numNodes"]))
    check(
        f"""
        kubectl() {{ test $1 = apply || {{ mkdir $4; find $6 -type f -exec cp -t $4 {{}} +; }}; }}
        {commands}
        ({pod_script(pods["server"], called)}; gradfoldd --listen 0.0.0.0:7433 --port-file ports) &
        await test -e ports
        echo 127.0.0.2 {called}-server-0-0.{called} >hosts
        mount --bind hosts /etc/hosts
        {pod_script(pods["node"], called)}
        export PET_NNODES={trainer["numNodes"]}
        """
        + two_nodes("PET_NODE_RANK", command)
    )
