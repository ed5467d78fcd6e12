#!/usr/bin/env bash
# Builds our image with the binary $FORGE, and runs our manifest under Kubernetes' `restricted` policy. See README.md.
set -Eeuo pipefail
here=$(cd "$(dirname "$0")" && pwd)

if [ -z "${RIG:-}" ]; then
    for tool in buildah mmdebstrap containerd runc busybox etcd kube-apiserver kubelet kubectl; do
        command -v $tool > /dev/null || exec "$here/../support/skip" "the pod requires $tool"
    done
    [ $UID = 0 ] || exec "$here/../support/skip" "the pod requires root"
    # The cluster runs under other user IDs, which may not be able to read the repository.
    stage=$(mktemp -d)
    trap 'rm -rf "$stage"' EXIT
    FORGE=$(realpath "$FORGE") "$here/image.sh" "$stage/image.tar"
    echo "ok the container file builds"
    cp "$here"/{expect.sh,pod.sh,kubernetes.sh,probe.py} "$here/../../hub/packaging/kubernetes.yaml" "$stage"
    cp "$FORGE" "$stage/forge"
    chmod -R a+rX "$stage"
    cd "$stage"
    PATH=$stage:$PATH ./kubernetes.sh "$stage/pod.sh"
    exit
fi

trap 'echo "FAIL pod.sh, line $LINENO: $BASH_COMMAND" >&2' ERR
trap '[ $? = 0 ] || { kubectl get events; kubectl logs deployment/forge-agent; } | tail -n 30' EXIT
. "$here/expect.sh"
unset "${!XDG_@}" "${!FORGE_@}"
in_pod() { kubectl exec deployment/forge-agent -- "$@"; }
is_connected() { [[ $(kubectl logs deployment/forge-agent) = *'"ready":true'* ]]; }

kubectl create namespace restricted
kubectl label namespace restricted pod-security.kubernetes.io/warn=restricted
kubectl apply --namespace restricted --dry-run=server --validate=strict --warnings-as-errors --filename "$here/kubernetes.yaml"
echo "ok the manifest meets the restricted policy"

forge hub start --listen 127.0.0.1:7400 > hub.log 2>&1 &
ctr --namespace k8s.io images import --snapshotter native "$here/image.tar" > /dev/null
within 120 grep fa_ hub.log
kubectl create secret generic forge-token --from-literal "token=$(grep -o -m 1 'fa_[^ ]*' hub.log)"
# This cluster has neither a pod network nor cgroups. The security contexts stay as they are.
sed -e 's/replicas: .*/replicas: 1/; s|image: .*|image: localhost/forge-hub:test|; /limits:/d' \
    -e 's/^\( *\)automountServiceAccountToken.*/&\n\1hostNetwork: true/' \
    -e 's/^\( *- \)--allow-project.*/&\n\1--allow-network\n\1--cpus=2/' "$here/kubernetes.yaml" | kubectl apply --filename -
within 300 is_connected
expect 'the image selects its level' "$(forge agent show last)" sandbox-container
expect 'the image has micromamba' "$(forge agent show last)" conda

cp "$here/probe.py" .
expect 'ordinary programs work' "$(run --network --input probe.py -- python3 probe.py)" $'^(ok [^\n]*\n?){9}$'
expect 'only localhost needs the network' "$(run --input probe.py -- python3 probe.py | grep -v ^ok)" \
    '^FAILED listen on localhost - PermissionError$'
expect 'the error says so' "$(run -- python3 -c 'import socket; socket.socket()' 2>&1 || true)" 'ask for the network'
within 60 in_pod sh -c '! ls /tmp/probe*'
echo "ok an idle agent cleans /tmp"

mkdir shared
echo intact > shared/file
run --each n=1..4 --input shared --stdout '{n}.txt' --save out -- sh -c 'cat shared/file; echo spoilt >> shared/file' > /dev/null
expect 'a changed input does not reach the next task' "$(cat out/*.txt | sort -u)" '^intact$'
fill='for n in 1 2 3; do head -c 3000000 /dev/zero > shared/$n; done'
expect 'files among the inputs count' "$(run --disk 4MiB --input shared -- sh -c "$fill" 2>&1 || true)" 'out.of.disk'

key=/var/lib/forge/agent/agent.key
in_pod test -s $key
steal="chmod 644 $key; ln $key /tmp/key; cat $key /tmp/key /proc/1/root$key /etc/forge/token /proc/1/environ; chmod 600 $key"
expect 'the key and the token are unreadable' "$(run -- sh -c "($steal) 2> /dev/null | wc -c")" '^0$'
refusal() { in_pod timeout 60 forge agent run --allow-project default "$@" 2>&1 || true; }
expect 'a key in /tmp is refused' "$(refusal --token-file /etc/forge/token --data /tmp/agent)" 'keep it outside /tmp'
expect 'a volume in /tmp is refused' "$(refusal --token-file /etc/forge/token --volume v=/tmp/v)" 'keep it outside /tmp'
expect 'a visible token is refused' "$(refusal --token "$(in_pod cat /etc/forge/token)")" 'could see `--token`'

neighbour=$(run --detach -o id --memory 64MiB -- sleep 3400)
within 120 pgrep -fx 'sleep 3400'
task=$(pgrep -fx 'sleep 3400')
code=0
run --memory 32MiB -- python3 -c 'import time; held = b"x" * (300 << 20); time.sleep(60)' 2> /dev/null || code=$?
expect 'a task that exceeds its memory fails' $code '^123$'
expect 'the other task survives' "$(pgrep -fx 'sleep 3400')" "^$task$"
forge cancel "$neighbour" > /dev/null

# The image has the client too.
in_pod sh -c "$(forge invite ben)" > /dev/null
call='import forge_hub; print(forge_hub.Client().options(packages=False).map(lambda n: n * n, [7]))'
expect 'a Python function runs' "$(in_pod timeout 240 python3 -c "$call")" '^\[49\]$'
in_pod forge doctor --data /var/lib/forge/agent
echo OK
