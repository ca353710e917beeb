//! The kinds of findings. Scripts decide by their names, so a name never changes or gets another meaning.

use std::fmt;

macro_rules! kinds {
    ($($kind:ident: $name:literal,)*) => {
        /// docs/reference/problems.md says what each kind means.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Kind<'a> {
            $($kind,)*
            /// The name of the handicap, which may come from a later version.
            Handicap(&'a str),
            /// The name of the task, which may come from a later version.
            Task(&'a str),
        }

        impl fmt::Display for Kind<'_> {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                match self {
                    $(Self::$kind => f.write_str($name),)*
                    Self::Handicap(name) => write!(f, "handicap_{name}"),
                    Self::Task(name) => write!(f, "task_{name}"),
                }
            }
        }

        #[cfg(test)]
        const FIXED_KINDS: &[Kind<'_>] = &[$(Kind::$kind,)*];
    };
}

kinds! {
    NoWrites: "no_writes",
    FrequentElections: "frequent_elections",
    WritesWait: "writes_wait",
    CommitsWait: "commits_wait",
    OldPreparedTransaction: "old_prepared_transaction",
    MemberUnreachable: "member_unreachable",
    MemberNotWorking: "member_not_working",
    NodeWaits: "node_waits",
    StandbyBehind: "standby_behind",
    UpstreamUnused: "upstream_unused",
    HistoryHeld: "history_held",
    DataDiffers: "data_differs",
    OldBinary: "old_binary",
    ClocksDiffer: "clocks_differ",
    DiskAlmostFull: "disk_almost_full",
    FlushStuck: "flush_stuck",
    FlushSlow: "flush_slow",
    EtcdLimit: "etcd_limit",

    OneVoter: "one_voter",
    TwoVoters: "two_voters",
    OneHost: "one_host",
    SiteNeeded: "site_needed",
    NoFailureTolerated: "no_failure_tolerated",
    NoSyncStandby: "no_sync_standby",
    OnlyNonVoters: "only_non_voters",
    StandbyNamesUnmet: "standby_names_unmet",
    StandbyNamesUnused: "standby_names_unused",
    AsyncMode: "async_mode",
    AsyncLagBlocksFailover: "async_lag_blocks_failover",
    AsyncLagHoldsCommits: "async_lag_holds_commits",
    FailoverOff: "failover_off",
    SilentSuccessor: "silent_successor",

    NoArchive: "no_archive",
    ArchiveFails: "archive_fails",
    NoBackup: "no_backup",
    OldBackup: "old_backup",
    BackupUnreadable: "backup_unreadable",
    LatestNotRestorable: "latest_not_restorable",
    EarlierNotRestorable: "earlier_not_restorable",

    PortsUnprotected: "ports_unprotected",
    TlsOptional: "tls_optional",
    PeerPortOpen: "peer_port_open",
    OnlyAdmin: "only_admin",
    CertificateExpires: "certificate_expires",
    CaExpires: "ca_expires",
    TlsFilesUnusable: "tls_files_unusable",
    RepositoryExposed: "repository_exposed",

    SlotLost: "slot_lost",
    SlotAtRisk: "slot_at_risk",
    SlotIdle: "slot_idle",
    SlotRestored: "slot_restored",
    SubscriptionStopped: "subscription_stopped",
    SubscriptionWaits: "subscription_waits",
    SubscriptionPaused: "subscription_paused",
    SubscriptionStale: "subscription_stale",
    SubscriptionConflicts: "subscription_conflicts",

    MemberNotExamined: "member_not_examined",
    SlotsNotExamined: "slots_not_examined",
    ClientCannotReach: "client_cannot_reach",
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use understudy_member::tasks::Task;
    use understudy_rules::health::assess::Handicap;

    use super::*;
    use crate::doctor::tasks::{Remedy, remedy};

    fn documented() -> Vec<String> {
        let folder = std::env::var("CARGO_MANIFEST_DIR").expect("cargo runs tests");
        let page = std::fs::read_to_string(Path::new(&folder).join("../../docs/reference/problems.md")).unwrap();
        let (_, rest) = page.split_once("<!-- begin kinds -->").expect("the beginning of the kinds");
        let (tables, _) = rest.split_once("<!-- end kinds -->").expect("the end of the kinds");

        tables.lines().filter_map(|row| Some(row.strip_prefix("| `")?.split_once('`')?.0.to_owned())).collect()
    }

    #[test]
    fn the_reference_lists_exactly_the_kinds_that_exist() {
        let has_own_finding = |task: &Task| matches!(remedy(Some(*task), "", ""), Remedy::Advice(_));
        let tasks = Task::ALL.into_iter().filter(has_own_finding).map(|task| Kind::Task(task.as_str()));
        let handicaps = Handicap::ALL.map(|handicap| Kind::Handicap(handicap.name()));
        let kinds = FIXED_KINDS.iter().copied().chain(handicaps).chain(tasks);

        let mut existing: Vec<String> = kinds.map(|kind| kind.to_string()).collect();
        existing.sort();
        let mut documented = documented();
        documented.sort();

        assert_eq!(documented, existing, "docs/reference/problems.md is out of date");
    }
}
