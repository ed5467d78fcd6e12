#!/usr/bin/env bash
# The part of check.sh that runs in namespaces of its own. It installs the Debian package on an overlay, follows
# hub/docs/install.md with each unit's command line and user, and removes the package.
#   check-debian.sh PACKAGE POD_ARGUMENTS
set -Eeuo pipefail
[ $$ = 1 ] || { echo "run check.sh instead, which protects this machine from the installation" >&2; exit 2; }
trap '{ echo "FAIL check-debian.sh, line $LINENO: $BASH_COMMAND"; tail -n 20 ./*.log; } >&2' ERR
skip=$(dirname "$0")/../../tests/support/skip
export PATH=/usr/sbin:/usr/bin:/sbin:/bin
mkdir layers
mount -t tmpfs tmpfs layers
# An empty /run keeps the package's scripts away from the machine's systemd.
mount -t tmpfs tmpfs /run
for folder in etc usr var; do
    mkdir "layers/$folder" "layers/$folder.work"
    mount -t overlay overlay -o "lowerdir=/$folder,upperdir=layers/$folder,workdir=layers/$folder.work" "/$folder" ||
        { "$skip" "this requires overlayfs"; exit 0; }
done
rm -rf /etc/forge /etc/default/forge-{agent,node} /var/lib/forge{,-agent,-node}

# as USER COMMAND…: replaces the shell, so call it in a subshell.
as() { exec setpriv --reuid "$1" --regid "$1" --init-groups env -i PATH="$PATH" HOME=/nonexistent "${@:2}"; }
# setting SERVICE NAME
setting() { sed -n "s/^$2=-\?//p" "/usr/lib/systemd/system/$1.service"; }
# start NAME USER COMMAND…: starts a node or an agent, and waits for the line that says that it is ready.
start() {
    (cd / && as "${@:2}") > "$1.ready" 2> "$1.log" &
    for _ in $(seq 1200); do
        [ -s "$1.ready" ] && return
        kill -0 $!
        sleep 0.1
    done
    false
}
start_service() {
    start "$1" "$(setting "$1" User)" sh -c "set -a; . $(setting "$1" EnvironmentFile); exec $(setting "$1" ExecStart)"
}
# stop PID: fails unless the exit code is 0.
stop() { kill "$1" && wait "$1"; }

dpkg --force-confmiss --install "$1" > dpkg.log 2>&1
dpkg --verify forge-hub
if command -v systemd-analyze >/dev/null; then
    # It exits with 0 after a warning, such as one about a misspelt setting.
    systemd-analyze verify forge-agent.service forge-node.service > verify.log 2>&1
    test -z "$(sed -n /forge-/p verify.log)"
    echo "ok systemd-analyze verify"
else
    "$skip" "systemd-analyze is not installed"
fi

(as forge-node forge hub init --data /var/lib/forge-node --listen 127.0.0.1:0) > init.log 2>&1
echo 'NODE_OPTIONS="-o json"' >> /etc/default/forge-node
start_service forge-node
node=$!
url=$(grep -o -m 1 'https://127[0-9.:]*' init.log)
forge context set hub --url "$url" --ca /var/lib/forge-node/ca.pem --key "$(cat /var/lib/forge-node/admin.key)" > cli.log 2>&1
{ forge project credits default 1000 && forge provider create lab && forge project set default --allow-provider lab; } >> cli.log 2>&1
install -m 640 -g forge-agent /dev/null /etc/forge/token
forge invite --provider lab --reusable --ttl never -o id > /etc/forge/token 2>> cli.log
(as forge-agent test ! -r /var/lib/forge-node/admin.key)
(as forge-node test ! -r /etc/forge/token)

echo 'AGENT_OPTIONS="--drain-timeout 5m --allow-project default"' >> /etc/default/forge-agent
start_service forge-agent
agent=$!
kill -HUP "$node"
test "$(timeout 120 forge run --memory 100M -- id -u 2>> cli.log)" = "$(id -u forge-agent)"
stop "$agent"
echo "ok a node and an agent ran a task: $(grep -o -m 1 'sandbox-[a-z]*' forge-agent.log)"

install -d -o forge-agent /var/lib/forge
mapfile -t pod_arguments < "$2"
start pod forge-agent forge "${pod_arguments[@]}"
stop $!
echo "ok an agent connected with the arguments of the Kubernetes manifest"
stop "$node"

dpkg --purge forge-hub >> dpkg.log
test ! -e /usr/bin/forge
test ! -e /etc/forge
test -f /var/lib/forge-node/node.key
echo "ok a purge removed the package and kept the data"
