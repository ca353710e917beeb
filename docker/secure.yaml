# The three nodes with TLS on all ports, access control, and the user admin, who has a certificate.
#
#   docker compose -f docker/compose.yaml -f docker/secure.yaml up -d a b c
#   docker compose -f docker/compose.yaml -f docker/secure.yaml run --rm setup
#   docker compose -f docker/compose.yaml -f docker/secure.yaml run --rm admin status
#
# A cluster that was open admits only the admin until the job "setup" has succeeded. A plain "up -d" starts that job too, but hides its result.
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
    UNDERSTUDY_ALLOW_OPEN: "false"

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
  # Ends when all nodes are settled and access control is on. Changes nothing in a cluster that has access control.
  setup:
    <<: *tool
    depends_on: [a, b, c]
    entrypoint: [sh, -ec]
    command:
      - |
        refuse() {
          echo "Access control is still off, so only the admin gets in: $$1." >&2
          shift
          echo 'Take these steps, where "compose" is docker compose with all your files:' >&2
          printf '  %s\n' "$$@" >&2
          exit 1
        }
        is_open() {
          me=$$(understudy whoami --output json --timeout 120s) || { echo "cannot tell whether the cluster is open" >&2; exit 1; }
          case $$me in *'"enabled":true'*) return 1; esac
        }
        again='compose run --rm setup'

        # This comes first, because the other nodes may not settle without these members.
        if is_open; then
          members=$$(understudy members list --timeout 120s) || refuse 'its members are unknown' 'compose logs a b c' "$$again"
          for name in $$(echo "$$members" | sed 1d | cut -d ' ' -f 1); do
            test -e "certs/node-$$name.crt" || refuse "its member $$name has no certificate" \
              'compose up -d, without secure.yaml' \
              "compose exec a understudy members remove $$name; then remove its container, and likewise for all but a, b and c" \
              'compose up -d a b c, with secure.yaml again' "$$again"
          done
        fi

        if ! understudy ping --settled --timeout 120s; then
          if is_open; then refuse 'its nodes have not settled' 'compose run --rm admin doctor' "$$again"; fi
          exit 1
        fi

        if is_open; then
          access=$$(understudy access show --output json) || refuse 'its users are unknown' "$$again"
          echo "$$access" | grep -Fq '"users":[]' && ! echo "$$access" | grep -Fq ' trust"' ||
            refuse 'it has users or a host rule with "trust", which anybody could have made' \
              'compose run --rm admin access show' \
              'compose run --rm admin user remove NAME, for each user that you do not know' \
              'compose run --rm admin user passwd NAME, for each other user with a password' \
              'compose run --rm -T admin access set-hosts - < FILE, if you do not know the host rules' \
              'compose run --rm admin user add admin --no-password --if-not-exists' \
              'compose run --rm admin user grant admin admin' \
              'compose run --rm admin access enable'

          understudy user add admin --role admin --no-password && understudy access enable ||
            refuse 'access control could not be turned on' 'correct what the error above names' \
              'compose run --rm admin access enable, if admin was added' "$$again"
          if understudy user list | sed 1d | grep -v '^admin '; then
            echo 'somebody has added these users meanwhile; remove them with: compose run --rm admin user remove NAME' >&2
            exit 1
          fi
        fi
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
