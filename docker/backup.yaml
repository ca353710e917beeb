# A repository that a, b and c share. The cluster archives its WAL there, and makes a backup at once and then every night.
#
#   docker compose -f docker/compose.yaml -f docker/backup.yaml up -d
#
# README.md has the steps of a restore. WARNING: With this file, "down -v" also deletes the backups.

x-node: &node
  volumes: [{type: volume, source: backups, target: /mnt/backups}]
  # A restore takes these from your shell.
  environment:
    UNDERSTUDY_AUTO_JOIN:
    UNDERSTUDY_RESTORE_FROM:
    UNDERSTUDY_RESTORE_INTENT:
    UNDERSTUDY_RESTORE_ALLOW_DATA_LOSS:
    UNDERSTUDY_RESTORE_TO_TIME:
    UNDERSTUDY_SYSTEM_ID:

services:
  a: *node
  b: *node
  c: *node
  # Gives the volume to the user of the nodes, and makes it the repository, unless the cluster has an archive already.
  repository:
    image: ${UNDERSTUDY_IMAGE:-understudy:dev}
    user: "0:0"
    depends_on: [a, b, c]
    healthcheck: {disable: true}
    networks: [cluster]
    environment:
      UNDERSTUDY_ENDPOINTS: a:7400,b:7400,c:7400
    volumes:
      - {type: volume, source: backups, target: /mnt/backups}
      - {type: volume, source: ca, target: /ca, read_only: true}
    entrypoint: [sh, -ec]
    command:
      - |
        install --directory --owner 10001 --group 0 --mode 770 /mnt/backups
        # Only secure.yaml fills this volume.
        if test -e /ca/certs/user-admin.crt; then
          export UNDERSTUDY_CLIENT_CA=/ca/certs/ca.crt
          export UNDERSTUDY_CLIENT_CERT=/ca/certs/user-admin.crt UNDERSTUDY_CLIENT_KEY=/ca/certs/user-admin.key
        fi

        understudy ping --settled --timeout 120s
        url=$$(understudy config get archive_url --timeout 120s)
        if test -n "$$url"; then echo "the cluster archives to $$url already"; exit; fi
        understudy config set archive_url=file:///mnt/backups backup_schedule='0 2 * * *' --timeout 120s

volumes:
  backups: {name: "${COMPOSE_VOLUME_PREFIX:-docker}_backups"}
  ca: {name: "${COMPOSE_VOLUME_PREFIX:-docker}_ca"}
