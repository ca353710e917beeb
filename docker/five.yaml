# Five nodes: d and e join the cluster of a, b and c. Any two may fail at the same time after:
# understudy config set synchronous_standby_names='ANY 2 (*)'
#
#   docker compose -f docker/compose.yaml -f docker/five.yaml up -d
#
# From this machine, d and e are 127.0.0.1:7404 and 7405, with the console, metrics and probes on 7484 and 7485.

x-node: &node
  image: ${UNDERSTUDY_IMAGE:-understudy:dev}
  restart: unless-stopped
  stop_grace_period: 90s
  healthcheck: {test: [CMD, understudy, ping, --settled, --timeout, 4s]}
  networks: [cluster]
  environment:
    UNDERSTUDY_ALLOW_OPEN: "true"
    UNDERSTUDY_CONSOLE_SHOWS_DATA: ${UNDERSTUDY_CONSOLE_SHOWS_DATA:-false}

services:
  d:
    <<: *node
    hostname: d
    command: [server, --name, d, --data-dir, /var/lib/understudy, --listen, "0.0.0.0:7400", --http-listen, "0.0.0.0:7480", --advertise, "d:7400",
              --http-advertise, "${UNDERSTUDY_HTTP_ADVERTISE_D:-127.0.0.1:7484}",
              --peer-listen, "0.0.0.0:7500", --peer-advertise, "d:7500", --join, "a:7500,b:7500,c:7500"]
    ports: ["${UNDERSTUDY_PORT_D:-127.0.0.1:7404}:7400", "${UNDERSTUDY_HTTP_PORT_D:-127.0.0.1:7484}:7480"]
    volumes: [{type: volume, source: d, target: /var/lib/understudy}]
  e:
    <<: *node
    hostname: e
    command: [server, --name, e, --data-dir, /var/lib/understudy, --listen, "0.0.0.0:7400", --http-listen, "0.0.0.0:7480", --advertise, "e:7400",
              --http-advertise, "${UNDERSTUDY_HTTP_ADVERTISE_E:-127.0.0.1:7485}",
              --peer-listen, "0.0.0.0:7500", --peer-advertise, "e:7500", --join, "a:7500,b:7500,c:7500"]
    ports: ["${UNDERSTUDY_PORT_E:-127.0.0.1:7405}:7400", "${UNDERSTUDY_HTTP_PORT_E:-127.0.0.1:7485}:7480"]
    volumes: [{type: volume, source: e, target: /var/lib/understudy}]

volumes:
  d: {name: "${COMPOSE_VOLUME_PREFIX:-docker}_d"}
  e: {name: "${COMPOSE_VOLUME_PREFIX:-docker}_e"}
