apiVersion: apps/v1
kind: Deployment
metadata:
  name: forge-agent
spec:
  replicas: 2
  selector:
    matchLabels: {app: forge-agent}
  template:
    metadata:
      labels: {app: forge-agent}
    spec:
      # Longer than --drain-timeout.
      terminationGracePeriodSeconds: 300
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: agent
          image: forge-hub
          args:
            - agent
            - run
            - --data=/var/lib/forge/agent
            # The agent sees the free space of the whole disk. Python environments come on top of this.
            - --disk=30GiB
            - --drain-timeout=290s
            - --allow-project=default
          envFrom:
            - secretRef: {name: forge-agents}
          # The agent offers the CPUs and the memory of these limits.
          resources:
            limits: {cpu: "2", memory: 4Gi}
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/forge}
            - {name: shm, mountPath: /dev/shm}
      volumes:
        # The default of 64 MB is too little for programs such as PyTorch. Its contents count as the pod's memory.
        - name: shm
          emptyDir: {medium: Memory, sizeLimit: 2Gi}
        - name: data
          emptyDir: {sizeLimit: 50Gi}
