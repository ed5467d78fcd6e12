#!/bin/bash
#SBATCH --array=1-2
#SBATCH --ntasks=4
#SBATCH --output=logs/mpi_%a.out

srun printenv SLURM_PROCID | sort
