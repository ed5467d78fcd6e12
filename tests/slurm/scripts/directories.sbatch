#!/bin/bash -l
#SBATCH --array=1-2
#SBATCH --ntasks-per-node=1
#SBATCH --export=ALL,SOLVER=jacobi
#SBATCH --output=logs/case.%j.out

DIR=$(find cases -mindepth 1 -type d | sort | sed -n "${SLURM_ARRAY_TASK_ID}p")
cd "$DIR" || exit 1
srun -n 1 --exact seq "$(cat input.dat)" > "$SOLVER.dat"
echo "Job $SLURM_JOB_ID has finished $DIR"
