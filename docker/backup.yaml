# A repository that a, b and c share. The cluster archives its WAL there, and makes a backup at once and then every night.
#
#   docker compose -f docker/compose.yaml -f docker/backup.yaml up -d
#
# README.md has the steps of a restore. WARNING: With this file, "down -v" also deletes the backups.

x-backup-node: &node
  depends_on:
    backups-owner: {condition: service_completed_successfully}
  volumes: [{type: volume, source: backups, target: /mnt/backups}]
  environment:
    # Empty nodes look for their earlier backups here. A restored cluster has its own settings, so it gets these under unused names.
    - ${UNDERSTUDY_RESTORE_FROM:+UNUSED_}UNDERSTUDY_ARCHIVE_URL=file:///mnt/backups
    - ${UNDERSTUDY_RESTORE_FROM:+UNUSED_}UNDERSTUDY_BACKUP_SCHEDULE=0 2 * * *
    # These come from your shell.
    - UNDERSTUDY_AUTO_JOIN
    - UNDERSTUDY_IGNORE_BACKUPS_OF
    - UNDERSTUDY_RESTORE_FROM
    - UNDERSTUDY_RESTORE_INTENT
    - UNDERSTUDY_RESTORE_ALLOW_DATA_LOSS
    - UNDERSTUDY_RESTORE_FENCE
    - UNDERSTUDY_RESTORE_TO_TIME
    - UNDERSTUDY_SYSTEM_ID

services:
  a: *node
  b: *node
  c: *node
  # A new volume belongs to root. This gives it to the user of the nodes.
  backups-owner:
    image: ${UNDERSTUDY_IMAGE:-understudy:dev}
    user: "0:0"
    healthcheck: {disable: true}
    network_mode: none
    volumes: [{type: volume, source: backups, target: /mnt/backups}]
    entrypoint: [install, --directory, --owner, "10001", --group, "0", --mode, "770", /mnt/backups]
  # Makes the volume the repository of a cluster that has run without one.
  repository:
    image: ${UNDERSTUDY_IMAGE:-understudy:dev}
    user: "0:0"
    depends_on: [a, b, c]
    healthcheck: {disable: true}
    networks: [cluster]
    environment:
      UNDERSTUDY_ENDPOINTS: a:7400,b:7400,c:7400
    volumes:
      - {type: volume, source: ca, target: /ca, read_only: true}
    entrypoint: [sh, -ec]
    command:
      - |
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
