#!/bin/bash
# Runs an elastic worker and a server on each node. In a shared directory, run:
#
#   sbatch --time 60 deploy/elastic.sbatch gradfold worker --job chat python train.py
#
# Two minutes before the time limit, and at a preemption, the workers get SIGTERM. They save to the
# checkpoint folder, and the job requeues itself. If GRADFOLD_SERVER is set, no server is started.
# "Slurm" in docs/deploy.md is the guide.
#SBATCH --nodes=1-4
#SBATCH --ntasks-per-node=1
#SBATCH --no-kill
#SBATCH --signal=TERM@120
#SBATCH --requeue
#SBATCH --open-mode=append
set -eu
: "${1:?the command of the workers is missing}"
# A folder that the user has named is not created, because its mount may be missing.
if [[ -z ${GRADFOLD_CHECKPOINT_DIR:-} ]]; then
    export GRADFOLD_CHECKPOINT_DIR=$PWD/checkpoints
    mkdir -p "$GRADFOLD_CHECKPOINT_DIR"
fi
mapfile -t nodes < <(scontrol show hostnames)

# on NODE COMMAND...: each process is a step of its own, so that a lost node ends only its steps.
on()
{
    srun --overlap --nodes 1 --ntasks 1 --cpus-per-task "${SLURM_CPUS_PER_TASK:-1}" --nodelist "$@"
}

start_servers()
{
    local port=$((20000 + SLURM_JOB_ID % 10000)) # jobs that share a node need different ports
    export GRADFOLDD_IDENTITY=${GRADFOLDD_IDENTITY:-$HOME/.local/state/gradfold-slurm}
    mkdir -p "$(dirname "$GRADFOLDD_IDENTITY")"
    gradfoldctl token init "$GRADFOLDD_IDENTITY" >/dev/null
    GRADFOLD_TOKEN=$(gradfoldctl token new --quiet --job '*')
    GRADFOLD_SERVER=$(printf "%s:$port\n" "${nodes[@]}" | paste -sd,)
    export GRADFOLD_TOKEN GRADFOLD_SERVER
    for node in "${nodes[@]}"; do
        # A server ignores SIGTERM, because the workers need it to leave. SIGINT stops it.
        # Its directory stays, because that has the only copy if the checkpoint folder has failed.
        # shellcheck disable=SC2016 # each node makes its own directory
        on "$node" sh -c 'trap "" TERM; trap : INT; state=$(mktemp -d) || exit
            echo "the server on $SLURMD_NODENAME keeps its state in $state"
            gradfoldd --state-dir "$state" "$@"' sh \
            --listen "0.0.0.0:$port" --admin off --local token --log-level warn &
    done
}

list_checkpoints()
{
    find "$GRADFOLD_CHECKPOINT_DIR/" -maxdepth 2 -name '*.safetensors' | sort
}

checkpoints_before="not compared"
if [[ -z ${GRADFOLD_SERVER:-} ]]; then
    checkpoints_before=$(list_checkpoints)
    if [[ -n ${SLURM_ARRAY_JOB_ID:-} ]]; then
        echo "cannot run as an array without GRADFOLD_SERVER: each task would train alone" >&2
        exit 2
    fi
    start_servers
fi

workers=()
for node in "${nodes[@]}"; do
    # srun returns 0 if its node fails. So a worker that has finished reports 100 instead.
    # shellcheck disable=SC2016 # the node's shell expands the status
    on "$node" sh -c 'trap : TERM; "$@" && exit 100; exit $(($? == 100 ? 1 : $?))' sh "$@" &
    workers+=($!)
done
has_finished=false has_left=false
for worker in "${workers[@]}"; do
    wait "$worker" || case $? in
    100) has_finished=true ;;
    143) has_left=true ;;
    esac
done

# The id of an array's last task would mean the whole array.
job=${SLURM_ARRAY_JOB_ID:-$SLURM_JOB_ID}${SLURM_ARRAY_TASK_ID:+_$SLURM_ARRAY_TASK_ID}
while [[ $(jobs -r) ]]; do # repeated, because a server may still be starting
    scancel --signal INT "$job"
    sleep 1
done
if $has_finished; then
    exit 0
fi
# Slurm itself requeues neither at the time limit, nor a job that ends within its GraceTime.
# A long run without a new file would only repeat itself.
if $has_left && ((SECONDS > 600)) && [[ $(list_checkpoints) == "$checkpoints_before" ]]; then
    echo "the job is not requeued: it has written no checkpoint in $SECONDS s" >&2
elif $has_left; then
    scontrol requeue "$job"
fi
exit 1
