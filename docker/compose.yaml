# Three nodes that form a cluster automatically.
#
# For a second cluster, run this in bash before any command for it. Docker then chooses free ports:
#
#   export COMPOSE_{PROJECT_NAME,VOLUME_PREFIX}=test UNDERSTUDY_{,HTTP_}PORT_{A,B,C}=127.0.0.1:
#
# To start and to look:
#
#   docker compose -f docker/compose.yaml up --build -d        builds the image understudy:dev, and starts a, b and c
#   docker compose -f docker/compose.yaml exec a understudy status
#   http://127.0.0.1:7481/console/                             the console, in a browser
#
# From this machine they are 127.0.0.1:7401, 7402 and 7403, with the console, metrics and probes on 7481, 7482 and 7483; inside the
# network a:7400, b:7400 and c:7400. The nodes reach each other on port 7500.
#
# There is no TLS and there are no users; secure.yaml adds both. With it, UNDERSTUDY_PORT_A=7401 lets other machines reach node a.

name: understudy
include: [{path: projects/check.yaml, project_directory: "projects/${COMPOSE_CHECK_AS:-${COMPOSE_PROJECT_NAME}}"}]

x-node: &node
  image: ${UNDERSTUDY_IMAGE:-understudy:dev}
  restart: unless-stopped
  # The primary finishes what it has; a standby needs less.
  stop_grace_period: 90s
  # Unlike the check of the image, this one fails on a node that has lost its volume.
  healthcheck: {test: [CMD, understudy, ping, --settled, --timeout, 4s]}
  networks: [cluster]
  environment:
    # The ports are published on 127.0.0.1 only.
    UNDERSTUDY_ALLOW_OPEN: "true"
    UNDERSTUDY_CONSOLE_SHOWS_DATA: ${UNDERSTUDY_CONSOLE_SHOWS_DATA:-false}

# The volumes have the long syntax, because Compose 2 reads "a:/var" as a path on the Windows drive A.
services:
  a:
    <<: *node
    # Only this service builds the image, which all of them use.
    build:
      context: ..
      dockerfile: docker/Dockerfile
      args:
        BUILDER_BASE: ${UNDERSTUDY_BUILDER_BASE:-rust:1-slim-bookworm}
        RUNTIME_BASE: ${UNDERSTUDY_RUNTIME_BASE:-debian:bookworm-slim}
        CARGO_BUILD_JOBS: ${CARGO_BUILD_JOBS:-default}
        UNDERSTUDY_BUILD_COMMIT: ${UNDERSTUDY_BUILD_COMMIT:-}
    hostname: a
    command: [server, --name, a, --data-dir, /var/lib/understudy, --listen, "0.0.0.0:7400", --http-listen, "0.0.0.0:7480", --advertise, "a:7400",
              --http-advertise, "${UNDERSTUDY_HTTP_ADVERTISE_A:-127.0.0.1:7481}",
              --peer-listen, "0.0.0.0:7500", --initial-cluster, "a=a:7500,b=b:7500,c=c:7500"]
    ports: ["${UNDERSTUDY_PORT_A:-127.0.0.1:7401}:7400", "${UNDERSTUDY_HTTP_PORT_A:-127.0.0.1:7481}:7480"]
    volumes: [{type: volume, source: a, target: /var/lib/understudy}]
  b:
    <<: *node
    hostname: b
    command: [server, --name, b, --data-dir, /var/lib/understudy, --listen, "0.0.0.0:7400", --http-listen, "0.0.0.0:7480", --advertise, "b:7400",
              --http-advertise, "${UNDERSTUDY_HTTP_ADVERTISE_B:-127.0.0.1:7482}",
              --peer-listen, "0.0.0.0:7500", --initial-cluster, "a=a:7500,b=b:7500,c=c:7500"]
    ports: ["${UNDERSTUDY_PORT_B:-127.0.0.1:7402}:7400", "${UNDERSTUDY_HTTP_PORT_B:-127.0.0.1:7482}:7480"]
    volumes: [{type: volume, source: b, target: /var/lib/understudy}]
  c:
    <<: *node
    hostname: c
    command: [server, --name, c, --data-dir, /var/lib/understudy, --listen, "0.0.0.0:7400", --http-listen, "0.0.0.0:7480", --advertise, "c:7400",
              --http-advertise, "${UNDERSTUDY_HTTP_ADVERTISE_C:-127.0.0.1:7483}",
              --peer-listen, "0.0.0.0:7500", --initial-cluster, "a=a:7500,b=b:7500,c=c:7500"]
    ports: ["${UNDERSTUDY_PORT_C:-127.0.0.1:7403}:7400", "${UNDERSTUDY_HTTP_PORT_C:-127.0.0.1:7483}:7480"]
    volumes: [{type: volume, source: c, target: /var/lib/understudy}]

volumes:
  a: {name: "${COMPOSE_VOLUME_PREFIX:-docker}_a"}
  b: {name: "${COMPOSE_VOLUME_PREFIX:-docker}_b"}
  c: {name: "${COMPOSE_VOLUME_PREFIX:-docker}_c"}

networks:
  cluster:
