//! Points from the settings of PostgreSQL, Patroni and etcd to ours.

use understudy_types::keyword::spells;

/// Our setting, and the names that other systems have for it.
const RENAMED: [(&str, &[&str]); 24] = [
    ("tls_cert", &["ssl", "ssl_cert_file", "cert_file", "peer_cert_file"]),
    ("tls_key", &["ssl_key_file", "key_file", "peer_key_file"]),
    ("tls_ca", &["ssl_ca_file", "trusted_ca_file", "peer_trusted_ca_file"]),
    ("tls_crl", &["ssl_crl_file", "client_crl_file", "peer_crl_file"]),
    ("default_durability", &["synchronous_commit"]),
    ("sync_mode", &["synchronous_mode", "synchronous_mode_strict"]),
    ("synchronous_standby_names", &["synchronous_node_count"]),
    ("commit_deadline", &["statement_timeout"]),
    ("primary_timeout", &["ttl", "election_timeout"]),
    ("max_lag_on_failover", &["maximum_lag_on_failover"]),
    ("wal_keep_size", &["wal_keep_segments", "max_wals"]),
    ("history_retention", &["auto_compaction_retention", "auto_compaction_mode", "old_snapshot_threshold"]),
    ("data_dir", &["data_directory", "pgdata"]),
    ("listen", &["listen_addresses", "port", "listen_client_urls"]),
    ("advertise", &["advertise_client_urls", "connect_address"]),
    ("peer_listen", &["listen_peer_urls"]),
    ("peer_advertise", &["initial_advertise_peer_urls"]),
    ("http_listen", &["listen_metrics_urls", "restapi"]),
    ("join", &["initial_cluster_state", "primary_conninfo"]),
    ("standby_of", &["standby_cluster"]),
    ("memory", &["shared_buffers", "effective_cache_size", "work_mem", "wal_buffers"]),
    ("failover_priority", &["nofailover"]),
    ("upstream", &["replicatefrom"]),
    ("log_level", &["log_min_messages"]),
];

/// What to do instead of settings that have no counterpart.
const ABSENT: [(&str, &[&str]); 6] = [
    ("the WAL always serves standbys and the archive, so leave it out", &["wal_level"]),
    ("the WAL is always flushed; default_durability decides whether commits wait for that", &["fsync"]),
    (
        "members need no slots: WAL is kept for a member that is away, up to max_slot_wal_keep_size",
        &["primary_slot_name", "use_slots"],
    ),
    (
        "it corresponds to a flag of \"understudy restore\"",
        &[
            "recovery_target_time",
            "recovery_target_lsn",
            "recovery_target_name",
            "recovery_target_timeline",
            "recovery_target_action",
            "recovery_target_inclusive",
        ],
    ),
    ("the log goes to standard error", &["log_destination", "log_directory", "logging_collector", "log_outputs"]),
    ("the command `understudy access set-hosts` sets the host rules", &["hba_file", "client_cert_auth"]),
];

fn find(table: &[(&'static str, &[&str])], name: &str) -> Option<&'static str> {
    table.iter().find(|(_, theirs)| theirs.iter().any(|theirs| spells(name, theirs))).map(|(ours, _)| *ours)
}

/// Our server or cluster setting for the setting `name` of another system.
pub fn counterpart(name: &str) -> Option<&'static str> {
    find(&RENAMED, name)
}

/// Every setting that [`counterpart`] can return.
pub fn counterparts() -> impl Iterator<Item = &'static str> {
    RENAMED.iter().map(|(ours, _)| *ours)
}

/// What to use instead of the setting `name` of another system, as the end of an error message.
pub fn instead_of(name: &str) -> Option<String> {
    let renamed = counterpart(name).map(|ours| format!("the corresponding setting is {ours}"));
    renamed.or_else(|| find(&ABSENT, name).map(str::to_owned))
}
