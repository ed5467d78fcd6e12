# A fixed number of agents. Set the image and the project, then:
#   forge invite --provider acme --reusable --ttl never -o id > token
#   kubectl create secret generic forge-token --from-file=token
#   kubectl apply --filename kubernetes.yaml
apiVersion: apps/v1
kind: Deployment
metadata:
  name: forge-agent
spec:
  replicas: 4
  selector:
    matchLabels: {app: forge-agent}
  template:
    metadata:
      labels: {app: forge-agent}
    spec:
      # Longer than --drain-timeout.
      terminationGracePeriodSeconds: 300
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: agent
          # Built from the Containerfile next to this file.
          image: registry.example.org/forge-hub
          args:
            - agent
            - run
            - --token-file=/etc/forge/token
            - --data=/var/lib/forge/agent
            # The agent sees the free space of the whole disk. Python environments come on top of this.
            - --disk=30GiB
            - --drain-timeout=290s
            - --allow-project=default
          # The agent offers the CPUs and the memory of these limits.
          resources:
            limits: {cpu: "4", memory: 8Gi}
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: token, mountPath: /etc/forge, readOnly: true}
            - {name: data, mountPath: /var/lib/forge}
            - {name: shm, mountPath: /dev/shm}
      volumes:
        # The default of 64 MB is too little for programs such as PyTorch. Its contents count as the pod's memory.
        - name: shm
          emptyDir: {medium: Memory, sizeLimit: 2Gi}
        - name: token
          secret: {secretName: forge-token}
        - name: data
          emptyDir: {sizeLimit: 50Gi}
