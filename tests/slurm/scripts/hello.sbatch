#!/bin/bash
#SBATCH --job-name=hello
#SBATCH --array=0-2
#SBATCH --nodes=1
#SBATCH --ntasks=1
#SBATCH --time=00:05:00
#SBATCH --mem=200M

echo "I am task $SLURM_ARRAY_TASK_ID of $SLURM_ARRAY_TASK_COUNT in $SLURM_JOB_NAME ($SLURM_ARRAY_JOB_ID)"
echo "This goes to the same file" >&2
