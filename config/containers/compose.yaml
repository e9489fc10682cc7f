# Three nodes on one host, each with its own OpenBao. Write their common configuration, then start them:
#
#     docker compose run --rm node1 init
#     docker compose up --detach --wait
#
# The API is at https://127.0.0.1:8989, 8990 and 8991. Set ACME_MANAGER_IMAGE to use another image.
name: acme-manager

x-node: &node
  image: ${ACME_MANAGER_IMAGE:-localhost/acme-manager-with-openbao:0.7.0}
  restart: unless-stopped
  stop_grace_period: 75s
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  tmpfs: ["/tmp:exec"] # plugins run there
  logging: {driver: json-file, options: {max-size: 20m, max-file: "5"}} # by default, the log has no size limit
  # Healthy means that the node counts towards the quorum. After `up --wait`, it is safe to restart the next node.
  healthcheck: {test: [CMD, acme-manager-server, --health, --health.rollout], interval: 10s, timeout: 10s, start_period: 3m}

services:
  node1:
    <<: *node
    hostname: node1
    command: &flags
      - --config-path=/etc/acme-manager/config.yml
      - --ring.join-members=172.28.79.11:7946,172.28.79.12:7946,172.28.79.13:7946
    ports: ["127.0.0.1:8989:8989"]
    networks: {ring: {ipv4_address: 172.28.79.11}}
    volumes: ["config:/etc/acme-manager", "node1:/var/lib/acme-manager"]
  node2:
    <<: *node
    hostname: node2
    command: *flags
    ports: ["127.0.0.1:8990:8989"]
    networks: {ring: {ipv4_address: 172.28.79.12}}
    volumes: ["config:/etc/acme-manager", "node2:/var/lib/acme-manager"]
  node3:
    <<: *node
    hostname: node3
    command: *flags
    ports: ["127.0.0.1:8991:8989"]
    networks: {ring: {ipv4_address: 172.28.79.13}}
    volumes: ["config:/etc/acme-manager", "node3:/var/lib/acme-manager"]

networks:
  ring: {ipam: {config: [{subnet: 172.28.79.0/24}]}}

volumes:
  config:
  node1:
  node2:
  node3:
