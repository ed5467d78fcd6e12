#!/bin/bash
#SBATCH --array=0-3
#SBATCH -c1
#SBATCH -o logs/grid_%a.out -e logs/grid_%a.err
set -euo pipefail

RATES=(0.1 0.9)
SIZES=(16 32)
RATE=${RATES[$((SLURM_ARRAY_TASK_ID / 2))]}
SIZE=${SIZES[$((SLURM_ARRAY_TASK_ID % 2))]}
mkdir -p "runs/${RATE}_$SIZE"
echo "{\"rate\": $RATE, \"size\": $SIZE}" | tee "runs/${RATE}_$SIZE/settings.json"
if [ "$RATE $SIZE" = "0.9 32" ]; then
    echo "The run has diverged" >&2
    exit 1
fi
