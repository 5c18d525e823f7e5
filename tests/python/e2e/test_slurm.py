"""deploy/slurm/torchrun.sbatch and plain srun, with a real Slurm of two nodes."""

import os
import re
import shutil

import pytest
from cluster import run_script, text_of
from test_recipes import weights_in, write_interrupted_example

pytest.importorskip("torch")
pytestmark = pytest.mark.skipif(
    os.getuid() != 0 or not all(map(shutil.which, ("slurmctld", "slurmd", "sbatch"))),
    reason="needs root, and the Debian packages slurmctld, slurmd and slurm-client",
)

SLURM = """
export SLURM_CONF=$PWD/slurm.conf
cat >slurm.conf <<END
ClusterName=test
SlurmctldHost=localhost
AuthType=auth/none
CredType=cred/none
ProctrackType=proctrack/linuxproc
MailProg=/bin/true
StateSaveLocation=$PWD/state
SlurmdSpoolDir=$PWD/%n
SlurmctldPidFile=$PWD/pid
SlurmdPidFile=$PWD/%n.pid
SchedulerParameters=sched_interval=1,batch_sched_delay=0
NodeName=a NodeHostname=localhost Port=7001
NodeName=b NodeHostname=localhost Port=7002
PartitionName=all Nodes=a,b Default=YES
END
echo 127.0.0.1 localhost a b >hosts
mount --bind hosts /etc/hosts
mkdir state a b
slurmctld -D 2>slurmctld.log &
for node in a b; do  # with its own host name, each node is a machine for the backend
    unshare --uts sh -c "hostname $node; exec slurmd -D -N $node" 2>$node.log &
done
is() { test "$(squeue --noheader --format %T)" = "$1"; }
no_server_runs() { ! pgrep --runstates D,R,S gradfoldd >/dev/null; }
"""


@pytest.mark.exhaustive
def test_the_recipe_resumes_after_a_requeue(tmp_path_factory):
    folder = tmp_path_factory.mktemp("s")
    write_interrupted_example(folder / "train.py", "signal.pause()")
    [command] = re.findall(r"^#   sbatch (.*)", text_of("deploy/slurm/torchrun.sbatch"), re.M)
    said = run_script(
        folder,
        f"""{SLURM}
        sbatch "$TOP"/{command}
        await test -e interrupted
        scontrol requeue 1
        await is PENDING
        scontrol update JobId=1 StartTime=now+3  # instead of two minutes
        await is ''
        await no_server_runs
        """,
    )
    zero, one = weights_in(said)
    assert zero == one and said.count("step 0:") == 1, said
    assert "rank 1 resumes from step 101" in said, said


@pytest.mark.exhaustive
def test_srun_starts_the_ranks_without_torchrun(tmp_path_factory):
    said = run_script(
        tmp_path_factory.mktemp("s"),
        f"""{SLURM}
        export MASTER_ADDR=a MASTER_PORT=29500 WORLD_SIZE=4
        srun --nodes 2 --ntasks 4 --overcommit \\
            sh -c 'RANK=$SLURM_PROCID exec python3 "$TOP/client/examples/ddp.py"'
        await no_server_runs
        """,
    )
    assert weights_in(said) == 4 * weights_in(said)[:1] != [], said
