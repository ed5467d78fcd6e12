# Three nodes and two agents. Set the image below, and then run in this folder:
#   forge hub secrets secrets --url https://localhost:7400 \
#       --nodes forge-0.forge-nodes,forge-1.forge-nodes,forge-2.forge-nodes
#   kubectl apply --kustomize .
# See hub/docs/guides/declared.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [nodes.yaml, agents.yaml]
images:
  # Built from the Containerfile in the folder above.
  - name: forge-hub
    newName: registry.example.org/forge-hub
# A Secret's name changes with its contents, so a new cluster secret restarts the nodes one at a time.
secretGenerator:
  - name: forge-nodes
    envs: [secrets/nodes.env]
  - name: forge-agents
    envs: [secrets/agents.env]
