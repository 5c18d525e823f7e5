#!/bin/bash
# Runs `gradfold worker` with these arguments on each node. In a shared directory, run:
#
#   sbatch --time 60 deploy/slurm/elastic.sbatch --job chat python train.py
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
: "${1:?the arguments of gradfold worker are missing}"
# A folder that the user has named is not created, because its mount may be missing.
if [[ -z ${GRADFOLD_CHECKPOINT_DIR:-} ]]; then
    export GRADFOLD_CHECKPOINT_DIR=$PWD/checkpoints
    mkdir -p "$GRADFOLD_CHECKPOINT_DIR"
fi
if [[ $GRADFOLD_CHECKPOINT_DIR == file://?* ]]; then
    GRADFOLD_CHECKPOINT_DIR=${GRADFOLD_CHECKPOINT_DIR#file://}
fi

list_checkpoints()
{
    find "$GRADFOLD_CHECKPOINT_DIR/" -maxdepth 2 -name '*.safetensors' | sort
}

# A server that stays keeps the progress without a file, and `find` cannot list a URL.
needs_new_file=false
if [[ -z ${GRADFOLD_SERVER:-} && $GRADFOLD_CHECKPOINT_DIR != *://* ]]; then
    needs_new_file=true
    checkpoints_before=$(list_checkpoints)
fi

port=
if [[ -z ${GRADFOLD_SERVER:-} ]]; then
    if [[ -n ${SLURM_ARRAY_JOB_ID:-} ]]; then
        echo "cannot run as an array without GRADFOLD_SERVER: each task would train alone" >&2
        exit 2
    fi
    port=$((20000 + SLURM_JOB_ID % 10000)) # jobs that share a node need different ports
    GRADFOLD_SECRET=$(od -An -N32 -tx1 /dev/urandom | tr -d ' \n')
    export GRADFOLD_SECRET
fi

# The server's directory stays, because it has the only copy if the checkpoint folder has failed.
# srun returns 0 if its node fails. So a worker that has finished reports 100 instead.
# shellcheck disable=SC2016 # the node's shell expands these
on_node='trap : TERM; port=$0
    gradfold worker ${port:+--listen "0.0.0.0:$port" --state-dir "$(mktemp -d)"} "$@" && exit 100
    exit $(($? == 100 ? 1 : $?))'
# A step that asks for no number gets all CPUs that the job has on its node. Some versions of srun do
# not inherit the number of sbatch.
cpus=${SLURM_CPUS_PER_TASK:-}
workers=()
for node in $(scontrol show hostnames); do
    # Each command is a step of its own, so that a lost node ends only its step.
    srun --overlap --nodes 1 --ntasks 1 ${cpus:+"--cpus-per-task=$cpus"} --nodelist "$node" \
        sh -c "$on_node" "$port" "$@" &
    workers+=($!)
    export GRADFOLD_SERVER=${GRADFOLD_SERVER:-$node:$port} # the other nodes join the first
done
has_finished=false has_left=false
for worker in "${workers[@]}"; do
    wait "$worker" || case $? in
    100) has_finished=true ;;
    143) has_left=true ;;
    esac
done

if $has_finished; then
    exit 0
fi
if ! $has_left; then
    exit 1
fi
# Slurm itself requeues neither at the time limit, nor a job that ends within its GraceTime.
# A long run without a new file would only repeat itself.
if $needs_new_file && ((SECONDS > 600)) && [[ $(list_checkpoints) == "$checkpoints_before" ]]; then
    echo "the job is not requeued: it has written no checkpoint in $SECONDS s" >&2
else
    # The id of an array's last task would mean the whole array.
    scontrol requeue "${SLURM_ARRAY_JOB_ID:-$SLURM_JOB_ID}${SLURM_ARRAY_TASK_ID:+_$SLURM_ARRAY_TASK_ID}"
fi
exit 1
