# Sets Podman up inside new network and mount namespaces, with its files in $RIG. Source it.

ip link set lo up
mount -t tmpfs none /run
export CONTAINERS_CONF=$RIG/containers.conf CONTAINERS_STORAGE_CONF=$RIG/storage.conf
cat > "$CONTAINERS_CONF" <<CONF
[containers]
default_ulimits = ["nofile=$(ulimit -Hn):$(ulimit -Hn)", "nproc=4096:4096"]
log_driver = "k8s-file"
[engine]
runtime = "runc"
cgroup_manager = "cgroupfs"
events_logger = "file"
[network]
network_backend = "netavark"
network_config_dir = "$RIG/networks"
CONF
cat > "$CONTAINERS_STORAGE_CONF" <<CONF
[storage]
driver = "overlay"
graphroot = "$RIG/storage"
runroot = "/run/storage"
CONF
