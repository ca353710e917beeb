//! Findings about what slow or absent standbys cost the primary: commits that are held back, and history that is kept.

use understudy_api::status::is_heard;
use understudy_api::v1::{self, Finding};
use understudy_types::command_for;
use understudy_types::text::bytes_text;

use super::{Kind, failure, risk};

pub(super) fn of(status: &v1::StatusResponse) -> Vec<Finding> {
    let holds_while_away = |member: &&v1::MemberStatus| member.history_held_from_lsn > 0 && !is_heard(member);
    let of_hold = |member: &v1::MemberStatus| {
        risk(
            Kind::HistoryHeld,
            format!("old versions are kept for a scan on {}, which takes no part, so the stores grow", member.name),
            "bring the node back or remove it; otherwise this ends after max_standby_streaming_delay",
        )
    };
    let holds = status.members.iter().filter(holds_while_away).map(of_hold);
    holds.chain(status.async_lag.iter().flat_map(|lag| of_async_lag(&status.system_id, lag))).collect()
}

fn of_async_lag(cluster: &str, lag: &v1::AsyncLagStatus) -> Vec<Finding> {
    let limit = &lag.limit;
    let mut findings = vec![risk(
        Kind::AsyncMode,
        format!("sync_mode is async, so a failover may lose acknowledged commits, up to max_async_lag ({limit})"),
        format!("if that is too much, lower it, or run: {}", command_for(cluster, "config set sync_mode=preferred")),
    )];
    if lag.exceeds_max_lag_on_failover {
        findings.push(risk(
            Kind::AsyncLagBlocksFailover,
            format!("max_async_lag ({limit}) allows more lag than max_lag_on_failover, so a failover may be blocked"),
            "raise max_lag_on_failover, or lower max_async_lag",
        ));
    }
    if lag.held_commits > 0 {
        findings.push(failure(
            Kind::AsyncLagHoldsCommits,
            format!("max_async_lag ({limit}) holds commits back: the standbys lack {}", bytes_text(lag.lag_bytes)),
            "see understudy replication; to accept a larger loss in a failover, raise the setting or set it to 0",
        ));
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    fn problems(status: &v1::StatusResponse) -> Vec<String> {
        of(status).into_iter().map(|finding| finding.problem).collect()
    }

    #[test]
    fn only_the_hold_of_an_unreachable_standby_is_reported() {
        let member = |name: &str, state: v1::MemberState, history_held_from_lsn| v1::MemberStatus {
            name: name.to_owned(),
            state: state.into(),
            history_held_from_lsn,
            ..v1::MemberStatus::default()
        };
        let (streams, away) = (v1::MemberState::Streaming, v1::MemberState::Unreachable);
        let members = vec![member("b", streams, 7), member("c", away, 7), member("d", away, 0)];
        assert_eq!(
            problems(&v1::StatusResponse { members, ..v1::StatusResponse::default() }),
            ["old versions are kept for a scan on c, which takes no part, so the stores grow"]
        );
    }

    #[test]
    fn held_commits_and_a_limit_that_can_block_a_failover_are_reported() {
        let found = |held_commits, exceeds_max_lag_on_failover| {
            let limit = "2MiB".to_owned();
            let lag = v1::AsyncLagStatus { limit, lag_bytes: 3 << 20, held_commits, exceeds_max_lag_on_failover };
            problems(&v1::StatusResponse { async_lag: Some(lag), ..v1::StatusResponse::default() })
        };
        assert!(matches!(&found(0, false)[..], [only] if only.ends_with("up to max_async_lag (2MiB)")));
        assert!(found(0, true)[1].ends_with("so a failover may be blocked"));
        assert!(found(4, false)[1].starts_with("max_async_lag (2MiB) holds commits back: the standbys lack 3"));
    }
}
