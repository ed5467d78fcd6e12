#!/usr/bin/env bash
# Runs the shipped manifests of a cluster on a real Kubernetes, with the binary $FORGE. See README.md.
set -Eeuo pipefail
here=$(cd "$(dirname "$0")" && pwd)

if [ -z "${RIG:-}" ]; then
    for tool in buildah mmdebstrap containerd runc busybox etcd kube-apiserver kubelet kubectl dnsmasq jq /usr/lib/cni/bridge; do
        command -v $tool > /dev/null || exec "$here/../support/skip" "the StatefulSet requires $tool"
    done
    [ $UID = 0 ] || exec "$here/../support/skip" "the StatefulSet requires root"
    # The cluster runs under other user IDs, which may not be able to read the repository.
    stage=$(mktemp -d)
    trap 'rm -rf "$stage"' EXIT
    FORGE=$(realpath "$FORGE") "$here/image.sh" "$stage/image.tar"
    cp -r "$here"/{expect.sh,statefulset.sh,kubernetes.sh} "$here/../../hub/packaging/kubernetes-cluster" "$stage"
    cp "$FORGE" "$stage/forge"
    chmod -R a+rX "$stage"
    cd "$stage"
    POD_NETWORK=1 PATH=$stage:$PATH ./kubernetes.sh "$stage/statefulset.sh"
    exit
fi

trap 'echo "FAIL statefulset.sh, line $LINENO: $BASH_COMMAND" >&2' ERR
trap '[ $? = 0 ] || { kubectl get events | tail -n 20; kubectl get pods; kubectl logs --tail 10 --prefix --selector app; }' EXIT
. "$here/expect.sh"
unset "${!XDG_@}" "${!FORGE_@}"
export FORGE_WAIT_FOR_HUB=1
ctr --namespace k8s.io images import --snapshotter native "$here/image.tar" > /dev/null
cp -r "$here/kubernetes-cluster" manifests
rm -rf manifests/secrets

status() { timeout 20 forge cluster status -o json; }
has_members() {
    status | jq --exit-status --arg ids "$*" '.quorum.failure_tolerance == 1 and ([.members[].id] | join(" ")) == $ids'
}
# add_volume NAME: the cluster has nothing that provisions volumes.
add_volume() {
    mkdir -m 777 "$1"
    kubectl apply --filename - <<< "---
        {apiVersion: v1, kind: PersistentVolume, metadata: {name: $1},
         spec: {capacity: {storage: 100Gi}, accessModes: [ReadWriteOnce], hostPath: {path: $PWD/$1}}}"
}

names=forge-0.forge-nodes,forge-1.forge-nodes,forge-2.forge-nodes
forge hub secrets manifests/secrets --nodes $names > /dev/null
kubectl label namespace default pod-security.kubernetes.io/{warn,enforce}=restricted
kubectl apply --dry-run=server --validate=strict --warnings-as-errors --kustomize manifests
echo "ok the manifests meet the restricted policy"

# This cluster has no cgroups, and perhaps fewer CPUs than the pods request. Nothing else is changed.
sed -i 's|newName: .*|newName: localhost/forge-hub\n    newTag: test|' manifests/kustomization.yaml
sed -i '/limits: {cpu/d; /requests: {cpu/d' manifests/*.yaml
for name in one two three; do add_volume $name; done
kubectl apply --kustomize manifests
kubectl rollout status statefulset/forge --timeout 10m
expect 'a job succeeds' "$(run --allow-wait -- echo hello)" '^hello$'
expect 'the budget allows one disruption' "$(kubectl get pdb forge --output 'jsonpath={.status.disruptionsAllowed}')" '^1$'

# A new secret restarts the nodes one at a time, while tasks run and files are stored.
sweep=$(forge run --detach -o id --each i=1..60 --max-concurrency 2 -- sh -c 'sleep 2; echo $0' '{i}')
keep_storing() {
    until [ -e restarted ]; do
        head -c 200000 /dev/urandom > upload
        forge blob put upload -o id >> stored
        sleep 0.5
    done
}
keep_storing &
storing=$!
pods_before=$(kubectl get pods --selector app=forge-node --output 'jsonpath={.items[*].metadata.uid}')
forge hub secrets manifests/secrets --nodes $names --existing > /dev/null
kubectl apply --kustomize manifests
kubectl rollout status statefulset/forge --timeout 10m
touch restarted
wait $storing
pods=$(kubectl get pods --selector app=forge-node --output 'jsonpath={.items[*].metadata.uid}')
expect 'every node has restarted' "$(xargs -n 1 <<< "$pods_before $pods" | sort -u | wc -l)" '^6$'
timeout 600 forge job wait "$sweep" > /dev/null
expect 'no task has run twice' "$(forge job show "$sweep" -o json | jq -c '.progress | [.succeeded, .failed_attempts]')" '^\[60,0\]$'
for digest in $(< stored); do
    forge blob get "$digest" "download-${digest#*:}" > /dev/null
done
echo "ok all $(wc -l < stored) files that were stored meanwhile are there"

add_volume four
kubectl delete pvc data-forge-0 --wait=false
kubectl delete pod forge-0
within 300 has_members n2 n3 n4
kubectl wait --for condition=Ready pod/forge-0 --timeout 2m
expect 'a job succeeds after a volume was deleted' "$(run -- echo hello)" '^hello$'
echo OK
