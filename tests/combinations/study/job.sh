#!/bin/sh
#SBATCH --mem=200M
#SBATCH --output=/dev/null
python3 model.py "${SLURM_ARRAY_TASK_ID:-summarize}"
