#!/bin/bash
#SBATCH -J table
#SBATCH -N 1 -n 1
#SBATCH -t 10
#SBATCH -a 1,3-4,7
#SBATCH -o logs/table-%3a.txt
##SBATCH --gres=gpu:1

name=$(awk -v id="$SLURM_ARRAY_TASK_ID" '$1==id {print $2}' config.tsv)
rate=$(awk -v id="$SLURM_ARRAY_TASK_ID" '$1==id {print $3}' config.tsv)
#SBATCH --nodes=4
echo "$name has rate $rate, in tasks $SLURM_ARRAY_TASK_MIN to $SLURM_ARRAY_TASK_MAX"
