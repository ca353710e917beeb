//! Reads a status: whether a server does its work, and whose answer counts. Servers and clients share these conclusions.

use prost::Message;

use crate::v1;

/// Whether the member does the work of its role.
pub fn is_healthy(member: &v1::MemberStatus) -> bool {
    use v1::MemberState::{Delayed, Recovering, Running, Streaming};
    matches!(member.state(), Running | Streaming | Delayed | Recovering)
        && !member.handicaps.iter().any(|handicap| handicap.disabling)
}

/// Whether the answering node gets the reports of the member, so that the values in its status are current.
pub fn is_heard(member: &v1::MemberStatus) -> bool {
    member.state() != v1::MemberState::Unreachable && !member.waiting
}

/// Whether the answering node [hears](is_heard) a majority of the present voters.
pub fn hears_majority(status: &v1::StatusResponse) -> bool {
    let voters = || status.members.iter().filter(|member| member.voter);
    2 * voters().filter(|voter| is_heard(voter)).count() > voters().count()
}

/// The present voters, and the members that get a vote when they have joined.
pub fn present_and_future_voters(status: &v1::StatusResponse) -> impl Iterator<Item = &v1::MemberStatus> {
    status.members.iter().filter(|member| !member.non_voter)
}

/// Whether the member is a non-voter that counts as a sync standby, whether it is on the sync list now or not.
pub fn is_sync_spare(member: &v1::MemberStatus) -> bool {
    use v1::SyncState::{Potential, Quorum, Sync};
    member.non_voter && !member.no_sync && matches!(member.sync_state(), Sync | Quorum | Potential)
}

/// Whether commits wait if this synchronous spare is away.
pub fn is_needed_spare(status: &v1::StatusResponse, member: &v1::MemberStatus) -> bool {
    let Some(sync) = status.sync.as_ref().filter(|sync| sync.mode() == v1::SyncMode::Required) else { return false };
    let others = status.members.iter().filter(|it| it.name != member.name && is_sync_spare(it) && is_healthy(it));
    is_sync_spare(member) && u32::try_from(others.count()).is_ok_and(|others| others < sync.acks)
}

pub fn show_waiting(member: &mut v1::MemberStatus, why: &str) {
    member.set_state(v1::MemberState::StaysOut);
    member.waiting = true;
    why.clone_into(&mut member.problem);
}

/// Why the answering node takes no part in a cluster; `None` if it does.
pub fn own_wait(status: &v1::StatusResponse) -> Option<&str> {
    let is_member = status.members.iter().any(|member| member.name == status.answered_by);
    (!is_member && !status.not_writable_reason.is_empty()).then_some(&status.not_writable_reason)
}

/// The state of the member, and its problem if it has one.
pub fn describe(member: &v1::MemberStatus) -> String {
    if member.waiting {
        return format!("{} runs, but waits: {}", member.name, member.problem);
    }
    let separator = if member.problem.is_empty() { "" } else { ": " };
    format!("{} is {}{separator}{}", member.name, member.state(), member.problem)
}

/// Why the cluster accepts no writes. A server that follows an archive or shows a paused restore never accepts any, so it works if
/// its data is open and it can read the archive.
pub fn not_working(status: &v1::StatusResponse) -> Option<String> {
    let (name, why) = (&status.answered_by, &status.not_writable_reason);
    match &status.recovery {
        None => (!status.writable).then(|| format!("the cluster accepts no writes: {why}")),
        Some(recovery) if !recovery.problem.is_empty() => {
            Some(format!("{name} cannot replay the archive: {}", recovery.problem))
        }
        Some(recovery) => recovery.position.is_none().then(|| format!("{name} answers no reads yet: {why}")),
    }
}

/// Whether the answer comes from the Raft leader, which knows most during an election.
pub fn is_from_leader(status: &v1::StatusResponse) -> bool {
    status.raft.as_ref().is_some_and(|raft| raft.leader == status.answered_by)
}

/// The greatest key belongs to the answer of the node that knows most: one with the latest cluster state, preferably the primary.
pub fn knowledge(status: &v1::StatusResponse) -> impl Ord + use<> {
    let is_primary = !status.primary.is_empty() && status.primary == status.answered_by;
    (status.generation, is_primary, is_from_leader(status))
}

/// Completes "the server listens beyond loopback ...". `None` if the server is protected, or listens only on loopback.
pub fn missing_protection(security: &v1::NodeSecurity, is_access_enabled: bool) -> Option<&'static str> {
    // Users do not apply to the peer port.
    let serves_users = security.client_port_exposed || security.http_port_exposed;
    if !serves_users && !security.peer_port_exposed {
        return None;
    }
    match (security.tls_mode(), serves_users && !is_access_enabled && security.only_admin.is_empty()) {
        (v1::TlsMode::Require, false) => None,
        (v1::TlsMode::Require, true) => Some("without users"),
        (v1::TlsMode::Allow | v1::TlsMode::Prefer, false) => Some("without requiring TLS"),
        (v1::TlsMode::Allow | v1::TlsMode::Prefer, true) => Some("without requiring TLS and without users"),
        (v1::TlsMode::Off | v1::TlsMode::Unspecified, false) => Some("without TLS"),
        (v1::TlsMode::Off | v1::TlsMode::Unspecified, true) => Some("without TLS and without users"),
    }
}

/// Packs a public message into a field of an internal one.
pub fn encode(message: &impl Message) -> Vec<u8> {
    message.encode_to_vec()
}

/// The reverse of [`encode`]; `None` if the bytes are malformed.
pub fn decode<T: Message + Default>(bytes: &[u8]) -> Option<T> {
    T::decode(bytes).ok()
}
