#!/bin/bash
#SBATCH --array=1-3
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --output=logs/resume_%a.log

OUT=results/run_${SLURM_ARRAY_TASK_ID}.txt
if [ -f "$OUT" ]; then
    echo "$OUT exists, skipping"
    exit 0
fi
SCRATCH=${TMPDIR:-/tmp}/$SLURM_JOB_ID
mkdir -p "$SCRATCH"
echo $((SLURM_ARRAY_TASK_ID ** 2)) > "$SCRATCH/out"
cp "$SCRATCH/out" "$OUT"
rm -r "$SCRATCH"
