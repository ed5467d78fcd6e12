#!/bin/bash -e
#SBATCH --job-name="count reads"     # shown in the queue
#SBATCH --partition=main             # don't use the debug partition
#SBATCH --output=logs/%x_%A_%a.out
#SBATCH --error=logs/%x_%A_%a.err
#SBATCH --array=1-3%2
#SBATCH --mail-type=NONE
#SBATCH --mail-user=someone@example.org

cd "$SLURM_SUBMIT_DIR"
SAMPLE=$(sed -n "${SLURM_ARRAY_TASK_ID}p" samples.txt)
echo "Processing $SAMPLE" >&2
grep -c '>' "reads/${SAMPLE}.fa" > "results/${SAMPLE}.count"
