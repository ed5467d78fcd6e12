# What check.sh needs to know about each engine: the pool's `options`, some `wrong_options` and their `error`, how to list
# the `leftovers` that are still running, and how to `kill_machine`.

use_slurm() {
    options=(-- --partition=main)
    wrong_options=(-- --partition=nowhere)
    error='invalid partition'
    own_scenarios='allocation in-place'
    leftovers() { squeue --noheader; }
    kill_machine() { scancel --signal=KILL --full "$(squeue --noheader --states=running --sort=i --format=%i | sed -n 1p)"; }
}

use_ssh() {
    printf '%s\n' 'Host down' 'Port 1' >> ssh_config
    options=(node1 node2 node3 -- -F "$RIG/ssh_config")
    wrong_options=(down -- -F "$RIG/ssh_config")
    error='down: .*Connection refused'
    leftovers() { pgrep -ax ssh || true; }
    kill_machine() { kill -9 "$(agents | sed -n 1p)"; }
}

use_kubernetes() {
    # This cluster has neither a pod network nor cgroups, and its image has no programs.
    cat > patch.yaml <<END
spec:
  template:
    spec:
      hostNetwork: true
      containers:
        - name: agent
          resources: null
          env: [{name: PATH, value: "/opt/forge:/usr/bin"}, {name: HOME, value: /var/tmp}]
          volumeMounts: [{name: usr, mountPath: /usr}, {name: forge, mountPath: /opt/forge}]
      volumes: [{name: usr, hostPath: {path: /usr}}, {name: forge, hostPath: {path: $here}}]
END
    options=(--image rig.test/base:1 --patch patch.yaml)
    # Without the patch, a pod has to meet the strictest policy to get as far as the scheduler.
    kubectl create namespace restricted > /dev/null
    kubectl label namespace restricted pod-security.kubernetes.io/enforce=restricted > /dev/null
    wrong_options=(--image rig.test/missing:1 --patch patch.yaml)
    error='(ErrImagePull|ImagePullBackOff).*rig.test/missing'
    own_scenarios=unschedulable
    leftovers() { kubectl get pods --all-namespaces --output name --field-selector status.phase!=Succeeded; }
    kill_machine() {
        kubectl delete --now --wait=false "$(kubectl get pods --output name --field-selector status.phase=Running | sed -n 1p)"
    }
    has_no_objects() { [ -z "$(kubectl get jobs,pods,secrets --all-namespaces --output name)" ]; }
    scenario_unschedulable() {
        start_pool --image rig.test/base:1 --gpu 1 -- --namespace restricted
        forge run --detach -o id --gpu 1 -- true > /dev/null
        within 120 is_explained 'Insufficient nvidia.com/gpu'
        stop_pool
        forge cancel last > /dev/null
        within 120 has_no_objects
    }
}
