//! Reads from a status whether a server does its work, for `doctor`, `restart` and `status --wait-for`.

use understudy_api::v1;

/// Whether the member does the work of its role.
pub fn is_healthy(member: &v1::MemberStatus) -> bool {
    matches!(member.state(), v1::MemberState::Running | v1::MemberState::Streaming | v1::MemberState::Recovering)
        && !member.handicaps.iter().any(|handicap| handicap.disabling)
}

/// The state of the member, and its problem if it has one.
pub fn describe(member: &v1::MemberStatus) -> String {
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
