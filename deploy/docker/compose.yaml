# A cluster of three nodes on one machine, to try Holdfast with: three metadata servers and three storage nodes.
# On separate machines, use the units in deploy/systemd instead. docs/guide/docker.md covers both.
#
#   docker compose --file deploy/docker/compose.yaml up --detach --build
#
# The volume `config` then holds the files that mounts need. Only this machine can reach the servers.

name: holdfast

# Docker forbids io_uring unless told otherwise (docs/reference/hosts.md): storage nodes then use threads.
x-server: &server
  image: holdfast
  restart: always
  depends_on:
    init:
      condition: service_completed_successfully
  # On SIGTERM a server finishes its requests and checkpoints each disk.
  stop_grace_period: 60s
  # Servers log to standard error; Docker keeps it.
  environment:
    HOLDFAST_LOG_FORMAT: text
  ulimits:
    nofile: 524288
  volumes:
    - config:/etc/holdfast

services:
  # Once: writes the configuration, certificates and empty directories of all servers.
  init:
    build:
      context: ../..
      dockerfile: deploy/docker/Dockerfile
    image: holdfast
    entrypoint: ["/bin/sh", "-ec"]
    command:
      - |
        test -e /etc/holdfast/cluster.toml ||
          holdfast init /etc/holdfast --address 172.29.0.11 --address 172.29.0.12 --address 172.29.0.13
        # The first address in a server's file is its own.
        sed -i '1,/^address = /s/"172.29.0.1/"172.29.0.2/' /etc/holdfast/storage-*/config.toml
    volumes:
      - config:/etc/holdfast

  metadata-1:
    <<: *server
    command: [metadata, --config, /etc/holdfast/metadata-1/config.toml]
    networks: { nodes: { ipv4_address: 172.29.0.11 } }
  metadata-2:
    <<: *server
    command: [metadata, --config, /etc/holdfast/metadata-2/config.toml]
    networks: { nodes: { ipv4_address: 172.29.0.12 } }
  metadata-3:
    <<: *server
    command: [metadata, --config, /etc/holdfast/metadata-3/config.toml]
    networks: { nodes: { ipv4_address: 172.29.0.13 } }

  # Each server has its own network namespace: a shared one is lost when the container that owns it restarts.
  storage-1:
    <<: *server
    command: [storage, --config, /etc/holdfast/storage-1/config.toml]
    networks: { nodes: { ipv4_address: 172.29.0.21 } }
  storage-2:
    <<: *server
    command: [storage, --config, /etc/holdfast/storage-2/config.toml]
    networks: { nodes: { ipv4_address: 172.29.0.22 } }
  storage-3:
    <<: *server
    command: [storage, --config, /etc/holdfast/storage-3/config.toml]
    networks: { nodes: { ipv4_address: 172.29.0.23 } }

networks:
  nodes:
    ipam:
      config:
        - subnet: 172.29.0.0/24

volumes:
  # Configuration, certificates and data of all servers: `docker compose down` keeps it, `down --volumes` deletes the cluster.
  config:
