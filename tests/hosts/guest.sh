#!/usr/bin/env bash
# The part of check.sh that runs in the virtual machine.
#   guest.sh FUNCTION [ARGUMENT…]
set -Eeuo pipefail
[ -f /etc/ssh/vm_keys ] || { echo "this is not the test machine; run check.sh instead" >&2; exit 2; }
trap 'echo "FAIL guest.sh, line $LINENO: $BASH_COMMAND" >&2' ERR
cd /opt/hosts
user_agent=forge-agent-$HOSTNAME
user_hub=forge-hub-$HOSTNAME

. ./expect.sh

as() { sudo --user "$1" --set-home "${@:2}"; }
agent_log() { journalctl --invocation 0 --unit forge-agent --output cat "$@"; }
is_connected() { [[ $(agent_log) = *'"ready":true'* ]]; }
restart_agent() { systemctl restart forge-agent && within 180 is_connected; }
main_pid() { systemctl show --property MainPID --value "$@"; }

# check_host PID DATA: what must hold on every host. The current context's only agent has this process and directory.
check_host() {
    expect 'ordinary programs work' "$(run --input probe.py -- python3 probe.py)" $'^(ok [^\n]*\n?){9}$'
    local call='import forge_hub; print(forge_hub.Client().options(packages=False).map(lambda n: n * n, [7]))'
    expect 'a Python function runs' "$(timeout 240 python3 -c "$call")" '^\[49\]$'

    test -s "$2/agent.key"
    local steal="cat $2/agent.key || cat /proc/$1/root$2/agent.key || cat $2/service.token || cat /etc/forge/token"
    expect 'the key and the token are unreadable' "$(run -- sh -c "exec 2> /dev/null; $steal || echo denied")" '^denied$'

    local neighbour task code=0
    neighbour=$(run --detach -o id --memory 64MiB -- sleep 3400)
    within 120 pgrep -fx 'sleep 3400'
    task=$(pgrep -fx 'sleep 3400')
    run --memory 32MiB -- python3 -S -c 'import time; held = b"x" * (300 << 20); time.sleep(60)' 2> /dev/null || code=$?
    expect 'a task that exceeds its memory fails' $code '^123$'
    expect 'the agent and its other task survive' "$(ps -o pid= -p "$1,$task" | wc -l)" '^2$'
    limits=$(cd "/sys/fs/cgroup$(cut -d : -f 3 "/proc/$task/cgroup")" && grep -s . {cpu,memory,pids}.max || true)
    forge cancel "$neighbour" > /dev/null 2>&1
}

# check_limits FILE…: the kernel enforced these limits on a task of check_host.
check_limits() {
    for file; do expect "a task has $file" "$limits" "$file:[0-9]"; done
}

install_package() {
    dpkg --install forge-hub.deb > /dev/null
    as forge-node forge hub init --data /var/lib/forge-node --listen 0.0.0.0:7400 --advertise 10.0.2.15 -o json > /dev/null
    systemctl --quiet enable --now forge-node
    within 180 curl --insecure --fail https://10.0.2.15:7400/readyz
    {
        forge context set hub --url https://10.0.2.15:7400 --ca /var/lib/forge-node/ca.pem --key "$(< /var/lib/forge-node/admin.key)"
        forge project credits default 1000000
        forge provider create lab
        forge project set default --allow-provider lab
    } > /dev/null
    install -m 640 -g forge-agent /dev/null /etc/forge/token
    forge invite --provider lab --reusable -o id > /etc/forge/token
    echo 'AGENT_OPTIONS="--drain-timeout 5m --allow-project default --cpus 2"' >> /etc/default/forge-agent
    systemctl --quiet enable forge-agent
    as ben sh -c "$(forge invite ben)"
    install -o ben -m 600 /etc/forge/token ~ben/token
}

packaged() {
    restart_agent
    check_host "$(main_pid forge-agent)" /var/lib/forge-agent
    check_limits cpu.max memory.max pids.max
}

# Ubuntu 24.04 lets a program without a profile of its own create a user namespace, but denies it all capabilities there.
ubuntu() {
    echo 'profile like-ubuntu /usr/bin/forg* flags=(attach_disconnected,mediate_deleted) {
        file, network, unix, signal, ptrace, deny capability,
    }' > like-ubuntu
    apparmor_parser --replace --skip-cache like-ubuntu
    trap 'apparmor_parser --remove --skip-cache like-ubuntu' EXIT
    restart_agent
    check_host "$(main_pid forge-agent)" /var/lib/forge-agent
}

only_other_agents() { systemctl stop forge-agent; }

login_shell() {
    FORGE_AGENT_TOKEN=$(< ~/token) forge agent run --allow-project default --cpus 2 > ~/agent.log 2>&1 &
    agent=$!
    trap 'kill -KILL $agent' EXIT
    within 180 grep '"ready":true' ~/agent.log
    check_host $agent ~/.local/state/forge/agents/"$HOSTNAME"/*-1
}

install_services() {
    expect 'a service that cannot start says why' "$(forge hub install --name bad --data ~/bad --listen 127.0.0.1:0 \
        --listen-agents 0.0.0.0:7401 --advertise localhost 2>&1 || true)" 'another process is using this port'
    expect 'the journal has its level' "$(journalctl --user --priority err --output cat)" 'failed to listen'
    local line
    ln -sf /usr/bin/forge ~/forge
    line=$(~/forge hub install --listen 0.0.0.0:7500 -o json | jq --raw-output .agent_command)
    ODD='a "b" \ $c %h' sh -c "${line/agent run/agent install} --cpus 2 --secret ODD"
}

user_service() {
    check_host "$(main_pid --user "$user_agent")" ~/.local/state/forge/agents/"$HOSTNAME"/*-1
    check_limits cpu.max memory.max pids.max
    expect 'variables reach the service unchanged' "$(run --secret ODD -- sh -c 'printenv ODD | cksum')" \
        "^$(cksum <<< 'a "b" \ $c %h')$"
    expect 'a service keeps the link that installed it' "$(systemctl --user cat "$user_hub")" "ExecStart=\"$HOME/forge\""
}

# The engine's machines are background processes of the service, as the sessions of the SSH engine are.
pool_service() {
    cd
    cat > site.toml <<'END'
start = '[ "$1" = "a b" ]; cd "$POOL_FOLDER"; cat > $POOL_MACHINE; (sh $POOL_MACHINE || true; rm $POOL_MACHINE) &'
list = 'ls "$POOL_FOLDER"'
cancel = 'true'
END
    forge pool install site.toml --max 1 --region pool -- 'a b'
    local job task
    job=$(run --detach -o id --region pool -- sleep 3300)
    within 300 pgrep -fx 'sleep 3300'
    task=$(pgrep -fx 'sleep 3300')
    forge pool install site.toml --max 2 --region pool -- 'a b'
    expect 'a second installation changes the pool' "$(forge pool list -o json | jq '.data[0].max')" '^2$'
    forge uninstall pool --name site
    expect 'the pool has stopped' "$(forge pool list)" stopped
    expect 'a busy machine outlives the service' "$(pgrep -fx 'sleep 3300')" "^$task$"
    forge cancel "$job" > /dev/null
    within 180 sh -c '! pgrep -f "agent run --[e]phemeral"'
}

both_tasks_run() { pgrep -u forge-agent -fx 'sleep 3500' && pgrep -u anna -fx 'sleep 3500'; }

start_long_tasks() {
    systemctl start forge-agent
    within 180 is_connected
    for user in root anna; do as $user forge run --detach -o id --name long -- sleep 3500; done
    within 180 both_tasks_run
}

cancel_long_tasks() {
    for user in root anna; do as $user forge cancel --name long --yes > /dev/null; done
    within 120 sh -c '! pgrep -fx "sleep 3500"'
}

# Anna has not logged in since the reboot.
back_at_work() {
    within 300 both_tasks_run
    echo "ok both services are back at work"
    expect 'the agent has kept its identity' "$(as anna forge agent list -o id)" '^a[0-9]+$'
    cancel_long_tasks
}

# The packaged node switches with `forge cluster upgrade`, and Anna's hub with a restart.
upgrade_package() {
    local services tasks format
    services=$(main_pid forge-node forge-agent)
    tasks=$(pgrep -fx 'sleep 3500')
    dpkg --install forge-hub.deb > /dev/null
    expect 'needrestart leaves the node alone' "$(needrestart -l -r a 2>&1)" 'deferred:.*forge-node'

    forge cluster upgrade
    systemctl --user --machine anna@ restart "$user_hub"
    within 180 curl --insecure --fail https://127.0.0.1:7500/readyz
    format=$(forge __upgrade version | jq .format)
    for user in root anna; do
        expect "$user's hub has format $format" \
            "$(as $user forge cluster status -o json | jq '.members[0].cluster_format')" "^$format$"
        expect "$user's agent works although its program was replaced" "$(as $user timeout 240 forge run -- echo yes)" '^yes$'
    done
    expect 'the packaged services have kept their processes' "$(main_pid forge-node forge-agent)" "^$services$"
    expect 'the tasks have kept running' "$(pgrep -fx 'sleep 3500')" "^$tasks$"

    cancel_long_tasks
    restart_agent
    expect 'the upgraded agent works' "$(run -- echo yes)" '^yes$'
}

uninstall_services() {
    forge uninstall agent
    forge uninstall hub
    expect 'nothing is left but data' "$(pgrep -u anna -x forge || true; find ~ -name 'forge-*' -o -name '*.token')" '^$'
    # A later step installs them again, and expects a new hub.
    rm -rf ~/bad ~/.local/{share,state}/forge ~/.config/forge
}

"$@"
