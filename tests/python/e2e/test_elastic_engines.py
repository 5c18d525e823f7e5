"""deploy/slurm/elastic.sbatch and deploy/ray/elastic.py, on a real Slurm and a real Ray.

Each training loses a node, and then all nodes with their disks."""

import importlib.util
import os
import re
import shlex
import shutil

import pytest
from cluster import run_script
from pages import pasted

pytestmark = pytest.mark.exhaustive
needs_slurm = pytest.mark.skipif(
    os.getuid() != 0 or not all(map(shutil.which, ("slurmctld", "slurmd", "sbatch"))),
    reason="needs root, and the Debian packages slurmctld, slurmd and slurm-client",
)

# A worker stays slow until the file "fast" exists, so that each fault meets a running training.
TRAIN = """
import hashlib, os, socket, time
import numpy as np
import gradfold

folder = os.environ["TEST_FOLDER"]
state = {"weights": np.zeros(30_000)}  # large enough for several servers
loop = gradfold.ElasticLoop(None, "chat", state, state["weights"], microbatches=6)
for step in loop.steps(300):
    for index in loop.microbatches():
        if not os.path.exists(f"{folder}/fast"):
            time.sleep(0.3)
        loop.push(index, state["weights"] - np.random.default_rng([step, index]).random(30_000))
    state["weights"] -= 0.001 * loop.mean()
    with open(f"{folder}/steps", "a") as file:
        print(socket.gethostname(), step, file=file)
with open(f"{folder}/hashes", "a") as file:
    print(hashlib.sha256(state["weights"]).hexdigest(), file=file)
"""

# `boot NUMBER SCRIPT` starts a node with its own address, processes and disk. `lose` kills nodes.
NODES = """
export CUDA_VISIBLE_DEVICES=
export TEST_FOLDER=$PWD
arguments="--job chat python train.py"
ln -s "$TOP/deploy" .
unset GRADFOLDD_LOCAL
touch fast; gradfold worker $arguments; mv hashes undisturbed; rm fast; : >steps

ip link add name switch up type bridge
ip address add 10.9.0.100/24 dev switch
{ echo 127.0.0.1 localhost; for i in {1..9}; do echo 10.9.0.$i n$i; done; } >hosts
mount --bind hosts /etc/hosts
boot() {
    unshare --net --uts --pid --kill-child --mount-proc bash -ec "
        hostname n$1; mount -t tmpfs disk /dev/shm; touch n$1.booted
        until ip link set eth0 up 2>/dev/null; do sleep 0.1; done
        ip link set lo up; ip address add 10.9.0.$1/24 dev eth0; ip route add default dev eth0
        $2 & wait" &>n$1.log &
    pids[$1]=$!
    await test -e n$1.booted
    ip link add name n$1 up master switch type veth peer name eth0 netns $!
}
lose() { for i; do kill -9 ${pids[$i]}; done; }
has_steps() { (($(grep -c "^n$1 " steps) >= $2)); }
trains() { await has_steps $1 $(($(grep -c "^n$1 " steps) + 3)); }
export TMPDIR=/dev/shm
"""

SLURM = """
export SLURM_CONF=$PWD/slurm.conf
cat >slurm.conf <<END
ClusterName=test
SlurmctldHost=localhost(10.9.0.100)
AuthType=auth/none
CredType=cred/none
ProctrackType=proctrack/linuxproc
MailProg=/bin/true
StateSaveLocation=$PWD/state
SlurmdSpoolDir=/dev/shm
SlurmctldPidFile=$PWD/pid
SlurmdPidFile=$PWD/%n.pid
SchedulerParameters=sched_interval=1,batch_sched_delay=0
NodeName=n[1-5]
PartitionName=all Nodes=ALL Default=YES
END
mkdir state
slurmctld -D 2>slurmctld.log &
is() { test "$(squeue --noheader --states all --format %T | sort -u)" = "$1"; }
is_idle() { test "$(sinfo --noheader --nodes n$1 --format %t)" = idle; }
add() { for i; do boot $i "slurmd -D"; await is_idle $i; done; }
remove() { for i; do lose $i; scontrol update NodeName=n$i State=DOWN Reason=lost; done; }
"""


def check_training(tmp_path_factory, script):
    """At the total loss, the script moves "steps" to "before"."""
    folder = tmp_path_factory.mktemp("e")
    (folder / "train.py").write_text(TRAIN)
    output = run_script(folder, NODES + script)

    def steps_in(name):
        return [int(step) for step in re.findall(r" (\d+)", (folder / name).read_text())]

    assert min(steps_in("steps")) == max(steps_in("before")) + 1, output
    hashes = (folder / "hashes").read_text().split()
    assert set(hashes) == {(folder / "undisturbed").read_text().strip()}, output


@needs_slurm
def test_slurm_requeues_at_the_time_limit_and_resumes_on_other_nodes(tmp_path_factory):
    check_training(
        tmp_path_factory,
        f"""{SLURM}
        add 1 2 3
        sbatch --time 4 "$TOP/deploy/slurm/elastic.sbatch" $arguments
        trains 1; trains 3; remove 3; trains 1
        await is PENDING
        remove 1 2
        mv steps before; touch fast
        add 4 5
        scontrol update JobId=1 StartTime=now+3  # instead of two minutes
        await is COMPLETED
        """,
    )


@needs_slurm
def test_a_cancelled_slurm_job_saves_and_an_array_resumes_it(tmp_path_factory):
    check_training(
        tmp_path_factory,
        f"""{SLURM}
        add 1 2
        {pasted("docs/deploy.md", "sbatch --time 60")}
        trains 1; trains 2
        scancel 1
        await is CANCELLED
        mv steps before; touch fast
        array() {{ sbatch --wait --array 1-2 --nodes 1 deploy/slurm/elastic.sbatch $arguments; }}
        array || grep 'each task would train alone' slurm-*_1.out
        test ! -e steps
        TMPDIR=$PWD GRADFOLDD_LISTEN=0.0.0.0:7433 serve chat
        GRADFOLD_SERVER=10.9.0.100:7433 array
        """,
    )


@pytest.mark.skipif(not importlib.util.find_spec("ray"), reason="needs Ray")
def test_ray_replaces_a_lost_worker_and_a_new_cluster_resumes(tmp_path_factory):
    command = pasted("docs/deploy.md", "deploy/ray/elastic.py")
    command = command.replace("s3://bucket/jobs", "local://$TEST_FOLDER/checkpoints")
    check_training(
        tmp_path_factory,
        f"command={shlex.quote(command)}"
        + """
        export RAY_USAGE_STATS_ENABLED=0 RAY_worker_niceness=0
        ray get-auth-token --generate >/dev/null
        mkdir checkpoints project && cp train.py project
        mkdir project/deploy && cp -r deploy/ray project/deploy
        start="ray start --num-cpus 1 --object-store-memory 100000000"
        boot_head() {
            boot $1 "$start --head --include-dashboard false; touch n$1.ready; cd project; {
                set +e; $command
                echo \\$? >../n$1.status; } &>../n$1.out"
            await test -e n$1.ready
        }
        ends_with() { await test -s n$1.status; test $(<n$1.status) = $2; }
        boot_head 1
        boot 2 "$start --block --address 10.9.0.1:6379"
        trains 2; lose 2
        boot 3 "$start --block --address 10.9.0.1:6379"
        trains 3
        kill $(pgrep -f '^[^ ]*python[^ ]* deploy/ray/elastic.py')
        ends_with 1 143
        lose 3  # the head has ended with its script
        mv steps before; touch fast
        boot_head 4  # the other workers never get a node
        ends_with 4 0
        """,
    )
