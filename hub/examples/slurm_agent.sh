#!/bin/sh
# Runs an agent in a Slurm allocation, until it is idle or the time is up:
#   sbatch --cpus-per-task=16 --mem=32G slurm_agent.sh TOKEN_FILE PROJECT
#SBATCH --job-name=forge-agent
#SBATCH --time=4:00:00
set -eu
# Load the modules or the environment that tasks need here. Keep --time-limit a little below --time.
exec forge agent run --token-file "$1" --allow-commands "$2" \
    --cpus "$SLURM_CPUS_PER_TASK" --memory "${SLURM_MEM_PER_NODE}MiB" \
    --exit-when-idle "${IDLE:-5m}" --time-limit 3h58m --drain-timeout 10m
