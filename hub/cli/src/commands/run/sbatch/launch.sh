# Starts a Slurm script inside a task. `translate.rs` appends a call of `launch`.
forge_job=${FORGE_JOB#j}
export SLURM_JOB_ID="$forge_job"
if [ -n "$SLURM_ARRAY_TASK_ID" ]; then
    # Each task needs a job ID of its own, and an array has at most 10,000.
    export SLURM_ARRAY_JOB_ID="$forge_job" SLURM_JOB_ID="$((forge_job * 10000 + FORGE_TASK))"
fi
SLURM_TMPDIR=$(mktemp -d) || exit
SLURMD_NODENAME=$(uname -n)
export SLURM_TMPDIR SLURMD_NODENAME SLURM_JOB_NODELIST="$SLURMD_NODENAME"
export SLURM_JOBID="$SLURM_JOB_ID" SLURM_SUBMIT_DIR="$PWD"
export SLURM_CPUS_ON_NODE="$FORGE_CPUS" SLURM_JOB_CPUS_PER_NODE="$FORGE_CPUS"
export SLURM_NTASKS=1 SLURM_NTASKS_PER_NODE=1 SLURM_NNODES=1 SLURM_JOB_NUM_NODES=1
export SLURM_PROCID=0 SLURM_LOCALID=0 SLURM_NODEID=0

forge_bin=$(mktemp -d) || exit
PATH=$forge_bin:$PATH
cat > "$forge_bin/srun" <<'END'
#!/bin/sh
while :; do
    case $1 in
        -n | -N | --ntasks | --nodes) [ "$2" = 1 ] || break; shift ;;
        -c | --cpus-per-task) shift ;;
        -[nN]1 | --ntasks=1 | --nodes=1 | -c* | -u | --unbuffered | --exact | --exclusive) ;;
        --cpu*=* | --mem*=* | --gpu*=* | --gres=* | --hint=* | --mpi=* | --export=ALL) ;;
        -*) break ;;
        *) exec "$@" ;;
    esac
    shift
done
echo "srun: $1 is not supported here: srun only starts one process" >&2
exit 2
END
chmod +x "$forge_bin/srun"

# launch COMMAND...
launch() {
    "$@"
    forge_status=$?
    rm -rf "$forge_bin" "$SLURM_TMPDIR"
    exit "$forge_status"
}

# with_log_files STDOUT STDERR OPEN_MODE COMMAND...
with_log_files() {
    forge_stdout=$1
    forge_stderr=$2
    mkdir -p "${1%/*}" "${2%/*}"
    if [ "$3" = truncate ]; then
        : > "$1" 2> "$2"
    fi
    shift 3
    "$@" >> "$forge_stdout" 2>> "$forge_stderr"
    forge_status=$?
    # A failure is explained from the task's own stderr.
    if [ "$forge_status" != 0 ]; then
        tail -n 20 "$forge_stderr" >&2
    fi
    return "$forge_status"
}
