//! Whether the others can rely on this node, so that a rolling update may stop the next one.
//!
//! A node that returns at a new IP address reaches the others at once, and even streams WAL. But until its host name leads to it, it
//! gets neither Raft messages nor clients. So only the connections that the others have opened count here.
//!
//! Orchestrators also send clients only to such nodes. The loss of the primary therefore does not unsettle the others.

use understudy_types::NodeId;

use crate::health::assess::{Assessment, Health};
use crate::health::observation::{InboundStream, NodeRole, StreamState};
use crate::state::{ClusterState, majority};

/// How far a settled node may be behind the safe LSN. Under load, it is never exactly there.
const LAG_BYTES_MAX: u64 = 64 << 20;

/// The error says why the observing node is not settled.
pub fn check(state: &ClusterState, nodes: &Assessment) -> Result<(), String> {
    let me = nodes.me;
    let mine = nodes.of(me).ok_or("this node is starting")?;
    if let Some(handicap) = mine.gravest(|effects| effects.disables() || effects.no_wal) {
        return Err(handicap.describe(&mine.report));
    }
    if state.leaving == Some(me) {
        return Err("this node is leaving the voters".to_owned());
    }
    if state.joining == Some(me) || !(state.present_voters().contains(&me) || state.is_non_voter(me)) {
        return Err("this node is not a voter yet".to_owned());
    }

    check_reached(state, nodes)?;
    check_caught_up(state, nodes, mine)
}

fn check_reached(state: &ClusterState, nodes: &Assessment) -> Result<(), String> {
    let voters = state.present_voters();
    let needed = majority(voters.len());
    let reaches = |voter: &NodeId| nodes.running(*voter).is_some_and(|health| health.inbound == InboundStream::Open);
    let (reaching, missing): (Vec<NodeId>, Vec<NodeId>) = voters.into_iter().partition(reaches);

    // A bare majority ends when the next node stops, so it is not enough while a running voter has yet to find this process.
    let is_awaited = |voter: &NodeId| {
        let runs = nodes.all_running().any(|(listener, _)| nodes.hears(listener, *voter));
        runs && nodes.of(*voter).is_none_or(|health| health.inbound == InboundStream::NotYet)
    };
    if reaching.len() >= needed + usize::from(missing.iter().any(is_awaited)) {
        return Ok(());
    }

    let mut names: Vec<String> = missing.iter().map(|voter| state.name_of(*voter)).collect();
    names.sort_unstable();
    let address = state.address_of(nodes.me).unwrap_or_default();
    Err(format!("this node is not reached at {address} by {}", names.join(", ")))
}

fn check_caught_up(state: &ClusterState, nodes: &Assessment, mine: &Health) -> Result<(), String> {
    let running = || nodes.all_running().map(|(_, health)| health);
    if state.primary().is_none() {
        return Err("no primary has been promoted yet".to_owned());
    }
    if running().any(|health| health.report.generation > state.generation) {
        return Err("this node has not applied the newest cluster state yet".to_owned());
    }

    let report = &mine.report;
    if report.role != NodeRole::Standby {
        return Ok(());
    }
    let is_primary = |health: &Health| health.is_responsive && health.report.has_opened(state.timeline());
    let streams = report.stream_state == StreamState::Streaming && report.timeline == state.timeline();
    if state.election.is_none() && running().any(is_primary) && !streams {
        return Err("this node has not caught up with the WAL of the primary yet".to_owned());
    }

    let own = if state.is_delayed(nodes.me) { report.wal.flush_lsn } else { report.wal.apply_lsn };
    let lag = running().map(|health| health.report.wal.safe_lsn.saturating_since(own)).max().unwrap_or_default();
    if lag > LAG_BYTES_MAX {
        return Err(format!("this node is {lag} bytes of WAL behind"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use understudy_types::{Generation, Lsn, TimelineId};

    use super::*;
    use crate::failover::election::fixture::{BEGIN, entry, id, new_cluster, report};
    use crate::health::assess::assess;
    use crate::health::contact::{Contact, Dial};
    use crate::health::observation::{NodeReport, Observations};

    /// Node 1 is the primary, and node 2 asks. Each character is a voter: `+` reaches node 2, `-` did so earlier, `?` has not yet,
    /// `_` is heard only by the others, and `x` is down.
    fn verdict(voters: &str, change: impl Fn(&mut ClusterState, &mut NodeReport)) -> Result<(), String> {
        let mut state = new_cluster(voters.len() as u64);
        state.history.push(entry(1, 1, BEGIN));
        let running = || (1..).zip(voters.chars()).filter(|(_, sign)| *sign != 'x');

        let mut observations = Observations { me: id(2), ..Observations::default() };
        for (number, sign) in running().filter(|(_, sign)| *sign != '_') {
            let mut report = report(number, 1, BEGIN);
            report.timeline = TimelineId::FIRST;
            report.stream_state = StreamState::Streaming;
            report.peers.hears = running().map(|(other, _)| id(other)).collect();
            match number {
                1 => report.role = NodeRole::Primary,
                2 => change(&mut state, &mut report),
                _ => {}
            }

            let mut contact = Contact::default();
            contact.on_dialed(Dial::Open, 0);
            contact.on_heartbeat(Arc::new(report), 0);
            if sign != '?' {
                contact.on_inbound_heartbeat();
            }
            if sign == '-' {
                contact.on_closed();
            }
            observations.nodes.insert(id(number), contact.observed().unwrap());
        }
        check(&state, &assess(&state, &observations, 0))
    }

    #[test]
    fn a_majority_must_reach_the_node_also_after_the_next_one_stops() {
        for voters in ["+++", "++x", "x++", "++-", "++++?", "+++xx"] {
            assert_eq!(verdict(voters, |_, _| {}), Ok(()), "{voters}");
        }
        for voters in ["?+?", "++?", "++_", "x+x", "-+-", "+++?x"] {
            assert!(verdict(voters, |_, _| {}).is_err_and(|why| why.contains("not reached")), "{voters}");
        }
    }

    #[test]
    fn a_node_must_vote_and_have_caught_up() {
        let why = |change: fn(&mut ClusterState, &mut NodeReport)| verdict("+++", change).unwrap_err();
        assert!(why(|state, _| state.joining = Some(id(2))).contains("not a voter"));
        assert!(why(|state, _| state.generation = Generation::default()).contains("cluster state"));
        assert!(why(|_, mine| mine.health.damaged = true).contains("may lack"));
        assert!(why(|_, mine| mine.stream_state = StreamState::Catchup).contains("not caught up"));
        assert!(why(|_, mine| mine.wal.safe_lsn = Lsn::new(BEGIN + LAG_BYTES_MAX + 1)).contains("behind"));
    }

    #[test]
    fn no_stream_is_needed_on_a_witness_or_without_a_primary() {
        for (voters, role) in [("+++", NodeRole::Witness), ("x++", NodeRole::Standby)] {
            let outcome = verdict(voters, |_, mine| {
                mine.role = role;
                mine.stream_state = StreamState::Startup;
            });
            assert_eq!(outcome, Ok(()), "{voters}");
        }
    }
}
