"""deploy/slurm.sbatch, with a real Slurm of two nodes."""

import os
import re
import shutil

import pytest
from cluster import run_script, text_of
from network import needs_launcher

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
slurmd -D -N a 2>a.log &
slurmd -D -N b 2>b.log &
is() { test "$(squeue --noheader --format %T)" = "$1"; }
"""


@pytest.mark.exhaustive
def test_gradfold_run_resumes_after_a_requeue(tmp_path_factory):
    needs_launcher()
    folder = tmp_path_factory.mktemp("s")
    (folder / "train.py").write_text(
        "import os, signal\n"
        + text_of("client/examples/ddp.py").replace(
            "    opt.step()\n",
            """    opt.step()
    if (rank, step) == (1, 40) and not os.path.exists("waits"):
        os.mkdir("waits")
        signal.pause()
""",
        )
    )
    [command] = re.findall(r"^#   sbatch (.*)", text_of("deploy/slurm.sbatch"), re.M)
    said = run_script(
        folder,
        f"""{SLURM}
        sbatch "$TOP"/{command}
        await test -e waits
        scontrol requeue 1
        await is PENDING
        scontrol update JobId=1 StartTime=now+3  # instead of two minutes
        await is ''
        """,
    )
    assert list(folder.glob("checkpoints/first/*/*/*.ckpt")), said
    zero, one = re.findall(r"^weights \w+$", said, re.M)
    assert zero == one and said.count("step 0:") == 1, said
