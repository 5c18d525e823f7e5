#!/bin/sh
# Runs a command once on each node. Set GRADFOLD_SERVER, GRADFOLD_TOKEN and GRADFOLD_JOB, and then:
#
#   sbatch deploy/slurm.sbatch gradfold run --nnodes 2 train.py
#
# The server runs outside of the Slurm job. So a requeued job resumes without a shared disk.
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=1
#SBATCH --requeue
#SBATCH --open-mode=append
srun "$@"
