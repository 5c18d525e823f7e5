#!/bin/sh
# Runs a command once on each node. Set GRADFOLD_SERVER, GRADFOLD_TOKEN and GRADFOLD_JOB, and then:
#
#   sbatch deploy/slurm.sbatch gradfold run --machines 2 train.py
#
# A program with an optimizer of gradfold needs only `python3 train.py` as the command.
# The server runs outside of the Slurm job. So a requeued job continues without a checkpoint.
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=1
#SBATCH --requeue
#SBATCH --open-mode=append
srun "$@"
