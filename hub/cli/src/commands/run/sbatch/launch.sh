# Starts a Slurm script inside a task. `translate.rs` appends the calls of these functions.
forge_job=${FORGE_JOB#j}
export SLURM_JOB_ID="$forge_job"
if [ -n "$SLURM_ARRAY_TASK_ID" ]; then
    # Each task needs a job ID of its own, and an array has at most 10,000.
    export SLURM_ARRAY_JOB_ID="$forge_job" SLURM_JOB_ID="$((forge_job * 10000 + FORGE_TASK))"
fi
SBATCH_SPOOL=$(mktemp -d) && SLURM_TMPDIR=$(mktemp -d) || exit
SLURMD_NODENAME=$(uname -n)
export SBATCH_SPOOL SLURM_TMPDIR SLURMD_NODENAME SLURM_JOB_NODELIST="$SLURMD_NODENAME" SLURM_NODELIST="$SLURMD_NODENAME"
export SLURM_JOBID="$SLURM_JOB_ID" SLURM_SUBMIT_DIR="${SLURM_SUBMIT_DIR:-$PWD}" SLURM_JOB_USER="$USER"
export SLURM_CPUS_ON_NODE="$FORGE_CPUS" SLURM_JOB_CPUS_PER_NODE="$FORGE_CPUS" SLURM_TASKS_PER_NODE="${SLURM_NTASKS:-1}"
[ -z "$FORGE_GPUS" ] || export SLURM_GPUS_ON_NODE="$FORGE_GPUS"
export SLURM_NNODES=1 SLURM_JOB_NUM_NODES=1 SLURM_PROCID=0 SLURM_LOCALID=0 SLURM_NODEID=0
PATH=$SBATCH_SPOOL:$PATH
printf %b "$SBATCH_SCRIPT" > "$SBATCH_SPOOL/slurm_script" || exit
unset SBATCH_SCRIPT SBATCH_LAUNCH
exec 3>&1 4>&2

# define NAME CODE: gives the script a command. `refuse` ends the task, because a script goes on after most errors.
define() {
    printf '%s\n' '#!/bin/sh' 'refuse() { echo "forge: $1" > "$SBATCH_SPOOL/refusal"; kill 0; exit 1; }' "$2" \
        > "$SBATCH_SPOOL/$1"
}

define srun '
count=${SLURM_NTASKS:-1}
while :; do
    case $1 in
        -n | --ntasks) count=$2; shift ;;
        -n*) count=${1#-n} ;;
        --ntasks=*) count=${1#*=} ;;
        -N | --nodes) [ "$2" = 1 ] || refuse "srun has only one node here"; shift ;;
        -c | --cpus-per-task | -J | --job-name) shift ;;
        -N1 | --nodes=1 | -c* | -J* | -u | --unbuffered | --exact | --exclusive | --overlap) ;;
        --cpu*=* | --mem*=* | --gpu*=* | --gres=* | --hint=* | --job-name=* | --mpi=* | --export=ALL) ;;
        -*) refuse "srun $1 is not supported" ;;
        *) break ;;
    esac
    shift
done
[ "$count" = 1 ] || refuse "srun starts only one process here, not $count; use srun -n 1, or mpirun"
exec "$@"'

in_place() {
    define sbatch "exec $SBATCH_CLIENT sbatch \"\$@\""
    define scancel '
    for id; do
        [ -z "$SLURM_ARRAY_TASK_ID" ] || [ "$id" != "$SLURM_JOB_ID" ] || id=${SLURM_ARRAY_JOB_ID}_$SLURM_ARRAY_TASK_ID
        shift; set -- "$@" "$id"
    done
    exec '"$SBATCH_CLIENT"' cancel "$@" > /dev/null'
    # Slurm would take this job's ID for one of its own.
    for forge_name in sacct scontrol squeue; do
        define $forge_name "echo '$forge_name: this is not a job of Slurm' >&2; exit 1"
    done
    # Unlike the PATH, functions survive a login shell.
    for forge_name in srun sbatch scancel sacct scontrol squeue; do
        eval "$forge_name() { \"\$SBATCH_SPOOL/$forge_name\" \"\$@\"; }; export -f $forge_name"
    done
}

in_copy() {
    for forge_name in module ml spack conda mamba activate sbatch; do
        define $forge_name "refuse '$forge_name needs a shared disk; remove it, and name any software with --conda or --image'"
    done
}

# copy_to FILE NAME: copies a new pipe to a file and to stdout, until the script's last words.
copy_to() {
    mkfifo "$SBATCH_SPOOL/$2"
    (trap '' TERM; exec tee -a "$1" < "$SBATCH_SPOOL/$2" 3>&- 4>&-) &
    forge_copiers="$forge_copiers $!"
}

# log_to STDOUT STDERR OPEN_MODE
log_to() {
    mkdir -p "${1%/*}/" "${2%/*}/" && true >> "$1" 2>> "$2" || finish 1
    [ "$3" = append ] || true > "$1" 2> "$2"
    copy_to "$1" stdout
    exec 3> "$SBATCH_SPOOL/stdout" 4>&3
    if [ "$1" != "$2" ]; then
        copy_to "$2" stderr >&2
        exec 4> "$SBATCH_SPOOL/stderr"
    fi
}

# launch INTERPRETER NAME ARGUMENT...
launch() {
    forge_interpreter=$1
    shift 2
    chmod +x "$SBATCH_SPOOL"/*
    trap : TERM
    $forge_interpreter "$SBATCH_SPOOL/slurm_script" "$@" >&3 2>&4 3>&- 4>&-
    forge_status=$?
    if [ -e "$SBATCH_SPOOL/refusal" ]; then
        cat "$SBATCH_SPOOL/refusal" >&4
        forge_status=127
    fi
    finish $forge_status
}

# finish STATUS
finish() {
    exec 3>&- 4>&-
    # The wait is limited, because a process in the background may keep a pipe open.
    forge_waits=0
    for forge_copier in $forge_copiers; do
        while kill -0 "$forge_copier" 2> /dev/null && [ $((forge_waits += 1)) -le 250 ]; do
            command -p sleep 0.02
        done
    done
    rm -rf "$SBATCH_SPOOL" "$SLURM_TMPDIR"
    trap - TERM
    [ "$1" != 143 ] || kill $$
    exit "$1"
}
