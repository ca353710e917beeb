//! Why the cluster is as it is: the timeline history, the log of decisions, and what an election would decide now.

use understudy_api::error::RpcError;
use understudy_api::{convert, v1};
use understudy_member::trace::ElectionTraceId;
use understudy_member::view::NodeView;
use understudy_rules::access::{Caller, Need};
use understudy_rules::failover::election::{NoSuccessor, NotWinner, after_failure, last_resort};
use understudy_rules::state::ClusterState;
use understudy_types::{WatchExt, command_for};

use crate::Admin;
use crate::switchover::{LOST_FOR_GOOD, missing_majority};

impl Admin {
    pub fn history(&self, caller: &Caller) -> Result<v1::HistoryResponse, RpcError> {
        self.authorizer.authorize(caller, "the timeline history", Need::Discovery)?;
        Ok(history(&self.node.view.get().cluster))
    }

    /// The last `limit` events, or all of them if it is zero.
    pub fn events(&self, caller: &Caller, limit: u32) -> Result<v1::EventsResponse, RpcError> {
        self.authorizer.authorize(caller, "the list of events", Need::Monitor)?;
        let view = self.node.view.get();
        let skipped = view.cluster.events.len().saturating_sub(crate::limit(limit));
        let events = view.cluster.events.iter().skip(skipped).map(|event| v1::Event {
            time: Some(convert::timestamp_from_millis(event.time_ms)),
            generation: event.generation.get(),
            text: event.text.clone(),
        });
        Ok(v1::EventsResponse { events: events.collect() })
    }

    pub fn explain(&self, caller: &Caller) -> Result<v1::ExplainResponse, RpcError> {
        self.authorizer.authorize(caller, "the explanation of an election", Need::Monitor)?;
        let view = self.node.view.get();
        let mut answer = explain(&view);
        if view.is_fenced() {
            answer.summary = format!("this cluster is fenced: {}; {}", crate::status::fenced(&view), answer.summary);
        }
        for node in view.waiting.keys() {
            answer.summary += &format!("; {} {}", view.cluster.name_of(*node), view.absence_of(*node));
        }
        Ok(answer)
    }
}

/// What an election would decide now.
pub(crate) fn explain(view: &NodeView) -> v1::ExplainResponse {
    let summary = |summary: String| v1::ExplainResponse { summary, candidates: Vec::new() };
    if let Some(why) = missing_majority(view) {
        return summary(format!("{why}; {LOST_FOR_GOOD}"));
    }
    let Some((primary, name, _)) = view.primary() else { return summary(view.no_primary_reason()) };
    let blocked = view.blocked.as_ref().map(|why| format!("; {why}")).unwrap_or_default();
    if view.cluster.members.len() == 1 {
        return summary(format!("{name} is the primary and the only member, so no other node could take over"));
    }
    if let Some(spares) = view.cluster.spares()
        && view.cluster.has_sole_voter()
    {
        return summary(format!(
            "{name} is the primary and the only voter, so no other node takes over by itself; if it is lost, run the command \
             promote --replace on the spare {spares}{blocked}"
        ));
    }
    let runs = view.health.runs(primary);
    match after_failure(&view.cluster, &view.health) {
        Err(refused @ NoSuccessor::TooFewVoters { .. }) if runs => {
            summary(format!("{name} is the primary; if it failed now, {refused}"))
        }
        Err(refused) => {
            let state = if runs {
                "is the primary, and nobody could"
            } else {
                "was the primary and takes no part, and nobody can"
            };
            let last_resort = match &refused {
                NoSuccessor::Blocked(blocked) if blocked.safe_override && !runs => {
                    format!("; {}", last_resort(&view.cluster, &view.health))
                }
                NoSuccessor::Blocked(_) | NoSuccessor::TooFewVoters { .. } | NoSuccessor::Rejected { .. } => {
                    String::new()
                }
            };
            summary(format!("{name} {state} take over from it now: {refused}{blocked}{last_resort}"))
        }
        Ok(ranking) => {
            let winner = v1::Candidate { name: view.cluster.name_of(ranking.winner), why_not: String::new() };
            let others = ranking.rejected.iter().filter(|(node, _)| *node != primary);
            let others = others.map(|(node, why)| {
                let is_able = matches!(why, NotWinner::Outranked { .. });
                let why_not = if is_able { format!("could, but {why}") } else { why.to_string() };
                v1::Candidate { name: view.cluster.name_of(*node), why_not }
            });
            let handicap = view.health.of(ranking.winner).and_then(|health| health.handicaps.first());
            let next = match handicap {
                Some(handicap) => format!("{} (although {})", winner.name, handicap.summary()),
                None => winner.name.clone(),
            };
            let text = match view.cluster.settings.automatic_failover {
                true => format!("{name} is the primary; if it failed now, {next} would take over{blocked}"),
                false => format!(
                    "{name} is the primary; if it failed now, {next} would take over only after `{}`, because \
                     automatic failover is off{blocked}",
                    command_for(view.cluster.system_id, "failover")
                ),
            };
            v1::ExplainResponse { summary: text, candidates: std::iter::once(winner.clone()).chain(others).collect() }
        }
    }
}

fn history(cluster: &ClusterState) -> v1::HistoryResponse {
    let entries = cluster
        .history
        .iter()
        .zip(ElectionTraceId::of_history(cluster))
        .map(|(entry, trace_id)| v1::TimelineEntry {
            timeline: entry.switch.timeline.get(),
            parent: entry.switch.parent.get(),
            switch_lsn: entry.switch.switch_lsn.get(),
            safe_lsn: entry.safe_lsn.get(),
            node: cluster.name_of(entry.node),
            node_id: entry.node.to_string(),
            reason: entry.reason.clone(),
            time: Some(convert::timestamp_from_millis(entry.time_ms)),
            outage: cluster.outages_ms.get(&entry.switch.timeline).copied().map(convert::duration_from_millis),
            trace_id: trace_id.to_string(),
        })
        .collect();
    v1::HistoryResponse { entries }
}
