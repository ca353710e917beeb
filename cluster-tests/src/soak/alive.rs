//! INV-ALIVE: decides whether the cluster must accept writes during the current faults.

use std::collections::BTreeSet;

use understudy_api::status::is_sync_spare;
use understudy_api::v1::{MemberStatus, StatusResponse, SyncMode};

use crate::view::member;

/// The nodes and links that the current faults affect.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Broken {
    /// Nodes that are not running or whose disks do not work.
    pub nodes: BTreeSet<String>,
    /// Links that drop packets, as (from, to).
    pub links: BTreeSet<(String, String)>,
}

/// Whether the cluster of the voters `names` must accept writes. That is the case if some of the nodes form a majority,
/// no fault affects them or the links between them, they have all acknowledged commits, and they are enough for the
/// sync mode. While automatic failover is off, the primary must be one of them.
///
/// `latest` is the newest cluster state that any node reports. Every node counts as an eligible candidate: at most one is
/// a witness or delayed, and that one is never a majority alone.
pub fn must_accept_writes(names: &[String], latest: &StatusResponse, broken: &Broken) -> bool {
    let Some(sync) = &latest.sync else { return false };
    let acks = usize::try_from(sync.acks).unwrap_or(usize::MAX);
    let qualifying = (sync.members.len() + 1).saturating_sub(acks).max(1);
    let is_listed = |name: &str| {
        sync.members.iter().any(|listed| listed == name) && member(latest, name).is_some_and(|member| !member.damaged)
    };
    let may_be_listed = |name: &str| member(latest, name).is_some_and(|member| !member.no_sync);
    // The primary may be any of them.
    let standbys_needed = match sync.mode() {
        SyncMode::Required => acks,
        SyncMode::Preferred => usize::from(
            latest
                .members
                .iter()
                .filter(|it| !it.no_sync && it.role() != understudy_api::v1::MemberRole::Witness)
                .count()
                >= 3,
        ),
        SyncMode::Async | SyncMode::Unspecified => 0,
    };
    let can_write = |group: &[&String]| {
        let works = |one: &&String| {
            let reaches = |other: &&String| !broken.links.contains(&((*one).clone(), (*other).clone()));
            !broken.nodes.contains(*one) && group.iter().all(reaches)
        };
        let is_working_spare = |member: &&MemberStatus| {
            let is_reached = |voter: &&String| !broken.links.contains(&((*voter).clone(), member.name.clone()));
            is_sync_spare(member)
                && !names.contains(&member.name)
                && works(&&member.name)
                && group.iter().all(is_reached)
        };
        let spares = latest.members.iter().filter(is_working_spare).count();
        let has_primary = group.iter().any(|name| **name == latest.primary);
        let has_everything =
            has_primary || (!latest.failover_off && group.iter().filter(|name| is_listed(name)).count() >= qualifying);
        2 * group.len() > names.len()
            && group.iter().all(works)
            && has_everything
            && (standbys_needed == 0
                || group.iter().filter(|name| may_be_listed(name)).count() + spares > standbys_needed)
    };
    // Tries every set of nodes; the bits of `set` select its members.
    (0_usize..1 << names.len()).any(|set| {
        let group: Vec<&String> =
            names.iter().enumerate().filter(|(at, _)| set >> at & 1 == 1).map(|(_, n)| n).collect();
        can_write(&group)
    })
}

#[cfg(test)]
mod tests {
    use understudy_api::v1::SyncStatus;

    use super::*;

    const PREFERRED: SyncMode = SyncMode::Preferred;

    /// `a` is the primary. `nodes` and `links` are broken; the link "ab" leads from a to b.
    fn must(all: &str, listed: &str, mode: SyncMode, nodes: &str, links: &[&str]) -> bool {
        let names = |text: &str| text.chars().map(String::from).collect::<Vec<_>>();
        let sync = SyncStatus { mode: mode.into(), members: names(listed), acks: 1, ..SyncStatus::default() };
        let members = names(all).into_iter().map(|name| MemberStatus { name, ..MemberStatus::default() }).collect();
        let latest = StatusResponse { primary: "a".to_owned(), sync: Some(sync), members, ..StatusResponse::default() };
        let links = links.iter().map(|link| (link[..1].to_owned(), link[1..].to_owned())).collect();
        must_accept_writes(&names(all), &latest, &Broken { nodes: names(nodes).into_iter().collect(), links })
    }

    #[test]
    fn a_healthy_majority_with_all_commits_must_accept_writes() {
        // INV-ALIVE.
        assert!(must("abc", "bc", PREFERRED, "", &[]));
        assert!(must("abc", "bc", PREFERRED, "a", &[]));
        assert!(must("abc", "bc", PREFERRED, "c", &[]));
        assert!(!must("abc", "bc", PREFERRED, "ab", &[]), "no majority");
        assert!(!must("abc", "b", PREFERRED, "ab", &[]));
        assert!(must("abc", "b", PREFERRED, "a", &[]), "b has all commits");
        assert!(!must("abc", "", PREFERRED, "a", &[]), "only a has all commits");
        assert!(must("abcde", "bcde", PREFERRED, "a", &[]));
        assert!(!must("abcde", "bcde", PREFERRED, "ab", &[]), "b may be the only standby with the last commits");
        assert!(must("abcde", "bcde", PREFERRED, "bc", &[]));
        assert!(!must("abc", "bc", SyncMode::Required, "ab", &[]));
    }

    #[test]
    fn nobody_replaces_the_primary_while_automatic_failover_is_off() {
        let sync = SyncStatus { members: vec!["b".to_owned(), "c".to_owned()], acks: 1, ..SyncStatus::default() };
        let latest = StatusResponse {
            primary: "a".to_owned(),
            sync: Some(sync),
            failover_off: true,
            ..StatusResponse::default()
        };
        let names = ["a", "b", "c"].map(str::to_owned);
        let broken = |name: &str| Broken { nodes: BTreeSet::from([name.to_owned()]), ..Broken::default() };
        assert!(must_accept_writes(&names, &latest, &broken("b")));
        assert!(!must_accept_writes(&names, &latest, &broken("a")));
    }

    #[test]
    fn a_link_counts_in_both_directions() {
        assert!(must("abc", "bc", PREFERRED, "", &["ab"]), "a and c");
        assert!(must("abc", "bc", PREFERRED, "", &["ab", "ca"]), "b and c");
        assert!(!must("abc", "bc", PREFERRED, "", &["ab", "ca", "bc"]));
    }
}
