#!/usr/bin/env python3
#SBATCH --job-name=seeds
#SBATCH --array=1-3
#SBATCH --mem=1G
#SBATCH --output=logs/%x-%a.log

import os
import sys

sys.path.append(os.getcwd())
from model import simulate

seed = int(os.environ["SLURM_ARRAY_TASK_ID"])
with open(f"results/seed_{seed}.csv", "w") as file:
    print(seed, simulate(seed), sep=",", file=file)
print("Memory:", os.environ["SLURM_MEM_PER_NODE"])
