# TLS for the nodes of docker-compose.yml. Both files together:
#
#   export COMPOSE_FILE=docker-compose.yml:docker-compose.tls.yml
#   docker-compose run --rm cert                                    makes the certificates, once
#   docker-compose up -d --build
#   docker cp "$(docker-compose ps -q n1):/tls" certificates        copies them for the clients on this machine
#
# docs/deployment.md shows a client, and docs/security.md describes the files.

# `broky status --ready`, the health check, reads the same variables as the node.
x-environment: &environment
  BROKY_INSECURE: "false"
  BROKY_TLS_CA: /tls/ca.pem

services:
  cert:
    image: ${BROKY_IMAGE:-broky}
    build:
      context: .
      target: ${BROKY_TARGET:-}
      args:
        BINARY: ${BROKY_BINARY:-target/static/release/broky}
    profiles: [cert]
    network_mode: none
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    command: [cert, --dir, /data, n1=n1.broky.internal, n2=n2.broky.internal, n3=n3.broky.internal,
              n4=n4.broky.internal, n5=n5.broky.internal, --client, app]
    # An empty volume takes its owner from the image's folder. The image has /data only, so the volume is mounted there.
    volumes: ["tls:/data"]
  n1:
    environment:
      <<: *environment
      BROKY_TLS_CERT: /tls/n1.pem
      BROKY_TLS_KEY: /tls/n1.key
    volumes: ["tls:/tls:ro"]
  n2:
    environment:
      <<: *environment
      BROKY_TLS_CERT: /tls/n2.pem
      BROKY_TLS_KEY: /tls/n2.key
    volumes: ["tls:/tls:ro"]
  n3:
    environment:
      <<: *environment
      BROKY_TLS_CERT: /tls/n3.pem
      BROKY_TLS_KEY: /tls/n3.key
    volumes: ["tls:/tls:ro"]
  n4:
    environment:
      <<: *environment
      BROKY_TLS_CERT: /tls/n4.pem
      BROKY_TLS_KEY: /tls/n4.key
    volumes: ["tls:/tls:ro"]
  n5:
    environment:
      <<: *environment
      BROKY_TLS_CERT: /tls/n5.pem
      BROKY_TLS_KEY: /tls/n5.key
    volumes: ["tls:/tls:ro"]

# Certificates and keys, also the key of the CA.
volumes:
  tls:
