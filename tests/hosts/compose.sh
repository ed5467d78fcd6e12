#!/usr/bin/env bash
# Follows the tutorial for the shipped Compose file, with real containers and the binary $FORGE. See README.md.
set -Eeuo pipefail
here=$(cd "$(dirname "$0")" && pwd)

if [ -z "${RIG:-}" ]; then
    for tool in podman podman-compose runc buildah mmdebstrap jq; do
        command -v $tool > /dev/null || exec "$here/../support/skip" "the Compose file requires $tool"
    done
    [ $UID = 0 ] || exec "$here/../support/skip" "the Compose file requires root"
    RIG=$(mktemp -d)
    FORGE=$(realpath "$FORGE")
    export RIG FORGE
    trap 'rm -rf --one-file-system "$RIG"' EXIT
    "$here/image.sh" "$RIG/image.tar" "$RIG/haproxy.tar"
    # With namespaces of their own, the containers cannot change this machine's network, or outlive the test.
    unshare --net --mount --pid --fork --kill-child --mount-proc "$0"
    exit
fi

trap 'echo "FAIL compose.sh, line $LINENO: $BASH_COMMAND" >&2' ERR
trap '[ $? = 0 ] || for name in hub1 hub2 hub3 agent1 balancer; do podman logs --tail 15 "$(container $name)"; done' EXIT
. "$here/expect.sh"
. "$here/podman.sh"
unset "${!FORGE_@}"
export FORGE_CONFIG_DIR=$RIG/config FORGE_WAIT_FOR_HUB=1 PATH=${FORGE%/*}:$PATH
podman load --quiet --input "$RIG/image.tar" > /dev/null
podman load --quiet --input "$RIG/haproxy.tar" > /dev/null
podman tag localhost/forge-hub:test forge-hub
cp -r "$here/../../hub/packaging/compose" "$RIG"
cd "$RIG/compose"
rm -rf secrets

compose() { podman-compose "$@" >> "$RIG/compose.log" 2>&1; }
container() { podman ps --all --quiet --filter "label=com.docker.compose.service=$1"; }
status() { timeout 20 forge cluster status -o json; }
is_whole() { status | jq --exit-status '.quorum.failure_tolerance == 1 and (.members | length) == 3'; }
has_two_agents() { [ "$(forge agent list -o json | jq '[.data[] | select(.state == "ready")] | length')" = 2 ]; }
service_of_leader() { status | jq --raw-output '.members[] | select(.role == "leader") | .peers | split(":")[0]'; }
check_job() { expect "$1" "$(run --allow-wait -- echo hello)" '^hello$'; }

forge hub secrets secrets --nodes hub1,hub2,hub3 --url https://localhost:7400 > /dev/null
compose up --detach
within 180 is_whole
within 120 has_two_agents
within 60 podman healthcheck run forge-hub1
check_job 'a job succeeds'
head -c 3000000 /dev/urandom > upload
blob=$(forge blob put upload -o id)
cluster=$(status | jq --raw-output .id)

leader=$(service_of_leader)
podman kill "forge-$leader" > /dev/null
check_job 'a job succeeds after the leader was killed'
podman start "forge-$leader" > /dev/null
within 120 is_whole

# hub1 has founded the cluster, so it is the one that would found a second.
podman rm --force --time 0 forge-hub1 > /dev/null
podman volume rm forge-hub1 > /dev/null
compose up --detach --no-recreate hub1
has_replaced_n1() { is_whole && status | jq --exit-status '[.members[].id] == ["n2", "n3", "n4"]'; }
within 180 has_replaced_n1
check_job 'a job succeeds after a volume was deleted'

forge hub secrets secrets --nodes hub1,hub2,hub3 --existing > /dev/null
for name in hub1 hub2 hub3; do
    compose up --detach --force-recreate --no-deps $name
    within 120 podman healthcheck run forge-$name
    within 120 is_whole
    grep --quiet --fixed-strings "$(podman exec forge-$name printenv FORGE_CLUSTER_SECRET)" secrets/nodes.env
done
check_job 'a job succeeds after the secret was changed'

compose down
compose up --detach
within 180 is_whole
check_job 'a job succeeds after `down` and `up`'
expect 'it is still the same cluster' "$(status | jq --raw-output .id)" "^$cluster$"
forge blob get "$blob" download > /dev/null
cmp upload download
compose down --volumes
echo OK
