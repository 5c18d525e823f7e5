#!/bin/sh
# Runs a command once on each node. The nodes need no server. In a shared directory, run:
#
#   sbatch deploy/slurm.sbatch gradfold run --job first --resume --nnodes 2 train.py
#
# A requeued job resumes from ./checkpoints, also on other nodes. So does a new Slurm job with the
# same --job. Without that option, each Slurm job is a training run of its own.
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=1
#SBATCH --requeue
#SBATCH --open-mode=append
set -eu
export GRADFOLD_JOB="${GRADFOLD_JOB:-slurm-$SLURM_JOB_ID}"
export GRADFOLD_CHECKPOINT_DIR="${GRADFOLD_CHECKPOINT_DIR:-$PWD/checkpoints}"

secret=$(openssl rand -hex 16)
port=$((20000 + SLURM_JOB_ID % 10000)) # jobs that share a node need different ports
hosts=$(scontrol show hostnames | sed "s/$/:$port/" | paste -s -d ,)
export GRADFOLD_JOIN="$secret@$hosts"
srun "$@"
