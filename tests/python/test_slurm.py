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
    reason="needs root, and the Debian packages slurmctld, slurmd and slurm-client")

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
mkdir state a b
slurmctld -D 2>slurmctld.log &
slurmd -D -N a 2>a.log &
slurmd -D -N b 2>b.log &
is() { test "$(squeue --noheader --format %T)" = "$1"; }
serve '*'
"""
# Worker 1 waits for the requeue in step 12. After the requeue, it dies in step 22.
PROGRAM = """
import os, signal, sys, torch
import gradfold.torch
gradfold.torch._patience.FIRST_REPORT = 1
rank = int(os.environ.get("GRADFOLD_RANK", os.environ["SLURM_PROCID"]))
model = torch.nn.Linear(3, 1)
opt = torch.optim.SGD(model.parameters(), lr=0.01)

def train(step):
    if rank == 1 and step >= 12 and not os.path.exists("waits"):
        os.mkdir("waits")
        signal.pause()
    if rank == 1 and step >= 22 and not os.path.exists("dead"):
        os.mkdir("dead")
        os.kill(os.getpid(), signal.SIGKILL)
    opt.zero_grad()
    model(torch.ones(1, 3) + rank).square().sum().backward()
    opt.step()

if sys.argv[1] == "diloco":
    with gradfold.torch.DiLoCo(opt, model, rounds=15, sync_every=2, min_workers=2,
                               overlap=False) as outer:
        first = 2 * outer.round
        while not outer.done:
            train(2 * outer.round)
else:
    opt = gradfold.torch.DistributedOptimizer(opt, model)
    first = opt.round
    for step in opt.steps(30):
        train(step)
print(f"worker {rank} began at {first} and has {model.weight.tolist()}", flush=True)
signal.pause()  # the end of the batch file would kill the other worker
"""
AGAIN = "GRADFOLD_RANK=1 GRADFOLD_WORLD_SIZE=2 srun --jobid 1 --overlap --nodes 1 --ntasks 1"


@pytest.mark.training
@pytest.mark.parametrize("how", ["steps", "diloco"])
def test_a_training_continues_after_a_requeue_and_a_killed_task(tmp_path_factory, how):
    folder = tmp_path_factory.mktemp("s")  # short, for Unix sockets
    (folder / "train.py").write_text(PROGRAM)
    said = run_script(folder, f"""{SLURM}
        sbatch "$TOP/deploy/slurm.sbatch" python3 train.py {how}
        await test -e waits
        scontrol requeue 1
        await is PENDING
        scontrol update JobId=1 StartTime=now+3  # instead of two minutes
        await test -e dead
        test {how} = diloco || await grep -q '{AGAIN}' slurm-1.out
        {AGAIN} --nodelist b python3 train.py {how} >again.out 2>&1 &
        await grep -qs 'began at' again.out
        await grep -q 'began at' slurm-1.out""")
    zero, one = sorted(re.findall(r"worker (\d) began at (\d+) and has (.*)", said))
    assert int(zero[1]) > 0 and int(one[1]) > 12 and zero[2] == one[2], said


@pytest.mark.training
def test_gradfold_run_continues_after_a_requeue(tmp_path_factory):
    needs_launcher()
    folder = tmp_path_factory.mktemp("s")
    (folder / "train.py").write_text("import os, signal\n" + text_of(
        "client/examples/ddp.py").replace("    opt.step()\n", """    opt.step()
    if (rank, step) == (1, 40) and not os.path.exists("waits"):
        os.mkdir("waits")
        signal.pause()
"""))
    [command] = re.findall(r"^#   sbatch (.*)", text_of("deploy/slurm.sbatch"), re.M)
    said = run_script(folder, f"""{SLURM}
        GRADFOLD_JOB=ddp sbatch "$TOP"/{command}
        await test -e waits
        scontrol requeue 1
        await is PENDING
        scontrol update JobId=1 StartTime=now+3  # instead of two minutes
        await is ''
        """)
    zero, one = re.findall(r"^weights \w+$", said, re.M)
    assert zero == one and said.count("step 0:") == 1, said


def test_a_forgotten_srun_is_told(tmp_path_factory):
    folder = tmp_path_factory.mktemp("s")
    (folder / "train.py").write_text(PROGRAM)
    run_script(folder, f"""{SLURM}
        sed 's/^srun //' "$TOP/deploy/slurm.sbatch" >forgotten
        sbatch forgotten python3 train.py diloco
        await grep -qs 'put srun before' slurm-1.out""")
