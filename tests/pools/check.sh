#!/usr/bin/env bash
# Runs pools of the binary $FORGE on real engines:   check.sh slurm|kubernetes|ssh [SCENARIO…]   See README.md.
set -Eeuo pipefail
here=$(cd "$(dirname "$0")" && pwd)
engine=${1:?expected slurm, kubernetes or ssh}
shift

if [ -z "${RIG:-}" ]; then
    case $engine in
    kubernetes) rig=kubernetes.sh tools='containerd runc busybox etcd kube-apiserver kubelet kubectl' ;;
    *) rig=slurm-ssh.sh tools='slurmctld slurmd sbatch munged sshd modulecmd' ;;
    esac
    for tool in $tools ip jq; do
        command -v "$tool" > /dev/null || exec "$here/../support/skip" "the $engine pool requires $tool"
    done
    [ $UID = 0 ] || exec "$here/../support/skip" "the $engine pool requires root"
    # Kubernetes runs under other user IDs, which may not be able to read the repository.
    stage=$(mktemp -d)
    trap 'rm -rf "$stage"' EXIT
    cp "$here"/*.sh "$here"/../hosts/{expect,kubernetes}.sh "$stage"
    cp "$FORGE" "$stage/forge"
    chmod -R a+rX "$stage"
    cd "$stage"
    PATH=$stage:$PATH "./$rig" "$stage/check.sh" "$engine" "$@"
    exit
fi

trap 'echo "FAIL check.sh, line $LINENO: $BASH_COMMAND" >&2' ERR
trap '[ $? = 0 ] || { set +e; forge explain last; leftovers; tail -n 15 pool.log .local/state/forge/pools/*/*.log; }' EXIT
unset "${!XDG_@}" "${!FORGE_@}"
export HOME=$RIG TMPDIR=$RIG
. "$here/expect.sh"
. "$here/engines.sh"
"use_$engine"

# The rigs have a PID namespace, so these are the pool's agents.
agents() { pgrep -f '^[^ ]*forge agent run' || true; }
pool_has() { forge pool list -o json | jq --exit-status ".data[0] | $1"; }
is_at_work() { pool_has '.running >= 2' && pgrep -fx 'sleep 1.01'; }
is_empty() { [ -z "$(agents)" ] && [ -z "$(leftovers)" ]; }
is_explained() { [[ $(forge explain last) =~ $1 ]]; }

start_hub() {
    forge hub start --listen 127.0.0.1:7400 >> hub.log 2>&1 &
    hub=$!
    within 120 forge pool list
}

# start_pool OPTION…
start_pool() {
    : > ready.json
    forge pool run "$engine" --max 3 --cpus 4 --memory 4GiB --time-limit 1h --exit-when-idle 6s "$@" > ready.json 2>> pool.log &
    pool=$!
    within 60 grep ready ready.json
}

stop_pool() {
    kill "$pool"
    wait "$pool"
}

crash() {
    kill -9 "$1"
    wait "$1" 2> /dev/null || true
}

# job_survives FAULT: runs 200 tasks, starting without agents, and calls FAULT while several machines are at work.
job_survives() {
    start_pool "${options[@]}"
    forge run --detach -o id --each n=1..200 --memory 64MiB --stdout '{n}' -- sh -c 'sleep 1.01; echo $(($0 * $0))' '{n}' > /dev/null
    within 180 is_at_work
    "$1"
    timeout 400 forge job wait last > /dev/null 2>&1
    rm -rf results
    forge job result last --save results > /dev/null 2>&1
    diff <(cat results/{1..200}) <(for n in {1..200}; do echo $((n * n)); done)
    within 120 is_empty
    within 120 pool_has '.pending + .running == 0'
    stop_pool
}

restart_pool() {
    crash "$pool"
    start_pool "${options[@]}"
}

restart_hub() {
    crash "$hub"
    start_hub
}

scenario_plain() { job_survives true; }
scenario_pool-killed() { job_survives restart_pool; }
scenario_hub-restarted() { job_survives restart_hub; }
scenario_machine-killed() { job_survives kill_machine; }

scenario_pool-gone() {
    start_pool "${options[@]}"
    forge run --detach -o id -- sleep 8.01 > /dev/null
    within 180 pgrep -fx 'sleep 8.01'
    crash "$pool"
    timeout 120 forge job wait last > /dev/null 2>&1
    within 120 is_empty
}

start_times() { grep -E 'request(ed)? a machine' pool.log | cut -d ' ' -f 1 | date --file - +%s; }
has_tried() { [ "$(start_times | wc -l)" -ge "$1" ]; }

scenario_mistake() {
    start_pool "${wrong_options[@]}"
    forge run --detach -o id -- true > /dev/null
    within 120 is_explained "$error"
    forge explain last
    within 240 has_tried 4
    local at
    mapfile -t at < <(start_times)
    echo "seconds between starts: $((at[1] - at[0])), $((at[2] - at[1])), $((at[3] - at[2]))"
    ((at[1] - at[0] >= 4 && at[2] - at[1] >= 9 && at[3] - at[2] >= 19))
    forge cancel last > /dev/null
    stop_pool
    within 120 is_empty
}

# An agent that is started by hand needs no options to fit its allocation.
scenario_allocation() {
    local line
    line=$(forge invite --agent 2> /dev/null)
    sbatch --quiet --output agent.log --mem-per-cpu 300 --time 5 --wrap "$line --exit-when-idle 1s"
    within 120 is_empty
    expect 'the agent finds its allocation' "$(< agent.log)" 'seconds_left=[23][0-9]{2}.*cpus=1 memory_mib=300 '
}

# A user who is not root starts a hub, a pool and a script that loads a module, with one command each.
scenario_in-place() {
    install -d -o nobody home home/modules
    printf '#%%Module\nsetenv SIM_VERSION 2\n' > home/modules/sim
    printf '#!/bin/bash\n#SBATCH -o log\nmodule load sim\necho $SIM_VERSION $RATE [$SLURM_JOB_PARTITION]\n' > home/job.sh
    setpriv --reuid nobody --regid nogroup --clear-groups env -C home HOME="$RIG/home" TMPDIR=/tmp bash -lec '
        PATH=$0; module use modules; trap "kill \$(jobs -p)" EXIT
        started() { timeout 120 sh -c "until grep -qs ready $1; do sleep 1; done"; }
        forge hub start --listen 127.0.0.1:7500 -o json &> hub.log & started hub.log
        forge pool run slurm --max 1 --in-place --exit-when-idle 3s &> pool.log & started pool.log
        RATE=0.5 timeout 300 forge sbatch --wait job.sh' "$PATH"
    expect 'the script has its module and its own variables' "$(< home/log)" '^2 0.5 \[\]$'
    scancel --user nobody
}

start_hub
[ $# -gt 0 ] || set -- plain pool-killed hub-restarted machine-killed pool-gone mistake ${own_scenarios:-}
for scenario; do
    began=$SECONDS
    : > pool.log
    "scenario_$scenario"
    echo "ok $engine: $scenario ($((SECONDS - began)) s, $(grep -c 'requested a machine' pool.log || true) machines)"
done
echo OK
