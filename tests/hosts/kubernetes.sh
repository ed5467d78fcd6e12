#!/bin/bash
# Runs a command next to a real one-node Kubernetes:   kubernetes.sh COMMAND...
# Needs root, and on a PATH that any user can read: conda-forge's kubernetes-server, kubernetes-node, kubernetes-client
# and etcd; Debian's containerd, runc, busybox-static and iproute2.
# All of it runs under unprivileged IDs in namespaces of its own, so the kubelet cannot change the machine's sysctls or
# cgroups, and nothing outlives the command. Seccomp, users and capabilities are real; CPU and memory limits are not.
# Pods need `hostNetwork: true`, and reach a hub that the command starts on 127.0.0.1.  It starts in a new folder, with the logs.
# With POD_NETWORK=1, pods get a bridge instead, and those of headless Services get names. That also needs Debian's
# containernetworking-plugins, dnsmasq-base and jq. Cluster IPs still lead nowhere.
set -eu
if [ -z "${RIG:-}" ]; then
    export RIG=$(mktemp -d); chown 100000:100000 "$RIG"; chmod 755 "$RIG"
    setpriv --reuid 100000 --regid 100000 --clear-groups unshare --user bash -c 'until grep -q . /proc/self/gid_map; do sleep 0.1; done
        exec unshare -mnpuif --kill-child --mount-proc bash "$@"' - "$(realpath "$0")" "$@" &
    trap "kill -9 $! 2>/dev/null || true; rm -rf '$RIG'" EXIT
    until [ "$(readlink /proc/$!/ns/user)" != "$(readlink /proc/$$/ns/user)" ]; do sleep 0.1; done
    for map in uid_map gid_map; do echo "0 100000 65536" > /proc/$!/$map; done
    wait $!; exit
fi
cd "$RIG"; export HOME=$RIG TMPDIR=$RIG KUBECONFIG=$RIG/kubeconfig
retry() { for _ in $(seq 150); do "$@" >/dev/null 2>&1 && return; sleep 2; done; tail -n 8 ./*.log; "$@"; }
for folder in /run /var/lib /var/log; do mount -t tmpfs none $folder; done
mount --make-rshared /; hostname node; ip link set lo up; ip address add 192.0.2.1/32 dev lo

mkdir -p root/{busy,etc} root/tmp cni; chmod 1777 root/tmp; cp "$(command -v busybox)" root/busy/sleep
for folder in bin lib lib64; do ln -s usr/$folder root/$folder; done
echo 'forge:x:10001:10001::/tmp:/bin/sh' > root/etc/passwd; tar -C root -cf layer.tar .
cat > image.json <<E
{"architecture": "$(dpkg --print-architecture)", "os": "linux", "config": {"User": "10001:10001", "Cmd": ["/busy/sleep", "1d"]},
 "rootfs": {"type": "layers", "diff_ids": ["sha256:$(sha256sum layer.tar | cut -c-64)"]}}
E
echo '[{"Config": "image.json", "RepoTags": ["rig.test/base:1"], "Layers": ["layer.tar"]}]' > manifest.json
if [ -n "${POD_NETWORK:-}" ]; then
    echo '{"cniVersion": "0.3.1", "name": "pods", "type": "bridge", "isGateway": true,
           "ipam": {"type": "host-local", "subnet": "203.0.113.0/24", "routes": [{"dst": "0.0.0.0/0"}]}}' > cni/pods.conf
else
    echo '{"cniVersion": "0.3.1", "name": "unused", "type": "loopback"}' > cni/unused.conf
fi
cat > containerd.toml <<E
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "rig.test/base:1"
disable_cgroup = true
disable_apparmor = true
restrict_oom_score_adj = true
containerd.snapshotter = "native"
cni.conf_dir = "$RIG/cni"
cni.bin_dir = "/usr/lib/cni"
E
cat > kubelet.yaml <<E
--- {apiVersion: kubelet.config.k8s.io/v1beta1, kind: KubeletConfiguration, featureGates: {KubeletInUserNamespace: true},
 cgroupsPerQOS: false, enforceNodeAllocatable: [], failSwapOn: false, makeIPTablesUtilChains: false, resolvConf: "",
 clusterDNS: [192.0.2.1], clusterDomain: cluster.local,
 localStorageCapacityIsolation: false, evictionHard: {memory.available: 1Mi}, imageGCHighThresholdPercent: 100,
 authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}, authorization: {mode: AlwaysAllow}}
E
cat > kubeconfig <<E
--- {apiVersion: v1, kind: Config, current-context: rig, contexts: [{name: rig, context: {cluster: rig, user: rig}}],
 clusters: [{name: rig, cluster: {server: "https://127.0.0.1:6443", insecure-skip-tls-verify: true}}],
 users: [{name: rig, user: {token: rig}}]}
E
echo rig,admin,admin,system:masters > tokens.csv; openssl genrsa -out accounts.key 2048 2>/dev/null

containerd --config containerd.toml &> containerd.log &
etcd --data-dir /run/etcd &> etcd.log &
kube-apiserver --etcd-servers http://127.0.0.1:2379 --cert-dir certs --token-auth-file tokens.csv --authorization-mode RBAC \
    --advertise-address 192.0.2.1 --service-cluster-ip-range 198.51.100.0/24 --kubelet-preferred-address-types InternalIP \
    --service-account-issuer rig --service-account-{,signing-}key-file=accounts.key &> apiserver.log &
retry kubectl get --raw /readyz
tar -c manifest.json image.json layer.tar | ctr -n k8s.io images import --snapshotter native - >/dev/null
for part in controller-manager scheduler; do kube-$part --kubeconfig kubeconfig --leader-elect=false --secure-port 0 &> $part.log & done
kubelet --kubeconfig kubeconfig --config kubelet.yaml --node-ip 192.0.2.1 --volume-plugin-dir /run/plugins &> kubelet.log &
retry kubectl wait --for condition=Ready node/node --timeout 1s
retry kubectl get serviceaccount default

# Like a cluster's DNS, names only the endpoints that are ready, or whose Service publishes them regardless.
serve_names() {
    : > names
    dnsmasq --no-daemon --conf-file=/dev/null --no-resolv --no-hosts --local=/cluster.local/ --addn-hosts="$RIG/names" --listen-address 192.0.2.1 &
    while sleep 1; do
        kubectl get endpointslices --output json | jq --raw-output '.items[] | .metadata.labels["kubernetes.io/service-name"] as $service
            | .endpoints[]? | select(.conditions.ready and .hostname) | "\(.addresses[0]) \(.hostname).\($service).default.svc.cluster.local"' > names.new &&
            mv names.new names && kill -HUP $!
    done
}
if [ -n "${POD_NETWORK:-}" ]; then
    serve_names &> names.log &
    printf 'nameserver 192.0.2.1\nsearch default.svc.cluster.local\noptions ndots:5\n' > resolv.conf
    mount --bind resolv.conf /etc/resolv.conf
fi
"$@"
