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
@pytest.mark.exhaustive
def test_skypilot(tmp_path):
    needs_launcher()
    (tmp_path / "read.py").write_text("""
import os, shlex, sky, yaml
from sky.skylet import constants
from sky.utils.common_utils import get_global_job_id
os.chdir(os.environ["TOP"])
bucket, secret = [("BUCKET", "bucket")], [("JOIN_SECRET", os.environ["JOIN_SECRET"])]
task = sky.Task.from_yaml_config(yaml.safe_load(open("deploy/skypilot.yaml")), bucket, secret)
task.expand_and_validate_workdir()
job = get_global_job_id("sky-2026-01-01-00-00-00-000000", "task", "1", 0, is_managed_job=True)
print(f"export {constants.TASK_ID_ENV_VAR}={job} {constants.SKYPILOT_NUM_NODES}={task.num_nodes}")
print(f"export {constants.SKYPILOT_NODE_IPS}='127.0.0.1\\n127.0.0.2'")
[mount] = task.storage_mounts
run = task.run.replace(mount, f"..{mount}")
print(f"rank={constants.SKYPILOT_NODE_RANK} run={shlex.quote(run)}")""")
    [export_secret] = re.findall(r"^#   (export .*)", text_of("deploy/skypilot.yaml"), re.M)
    (tmp_path / "work").mkdir()
    shutil.copy(f"{TOP}/client/examples/ddp.py", tmp_path / "work")
    said = run_script(
        tmp_path,
        f"""
        {export_secret}
        SKYPILOT_DISABLE_USAGE_COLLECTION=1 python3 read.py >task
        . ./task"""
        + two_nodes("$rank", 'eval "$run"'),
    )
    zero, one = re.findall(r"^weights \w+$", said, re.M)
    assert zero == one and list(tmp_path.glob("checkpoints/1/sky-*/*/*/*.ckpt"))


def pod_script(pod, job):
    """A script that sets the variables of a pod. Its volumes are below the current folder."""
    [container], lines = pod["containers"], []
    for variable in container["env"]:
        value = re.sub(r"\((\w+)\)", r"{\1}", variable.get("value", job))
        if secret := variable.get("valueFrom", {}).get("secretKeyRef"):
            value = f"$(cat {secret['name']}/{secret['key']})"
        value = re.sub("^/", "$PWD/pod/", value)
        lines.append(f'export {variable["name"]}="{value}"')
    return "; ".join(lines)


@pytest.mark.exhaustive
@needs("kubeflow_trainer_api")
def test_kubeflow_trainer(check):
    import yaml
    from kubeflow_trainer_api import models

    text = text_of("deploy/kubernetes/kubeflow.yaml")
    runtime, job, *_ = yaml.safe_load_all(text)
    for thing in (runtime, job):  # from_dict() drops unknown fields
        schema = getattr(models, f"TrainerV1alpha1{thing['kind']}")
        assert schema.from_dict(thing).to_dict() == thing
    assert job["spec"]["runtimeRef"] == {"kind": runtime["kind"], **runtime["metadata"]}
    [nodes] = runtime["spec"]["template"]["spec"]["replicatedJobs"]
    pod = nodes["template"]["spec"]["template"]["spec"]
    commands = "\n".join(re.findall(r"^#   (.*)", text, re.MULTILINE))
    called, trainer = job["metadata"]["name"], job["spec"]["trainer"]
    command = shlex.join(trainer["command"]).replace("$(PET_NNODES)", str(trainer["numNodes"]))
    check(
        f"""
        kubectl() {{ test $1 = apply || {{ mkdir $4; cat >$4/${{6%=*}}; }}; }}
        {commands}
        echo 127.0.0.2 {called}-{nodes["name"]}-0-{{0..1}}.{called} >hosts
        mount --bind hosts /etc/hosts
        {pod_script(pod, called)}
        export PET_NNODES={trainer["numNodes"]}
        """
        + two_nodes("PET_NODE_RANK", command)
    )
