# Alerts for Prometheus. `page` needs somebody now, `ticket` this week. The target label `cluster` keeps clusters apart.
groups:
  - name: understudy
    rules:
      - alert: UnderstudyNoWrites
        # A standby of an archive never accepts writes. The other lines: no node of a cluster answers, or there are no targets.
        expr: >-
          max by (cluster) (understudy_writable unless on (cluster, instance) understudy_recovery_failing) == 0
          or (max by (cluster) (up{job="understudy"} unless on (cluster, instance) understudy_recovery_failing)
            unless on (cluster) (understudy_writable unless on (cluster, instance) understudy_recovery_failing))
          or (absent(understudy_writable) and on (cluster) absent(up{job="understudy"}))
        for: 30s
        labels: {severity: page}
        annotations: {summary: "The cluster accepts no writes", what_to_do: "understudy why"}
      - alert: UnderstudyFrequentElections
        expr: max by (cluster) (understudy_recent_elections) > 5
        labels: {severity: page}
        annotations: {summary: "The primary keeps changing, and each election pauses the writes", what_to_do: "understudy history; if the primaries were only slow, check their CPU, disk and network, or raise primary_timeout"}
      - alert: UnderstudyNodeDown
        expr: up{job="understudy"} == 0
        for: 2m
        labels: {severity: page}
        annotations: {summary: "{{ $labels.instance }} does not answer", what_to_do: "Start it, or replace it: docs/operate/members.md"}
      - alert: UnderstudyMemberOut
        expr: avg by (cluster, member) (sum by (cluster, instance, member) (understudy_member_state{state=~"unreachable|stays_out"})) >= 0.5
        for: 2m
        labels: {severity: page}
        annotations: {summary: "{{ $labels.member }} does not take part", what_to_do: "understudy doctor"}
      - alert: UnderstudyMemberHandicapped
        expr: max by (cluster, member, handicap) (understudy_member_handicap{handicap=~"applier_stalled|behind_in_raft|unreachable"}) == 1
        for: 2m
        labels: {severity: page}
        annotations: {summary: "{{ $labels.member }} runs, but is not healthy: {{ $labels.handicap }}", what_to_do: "understudy doctor"}
      - alert: UnderstudyDataDiffers
        expr: max by (cluster, member) (understudy_verify_differs) == 1
        labels: {severity: page}
        annotations: {summary: "The data of {{ $labels.member }} differs from that of other members", what_to_do: "understudy verify"}
      - alert: UnderstudyNoSyncStandby
        # A sole voter with non-voters has one only if a spare is named.
        expr: >-
          max by (cluster) (understudy_sync_standbys and on (cluster, instance) understudy_role{role="primary"} == 1) == 0
          unless (count by (cluster) (max by (cluster, member) (understudy_member_non_voter) == 0) == 1 and max by (cluster) (understudy_member_non_voter) == 1
          unless max by (cluster) (understudy_member_sync_state{sync_state="potential"}) == 1)
        for: 5m
        labels: {severity: page}
        annotations: {summary: "Only the primary has the last commits", what_to_do: "understudy sync"}
      - alert: UnderstudyFailoverPaused
        expr: max by (cluster) (understudy_failover_paused) == 1
        for: 1h
        labels: {severity: ticket}
        annotations: {summary: "A failed primary would not be replaced", what_to_do: "After the maintenance: understudy resume --expect-cluster ID"}
      - alert: UnderstudyCommitsWait
        expr: max by (cluster) (understudy_commits_waiting_oldest_seconds) > 5
        for: 30s
        labels: {severity: page}
        annotations: {summary: "Commits wait for standbys", what_to_do: "understudy sync waiting"}
      - alert: UnderstudyPreparedTransactionOld
        expr: max by (cluster) (understudy_prepared_oldest_seconds) > 600
        labels: {severity: page}
        annotations: {summary: "A prepared transaction is not finished, so its keys cannot be written", what_to_do: "understudy prepared list"}
      - alert: UnderstudyDiskNearlyFull
        expr: min by (cluster, member) (understudy_member_disk_free_bytes / understudy_member_disk_reserve_bytes) < 2
        for: 5m
        labels: {severity: page}
        annotations: {summary: "The disk of {{ $labels.member }} is nearly full", what_to_do: "Free some space: below 1, writes are refused"}
      - alert: UnderstudyDiskHangs
        expr: max by (cluster, member) (understudy_member_flush_stuck_seconds) > 1
        for: 30s
        labels: {severity: page}
        annotations: {summary: "The disk of {{ $labels.member }} does not finish its writes", what_to_do: "Check the disk"}
      - alert: UnderstudyStandbyBehind
        expr: max by (cluster, member) (understudy_member_lag_bytes) > 64 * 1024 * 1024 unless on (cluster, member) understudy_member_data_age_seconds
        for: 5m
        labels: {severity: ticket}
        annotations: {summary: "{{ $labels.member }} is {{ $value | humanize1024 }}B behind", what_to_do: "understudy replication"}
      - alert: UnderstudySlotNearlyLost
        expr: max by (cluster, slot) (understudy_slot_at_risk) == 1
        for: 1m
        labels: {severity: page}
        annotations: {summary: "Slot {{ $labels.slot }} needs most of the WAL that can be kept for it", what_to_do: "Let its consumer catch up, or raise max_slot_wal_keep_size"}
      - alert: UnderstudySlotLost
        expr: max by (cluster, slot) (understudy_slot_wal_status{wal_status="lost"}) == 1
        labels: {severity: ticket}
        annotations: {summary: "Slot {{ $labels.slot }} is lost", what_to_do: "understudy doctor"}
      - alert: UnderstudySubscriptionStuck
        expr: max by (cluster, subscription) (understudy_subscription_state{state=~"waiting|stopped"}) == 1
        for: 5m
        labels: {severity: ticket}
        annotations: {summary: "Subscription {{ $labels.subscription }} waits or has stopped", what_to_do: "understudy subscription list"}
      - alert: UnderstudyNotArchived
        expr: max by (cluster) (understudy_archive_failing) == 1
        for: 10m
        labels: {severity: page}
        annotations: {summary: "WAL cannot be archived, so the disks fill up", what_to_do: "understudy status"}
      - alert: UnderstudyNoRecentBackup
        # The last line: WAL is archived into a repository, but there is no backup yet, so nothing can be restored.
        expr: >
          time() - max by (cluster) (understudy_backup_time_seconds) > 7 * 86400
          or max by (cluster) (understudy_backup_failures) > 0
          or (max by (cluster) (understudy_archive_failing) unless max by (cluster) (understudy_backup_time_seconds) unless max by (cluster) (understudy_archive_by_command) == 1)
        for: 1h
        labels: {severity: ticket}
        annotations: {summary: "There is no recent base backup", what_to_do: "understudy backup create --expect-cluster ID"}
      - alert: UnderstudyRepositoryFailing
        expr: max by (cluster) (understudy_repository_failing) == 1
        # The primary repairs most faults within minutes.
        for: 1h
        labels: {severity: page}
        annotations: {summary: "The latest commits may not be restorable from the repository", what_to_do: "Correct the problem that understudy status names, then: understudy backup create --expect-cluster ID"}
      - alert: UnderstudyRepositoryNotChecked
        # Without verify_interval, only a backup causes a check, so the age is measured from the newest backup.
        expr: max by (cluster) (understudy_backup_time_seconds) - max by (cluster) (understudy_repository_check_time_seconds) > 7 * 86400
        for: 1h
        labels: {severity: ticket}
        annotations: {summary: "Backups are made, but the repository has not been checked for a week", what_to_do: "understudy doctor; set verify_interval for checks between backups"}
      - alert: UnderstudyArchiveKeyUnusable
        expr: understudy_task_failing{task="archive_key"} == 1
        for: 5m
        labels: {severity: ticket}
        annotations: {summary: "{{ $labels.instance }} cannot open the encrypted repository, so it cannot archive as the primary", what_to_do: "Put the right key into its archive_key_file: docs/operate/encryption.md"}
      - alert: UnderstudyStandbyCannotArchive
        expr: understudy_task_failing{task="repository_access"} == 1
        for: 15m
        labels: {severity: ticket}
        annotations: {summary: "{{ $labels.instance }} cannot use the repository, so it cannot archive as the primary", what_to_do: "understudy doctor"}
      - alert: UnderstudyCannotBeFenced
        expr: understudy_task_failing{task="claims"} == 1
        for: 15m
        labels: {severity: ticket}
        annotations: {summary: "{{ $labels.instance }} cannot read the claims in its repository, so it would miss a fence", what_to_do: "understudy doctor"}
      - alert: UnderstudyTwoClusters
        expr: max by (cluster) (understudy_task_failing{task="successor"}) == 1
        labels: {severity: page}
        annotations: {summary: "A cluster was promoted from the data of this one, so both may accept writes", what_to_do: "understudy doctor; docs/operate/sites.md"}
      - alert: UnderstudyArchiveStandbyBehind
        expr: understudy_task_failing{task="source"} == 1 or understudy_recovery_failing == 1 or (understudy_task_failing{task="identity"} == 1 and ignoring(task) understudy_recovery_failing)
        for: 5m
        labels: {severity: ticket}
        annotations: {summary: "{{ $labels.instance }} follows an archive, but is behind or can get nothing more", what_to_do: "understudy doctor on that server; docs/operate/sites.md"}
      - alert: UnderstudyCertificateExpires
        expr: understudy_tls_expiry_time_seconds - time() < 14 * 86400
        labels: {severity: ticket}
        annotations: {summary: "The certificate of {{ $labels.instance }}, or its CA, expires within 14 days", what_to_do: "Replace the files; no restart is needed"}
      - alert: UnderstudyTlsFilesUnusable
        expr: understudy_tls_failing == 1
        for: 5m
        labels: {severity: ticket}
        annotations: {summary: "{{ $labels.instance }} cannot use its TLS files, and would not start again", what_to_do: "understudy doctor"}
      - alert: UnderstudyLogDropped
        expr: rate(understudy_log_dropped_lines_total[5m]) > 0
        labels: {severity: ticket}
        annotations: {summary: "{{ $labels.instance }} drops log lines", what_to_do: "Check the program or the disk that takes its log"}
      - alert: UnderstudyClientsRefused
        expr: sum by (cluster, instance) (rate(understudy_grpc_connections_refused_total{why="full"}[5m])) > 0
        for: 5m
        labels: {severity: ticket}
        annotations: {summary: "{{ $labels.instance }} has too many clients", what_to_do: "Raise max_connections, or share connections"}
