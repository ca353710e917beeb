//! The log of decisions: what changed in the cluster state, for people.

use serde::{Deserialize, Serialize};
use understudy_types::{Generation, NodeId};

use crate::access::Change;
use crate::members::verification::Verdict;
use crate::settings::{Kind, Setting};
use crate::state::command::Command;
use crate::state::{ClusterState, SyncList, Tags};

/// Older events are removed.
pub const EVENTS_MAX: usize = 200;
/// Only the audit log names each change of a larger batch.
const NAMED_CHANGES_MAX: usize = 10;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// Unix time in milliseconds, from the clock of the node that proposed the change.
    pub time_ms: i64,
    /// The generation of the cluster state after the change.
    pub generation: Generation,
    pub text: String,
}

/// Describes what `command` has changed. `None` if this interests nobody, or if the timeline history shows it.
pub fn describe(before: &ClusterState, after: &ClusterState, command: &Command) -> Option<String> {
    let name = |node: &NodeId| after.name_of(*node);
    let text = match command {
        Command::BeginElection { timeline, reason, .. } => {
            format!("an election for timeline {timeline} has begun: {reason}")
        }
        Command::SteerElection { timeline, preferred, loss_accepted, .. } => {
            let to = preferred.as_ref().map_or_else(|| "the best node".to_owned(), name);
            let loss = if *loss_accepted { ", and accepts that acknowledged commits are lost" } else { "" };
            format!("an operator wants {to} to win the election for timeline {timeline}{loss}")
        }
        Command::Promote { timeline, node, switch_lsn, .. } => {
            format!("{} was promoted to timeline {timeline}, which begins at {switch_lsn}", name(node))
        }
        Command::SetSync { sync, .. } => sync_text(after, sync),
        Command::ReplaceMember { new, address, .. } => format!("a new node at {address} replaces {}", name(new)),
        Command::AddMember { node, address, .. } if after.is_non_voter(*node) => {
            format!("{} was added as a non-voter, at {address}", name(node))
        }
        Command::AddMember { node, address, .. } => format!("{} was added, at {address}", name(node)),
        Command::AddVoter { node, .. } => format!("{} votes now", name(node)),
        Command::RemoveMember { node, .. } => format!("an operator removes {}", name(node)),
        Command::SetVote { node, votes: true, .. } => format!("an operator gives {} a vote", name(node)),
        Command::SetVote { node, votes: false, .. } => format!("an operator takes the vote from {}", name(node)),
        Command::BeginSwap { spare, .. } => format!("the spare {} gets a vote, in order to take over", name(spare)),
        Command::EndSwap { .. } => match after.leaving {
            Some(node) => format!("{} gives up its vote, and will be the spare", name(&node)),
            None if after.is_swapping => "the primary keeps its vote".to_owned(),
            None => "both nodes keep their votes, because the cluster needs them".to_owned(),
        },
        Command::DropMember { node, .. } if after.is_non_voter(*node) => format!("{} is a non-voter now", name(node)),
        Command::DropMember { node, .. } => format!("{} is not a member any more", name(node)),
        Command::AdmitName { name, .. } => {
            return before.is_removed_name(name).then(|| format!("an operator lets {name} join again"));
        }
        Command::SetAddress { node, address, .. } => format!("{} has moved to {address}", name(node)),
        Command::Retag { node, tags, .. } => {
            let Tags { failover_priority, no_sync, site, upstream, apply_delay_ms, etcd_url, .. } = tags;
            let etcd = if etcd_url.is_empty() { String::new() } else { format!(", etcd's API at {etcd_url}") };
            let site = if site.is_empty() { String::new() } else { format!(" on site {site}") };
            let upstream = upstream.as_ref().map_or_else(String::new, |upstream| format!(", upstream {upstream}"));
            let delay = match *apply_delay_ms {
                0 => String::new(),
                ms => format!(", recovery_min_apply_delay {}", crate::settings::format_ms(ms)),
            };
            format!(
                "{}{site} has failover_priority {failover_priority}{upstream}{delay}{etcd} and no_sync {no_sync}",
                name(node)
            )
        }
        Command::Configure { changes, .. } => {
            let changed = changes.keys().filter_map(|name| {
                let setting = Setting::find(name).ok()?;
                let value = setting.get(&after.settings);
                // A text may contain a password.
                let shown =
                    if matches!(setting.kind, Kind::Text { .. }) { "changed".to_owned() } else { value.clone() };
                (setting.get(&before.settings) != value).then(|| format!("{name}: {shown}"))
            });
            let changed = changed.collect::<Vec<_>>();
            if changed.is_empty() {
                return None;
            }
            format!("settings: {}", changed.join(", "))
        }
        // Any user could push all other events out. The audit log has these changes.
        Command::ChangeAccess { change: Change::SetPassword { .. }, .. } => return None,
        Command::ChangeAccess { change: Change::Batch(changes), author, .. } if changes.len() > NAMED_CHANGES_MAX => {
            format!("{author} made {} changes of users, roles and host rules in one step", changes.len())
        }
        Command::ChangeAccess { change, author, .. } => format!("{author} {change}"),
        Command::Schedule { event, .. } => event.clone(),
        Command::RecordVerification { .. } => match Verdict::of(after) {
            verdict if verdict == Verdict::of(before) => return None,
            Some(verdict) => verdict.problem(after),
            None => "the data of the members no longer differs".to_owned(),
        },
        Command::Reseed { .. } => format!("by order of an operator, {}", after.reseed.as_ref()?.describe(after)),
        Command::CancelReseed { .. } => {
            format!("an operator has cancelled the seed of {}", name(&before.reseed.as_ref()?.node))
        }
        Command::SetDemotion { demotion, .. } => match demotion.map(|demotion| demotion.end) {
            _ if before.demotion == *demotion => return None,
            None => "an operator has taken the demotion back".to_owned(),
            Some(None) => "an operator has demoted the cluster".to_owned(),
            Some(Some(end)) => format!("the demoted cluster has archived all commits, up to {end}"),
        },
        Command::PinKey { key, .. } => format!("the cluster remembers repository-key.{}.age", key.number),
        Command::ClearDamage { node, .. } => format!("the data of {} is whole again", name(node)),
        Command::RaiseVersion { version, .. } => format!("the cluster version is {version}"),
        Command::Bootstrap { .. }
        | Command::FinishJoin { .. }
        | Command::FinishRemoval { .. }
        | Command::RecordOutage { .. }
        | Command::SetManaged { .. }
        | Command::At { .. } => return None,
    };
    Some(text)
}

fn sync_text(state: &ClusterState, sync: &SyncList) -> String {
    let names: Vec<String> = sync.members.iter().map(|node| state.name_of(*node)).collect();
    match names.is_empty() || sync.acks == 0 {
        true => "commits wait for no standby".to_owned(),
        false => format!("commits wait for {} of {}", sync.acks, names.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::failover::election::fixture::{id, new_cluster};
    use crate::state::command::{Outcome, apply};

    #[test]
    fn neither_the_log_nor_the_events_show_a_shell_command() {
        let mut state = new_cluster(3);
        let changes = [("archive_command".to_owned(), "upload -p hunter2 %p".to_owned())].into();
        let configure = Box::new(Command::Configure { generation: state.generation, changes });
        let configure = Command::At { time_ms: 5, command: configure };
        assert!(matches!(apply(&mut state, &configure), Outcome::Applied { .. }));
        let ClusterState { system_id, members, settings, version, segment_size, events, .. } = state;
        let segment_size = segment_size.expect("set");
        let bootstrap =
            Command::Bootstrap { system_id, members, segment_size, settings, version, origin: None, access: None };
        for text in [configure.to_string(), bootstrap.to_string(), events[0].text.clone()] {
            assert!(text.contains("archive_command") && !text.contains("hunter2"), "{text}");
        }
    }

    #[test]
    fn changes_are_logged_with_their_time() {
        let mut state = new_cluster(3);
        let configure = |state: &ClusterState, name: &str, value: &str| Command::At {
            time_ms: 5,
            command: Box::new(Command::Configure {
                generation: state.generation,
                changes: [(name.to_owned(), value.to_owned())].into(),
            }),
        };
        for (name, value) in
            [("sync_mode", "required"), ("sync_mode", "required"), ("archive_url", "s3://bucket/prefix")]
        {
            let command = configure(&state, name, value);
            assert!(matches!(apply(&mut state, &command), Outcome::Applied { .. }), "{name}");
        }
        let texts: Vec<&str> = state.events.iter().map(|event| event.text.as_str()).collect();
        assert_eq!(texts, ["settings: sync_mode: required", "settings: archive_url: changed"]);
        assert_eq!((state.events[0].time_ms, state.events[0].generation), (5, Generation::new(2)));
        for number in 0..2 * EVENTS_MAX {
            let address = format!("10.0.0.1:{}", 7_000 + number);
            let command = Box::new(Command::SetAddress { generation: state.generation, node: id(1), address });
            apply(&mut state, &Command::At { time_ms: 6, command });
        }
        assert_eq!(state.events.len(), EVENTS_MAX);
        assert!(state.events.back().expect("one").text.ends_with(":7399"));
    }
}
