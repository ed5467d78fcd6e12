#!/bin/bash
#SBATCH --array=0-2
#SBATCH --cpus-per-task=2
#SBATCH --mem-per-cpu=100
#SBATCH --time=0-01:00
#SBATCH --output=/dev/null

export OMP_NUM_THREADS=$SLURM_CPUS_PER_TASK
FILES=(reads/*.fa)
FILE=${FILES[$SLURM_ARRAY_TASK_ID]}
mkdir -p rna
srun tr T U < "$FILE" > "rna/$(basename "$FILE" .fa).${OMP_NUM_THREADS}x${SLURM_MEM_PER_CPU}.fa"
