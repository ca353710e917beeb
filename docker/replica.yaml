# A read replica: r joins the cluster of a, b and c as a non-voter. No commit and no failover waits for it.
#
#   docker compose -f docker/compose.yaml -f docker/replica.yaml up -d
#
# From this machine, r is 127.0.0.1:7406, with the console, metrics and probes on 7486.

services:
  r:
    image: ${UNDERSTUDY_IMAGE:-understudy:dev}
    restart: unless-stopped
    stop_grace_period: 90s
    healthcheck: {test: [CMD, understudy, ping, --settled, --timeout, 4s]}
    networks: [cluster]
    environment:
      UNDERSTUDY_ALLOW_OPEN: "true"
      UNDERSTUDY_CONSOLE_SHOWS_DATA: ${UNDERSTUDY_CONSOLE_SHOWS_DATA:-false}
    hostname: r
    command: [server, --name, r, --data-dir, /var/lib/understudy, --listen, "0.0.0.0:7400", --http-listen, "0.0.0.0:7480", --advertise, "r:7400",
              --http-advertise, "${UNDERSTUDY_HTTP_ADVERTISE_R:-127.0.0.1:7486}",
              --peer-listen, "0.0.0.0:7500", --peer-advertise, "r:7500", --join, "a:7500,b:7500,c:7500", --non-voter]
    ports: ["${UNDERSTUDY_PORT_R:-127.0.0.1:7406}:7400", "${UNDERSTUDY_HTTP_PORT_R:-127.0.0.1:7486}:7480"]
    volumes: [{type: volume, source: r, target: /var/lib/understudy}]

volumes:
  r: {name: "${COMPOSE_VOLUME_PREFIX:-docker}_r"}
