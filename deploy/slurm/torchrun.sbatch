#!/bin/sh
# Runs torchrun once on each node, with the arguments of this script. A program that calls
# init_process_group("gradfold") needs no server. In a shared directory, run:
#
#   sbatch deploy/slurm/torchrun.sbatch --nproc-per-node 1 train.py
#
# A requeued job resumes if the program loads its own checkpoint, as client/examples/ddp.py does.
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=1
#SBATCH --requeue
#SBATCH --open-mode=append
set -eu
first=$(scontrol show hostnames | head -n 1)
port=$((20000 + SLURM_JOB_ID % 10000)) # jobs that share a node need different ports
# shellcheck disable=SC2016 # each node expands its own SLURM_NODEID
srun --kill-on-bad-exit sh -c 'exec torchrun --node-rank "$SLURM_NODEID" "$@"' sh \
    --nnodes "$SLURM_JOB_NUM_NODES" --master-addr "$first" --master-port "$port" "$@"
