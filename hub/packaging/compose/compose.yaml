# Three nodes, two agents and a load balancer on one machine. In this folder:
#   forge hub secrets secrets --nodes hub1,hub2,hub3 --url https://localhost:7400
#   docker compose up --detach
# See hub/docs/tutorials/compose.md.
name: forge

x-node: &node
  # Built from the Containerfile in the folder above.
  image: ${FORGE_IMAGE:-forge-hub}
  command: [hub, start, --data, /var/lib/forge/hub]
  env_file: secrets/nodes.env
  restart: unless-stopped
  # A node hands over its work before it exits.
  stop_grace_period: 45s
  # A node is healthy once it votes and has every file, so that the next one can be restarted.
  healthcheck:
    test: >-
      SSL_CERT_FILE=/var/lib/forge/hub/ca.pem python3 -c
      "import sys, urllib.request as web; web.urlopen(sys.argv[1])" "https://localhost:7400/readyz?role=voter"
    interval: 5s
    timeout: 5s
    start_period: 1m

x-agent: &agent
  image: ${FORGE_IMAGE:-forge-hub}
  command: [agent, run, --ephemeral, --allow-project, default, --cpus, "2", --drain-timeout, 20s]
  env_file: secrets/agents.env
  restart: unless-stopped
  stop_grace_period: 30s

# The nodes' containers and volumes have fixed names, because Docker and Podman would choose different ones.
services:
  hub1:
    <<: *node
    container_name: forge-hub1
    volumes: ["hub1:/var/lib/forge"]
  hub2:
    <<: *node
    container_name: forge-hub2
    volumes: ["hub2:/var/lib/forge"]
  hub3:
    <<: *node
    container_name: forge-hub3
    volumes: ["hub3:/var/lib/forge"]
  agent1: *agent
  agent2: *agent
  balancer:
    image: docker.io/library/haproxy:lts
    volumes: ["./haproxy.cfg:/usr/local/etc/haproxy/haproxy.cfg:ro,z"]
    ports: ["127.0.0.1:7400:7400"]
    restart: unless-stopped

volumes:
  hub1: {name: forge-hub1}
  hub2: {name: forge-hub2}
  hub3: {name: forge-hub3}
