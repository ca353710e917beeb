# The three nodes with TLS on all ports, access control, and the user admin, who has a certificate. Only for a new cluster.
#
#   docker compose -f docker/compose.yaml -f docker/secure.yaml up -d
#   docker compose -f docker/compose.yaml -f docker/secure.yaml run --rm admin status
#
# The volume "ca" has the key of the CA and the admin's certificate. Each node sees only its own key.

x-node: &node
  depends_on:
    certs: {condition: service_completed_successfully}
  environment:
    UNDERSTUDY_TLS_CA: /etc/understudy/tls/ca.crt
    UNDERSTUDY_TLS_CRL: /etc/understudy/tls/ca.crl
    UNDERSTUDY_TLS_CERT: /etc/understudy/tls/node.crt
    UNDERSTUDY_TLS_KEY: /etc/understudy/tls/node.key
    UNDERSTUDY_INITIAL_ADMIN: admin

x-tool: &tool
  image: ${UNDERSTUDY_IMAGE:-understudy:dev}
  # A new volume belongs to root.
  user: "0:0"
  working_dir: /ca
  healthcheck: {disable: true}
  networks: [cluster]
  volumes: [{type: volume, source: ca, target: /ca}]
  environment:
    UNDERSTUDY_ENDPOINTS: a:7400,b:7400,c:7400
    UNDERSTUDY_CLIENT_CA: /ca/certs/ca.crt
    UNDERSTUDY_CLIENT_CERT: /ca/certs/user-admin.crt
    UNDERSTUDY_CLIENT_KEY: /ca/certs/user-admin.key

services:
  # Makes the certificates once. Every run copies them to the nodes, also after a renewal or a revocation.
  certs:
    <<: *tool
    entrypoint: [sh, -ec]
    command:
      - |
        test -e certs/node-c.crt || understudy cert node a=a b=b c=c
        test -e certs/user-admin.crt || understudy cert user admin
        for node in a b c; do
          install -m 644 certs/ca.crt certs/ca.crl /tls/$$node
          install -m 644 certs/node-$$node.crt /tls/$$node/node.crt
          install -m 600 -o 10001 -g 10001 certs/node-$$node.key /tls/$$node/node.key
        done
    volumes:
      - {type: volume, source: ca, target: /ca}
      - {type: volume, source: tls-a, target: /tls/a}
      - {type: volume, source: tls-b, target: /tls/b}
      - {type: volume, source: tls-c, target: /tls/c}
  a:
    <<: *node
    volumes: [{type: volume, source: tls-a, target: /etc/understudy/tls, read_only: true}]
  b:
    <<: *node
    volumes: [{type: volume, source: tls-b, target: /etc/understudy/tls, read_only: true}]
  c:
    <<: *node
    volumes: [{type: volume, source: tls-c, target: /etc/understudy/tls, read_only: true}]
  # Ends when all nodes are settled, and fails if the volumes have an open cluster.
  setup:
    <<: *tool
    depends_on: [a, b, c]
    entrypoint: [sh, -ec]
    command:
      - |
        understudy ping --settled --timeout 120s
        understudy whoami | grep '^access control  *on'
  # Runs one command as the admin.
  admin:
    <<: *tool
    profiles: [tools]

volumes:
  ca: {name: "${COMPOSE_VOLUME_PREFIX:-docker}_ca"}
  tls-a: {name: "${COMPOSE_VOLUME_PREFIX:-docker}_tls-a"}
  tls-b: {name: "${COMPOSE_VOLUME_PREFIX:-docker}_tls-b"}
  tls-c: {name: "${COMPOSE_VOLUME_PREFIX:-docker}_tls-c"}
