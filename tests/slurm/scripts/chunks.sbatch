#!/bin/bash
# Many short runs, ten to a task.
#SBATCH --array 0-25:10
#SBATCH --time 5:00
#SBATCH --output chunk_%a.out

END=$((SLURM_ARRAY_TASK_ID + SLURM_ARRAY_TASK_STEP - 1))
for run in $(seq "$SLURM_ARRAY_TASK_ID" "$END"); do
    echo "$SLURM_JOB_NAME: run $run; the last task is $SLURM_ARRAY_TASK_MAX"
done
