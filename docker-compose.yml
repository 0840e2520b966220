# Three nodes on one machine; every message is in two of them before it is acked. Needs no configuration:
#
#   docker-compose up -d --build       compiles the image; with BROKY_TARGET=prebuilt it takes what scripts/build-static made
#   broky push --server localhost:7400,localhost:7410,localhost:7420 KEY
#
# Clients learn the addresses n1.broky.internal:7400, n2.broky.internal:7410 and n3.broky.internal:7420. Between containers
# every client reaches each node by them. A client on this machine that cannot resolve the names stays with the addresses
# it was given, and the nodes forward its pushes. To let it go straight to the leaders, add this line to /etc/hosts (each
# node listens on the very port that is published):
#
#   127.0.0.1 n1.broky.internal n2.broky.internal n3.broky.internal
#
# The names do not end in .localhost, because resolvers that follow RFC 6761, such as the c-ares of gRPC for Python and C++,
# take each of those for their own container.
#
# The three client ports also serve MQTT. N1_MQTT=1883 publishes n1's on the usual port of MQTT as well. Without that variable,
# Docker picks a free port, because another broker may have 1883.
#
# A node saves its data to its volume when it stops. So `docker-compose stop`, `down`, and `up -d` with changed settings keep all
# data. BROKY_SAVE_ON_STOP=false in the file .env turns that off.

x-node: &node
  image: ${BROKY_IMAGE:-broky}
  build:
    context: .
    # Empty: the last stage.
    target: ${BROKY_TARGET:-}
    args:
      BINARY: ${BROKY_BINARY:-target/static/release/broky}
  # Docker starts a node again after a failure, with pauses that grow to a minute, and together with its host. It does so
  # whatever the exit code is. A node that was replaced or removed knows that from its data directory: it ends with 77 at
  # once and leaves its replacement alone.
  restart: unless-stopped
  # A node uses this limit, such as 2g, and stays below it. With 0, there is no limit, and BROKY_MEMORY sizes the node.
  mem_limit: ${MEMORY_LIMIT:-0}
  # Enough to save 14 GiB at 50 MiB/s. Docker waits only until the node has ended.
  stop_grace_period: 5m
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  healthcheck:
    test: ["CMD", "/broky", "status", "--ready"]
    interval: 5s
    timeout: 5s
    start_period: 30s

x-environment: &environment
  BROKY_PEER_LISTEN: 0.0.0.0:7401
  BROKY_ADMIN_LISTEN: 0.0.0.0:7402
  # Nodes with different cluster names never join each other. An empty variable gives no name.
  BROKY_CLUSTER: ${BROKY_CLUSTER-broky}
  BROKY_JOIN: n1:7401,n2:7401,n3:7401
  BROKY_EXPECT: "3"
  BROKY_DATA_DIR: /data
  BROKY_SAVE_ON_STOP: ${BROKY_SAVE_ON_STOP:-}
  BROKY_MEMORY: ${BROKY_MEMORY:-}
  BROKY_WORKERS: ${BROKY_WORKERS:-}
  BROKY_SHARDS: ${BROKY_SHARDS:-}
  # The network between the containers is theirs alone, and ports are published for this machine alone.
  BROKY_INSECURE: "true"

services:
  n1:
    <<: *node
    environment:
      <<: *environment
      BROKY_NAME: n1
      BROKY_LISTEN: 0.0.0.0:${N1_PORT:-7400}
      BROKY_ADVERTISE: n1.broky.internal:${N1_PORT:-7400}
    ports:
      - "127.0.0.1:${N1_PORT:-7400}:${N1_PORT:-7400}"
      - "127.0.0.1:${N1_MQTT:-}:${N1_PORT:-7400}"
      - "127.0.0.1:${N1_ADMIN:-7402}:7402"
    networks: {default: {aliases: [n1.broky.internal, n1.localhost]}}
    volumes: ["n1:/data"]
  n2:
    <<: *node
    environment:
      <<: *environment
      BROKY_NAME: n2
      BROKY_LISTEN: 0.0.0.0:${N2_PORT:-7410}
      BROKY_ADVERTISE: n2.broky.internal:${N2_PORT:-7410}
    ports: ["127.0.0.1:${N2_PORT:-7410}:${N2_PORT:-7410}", "127.0.0.1:${N2_ADMIN:-7412}:7402"]
    networks: {default: {aliases: [n2.broky.internal, n2.localhost]}}
    volumes: ["n2:/data"]
  n3:
    <<: *node
    environment:
      <<: *environment
      BROKY_NAME: n3
      BROKY_LISTEN: 0.0.0.0:${N3_PORT:-7420}
      BROKY_ADVERTISE: n3.broky.internal:${N3_PORT:-7420}
    ports: ["127.0.0.1:${N3_PORT:-7420}:${N3_PORT:-7420}", "127.0.0.1:${N3_ADMIN:-7422}:7402"]
    networks: {default: {aliases: [n3.broky.internal, n3.localhost]}}
    volumes: ["n3:/data"]
  # COMPOSE_PROFILES=five adds these two. Three nodes are a majority of five too, so BROKY_EXPECT still allows only one cluster.
  n4:
    <<: *node
    profiles: [five]
    environment:
      <<: *environment
      BROKY_NAME: n4
      BROKY_LISTEN: 0.0.0.0:${N4_PORT:-7430}
      BROKY_ADVERTISE: n4.broky.internal:${N4_PORT:-7430}
    ports: ["127.0.0.1:${N4_PORT:-7430}:${N4_PORT:-7430}", "127.0.0.1:${N4_ADMIN:-7432}:7402"]
    networks: {default: {aliases: [n4.broky.internal]}}
    volumes: ["n4:/data"]
  n5:
    <<: *node
    profiles: [five]
    environment:
      <<: *environment
      BROKY_NAME: n5
      BROKY_LISTEN: 0.0.0.0:${N5_PORT:-7440}
      BROKY_ADVERTISE: n5.broky.internal:${N5_PORT:-7440}
    ports: ["127.0.0.1:${N5_PORT:-7440}:${N5_PORT:-7440}", "127.0.0.1:${N5_ADMIN:-7442}:7402"]
    networks: {default: {aliases: [n5.broky.internal]}}
    volumes: ["n5:/data"]

# The control log: who is in the cluster, who leads what. Also the messages of the last planned stop.
volumes:
  n1:
  n2:
  n3:
  n4:
  n5:
