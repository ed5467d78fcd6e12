apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: forge
spec:
  # The same number as there are names in secrets/nodes.env.
  replicas: 3
  serviceName: forge-nodes
  # No node is ready until all have started, so they cannot be started one after another.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: forge-node}
  template:
    metadata:
      labels: {app: forge-node}
    spec:
      # A node hands over its work before it exits.
      terminationGracePeriodSeconds: 45
      automountServiceAccountToken: false
      # Kubernetes would otherwise set variables such as FORGE_PORT for the Services below.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        fsGroup: 10001
        # By default, every start would make the node's private keys readable by the group.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:
        # Make this `required…` if you have three machines or more. Two nodes on one machine fail together.
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app: forge-node}
      containers:
        - name: node
          image: forge-hub
          # The name of the Service `forge` goes into each node's certificate.
          args: [hub, start, --data=/var/lib/forge/hub, --tls-name=forge]
          envFrom:
            - secretRef: {name: forge-nodes}
          ports:
            - {name: rest, containerPort: 7400}
            - {name: agents, containerPort: 7401, protocol: UDP}
            - {name: peers, containerPort: 7402, protocol: UDP}
            - {name: peers-tcp, containerPort: 7402}
          # A rolling restart goes on to the next node only once this one votes and has every file. Copying them can
          # take hours, and the container is killed if the probe keeps failing, so it has a day.
          startupProbe:
            httpGet: {scheme: HTTPS, port: rest, path: "/readyz?role=voter"}
            periodSeconds: 5
            timeoutSeconds: 3
            failureThreshold: 17280
          # Whether the node can serve requests. The threshold outlasts an election.
          readinessProbe:
            httpGet: {scheme: HTTPS, port: rest, path: /readyz}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 5
          livenessProbe:
            httpGet: {scheme: HTTPS, port: rest, path: /livez}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 12
          resources:
            requests: {cpu: "1", memory: 2Gi}
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/forge}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 100Gi}
---
# Gives each node a name, such as forge-0.forge-nodes, at which the other nodes and the agents reach it.
apiVersion: v1
kind: Service
metadata:
  name: forge-nodes
spec:
  clusterIP: None
  # The nodes need each other's names in order to become ready.
  publishNotReadyAddresses: true
  selector: {app: forge-node}
  ports:
    - {name: rest, port: 7400}
---
# The address for clients, which leads to any node that is ready.
apiVersion: v1
kind: Service
metadata:
  name: forge
spec:
  selector: {app: forge-node}
  # An interrupted upload and a login to the dashboard exist only on one node.
  sessionAffinity: ClientIP
  ports:
    - {name: rest, port: 7400}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: forge
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: forge-node}
