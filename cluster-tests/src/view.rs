//! Evaluates the status responses of all nodes: which node is the primary, and whether the cluster is settled.

use std::collections::BTreeMap;
use std::fmt;

use understudy_api::status::present_and_future_voters;
use understudy_api::v1::{MemberRole, MemberState, MemberStatus, StatusResponse};
use understudy_types::{Lsn, TimelineId};

/// The status responses by node name. Nodes that did not answer are missing.
#[derive(Debug, Clone, Default)]
pub struct View {
    answers: BTreeMap<String, StatusResponse>,
}

impl View {
    pub fn new(answers: BTreeMap<String, StatusResponse>) -> Self {
        Self { answers }
    }

    pub fn answer(&self, name: &str) -> Option<&StatusResponse> {
        self.answers.get(name)
    }

    pub fn answers(&self) -> impl Iterator<Item = (&String, &StatusResponse)> {
        self.answers.iter()
    }

    /// The response with the latest timeline and cluster state.
    pub fn latest(&self) -> Option<&StatusResponse> {
        self.answers.values().max_by_key(|answer| (answer.timeline, answer.generation))
    }

    /// The response of the primary itself; `None` if it did not answer or does not know the latest timeline yet.
    pub fn primary(&self) -> Option<&StatusResponse> {
        let latest = self.latest()?;
        let own = |answer: &&StatusResponse| answer.primary == latest.primary && answer.timeline == latest.timeline;
        self.answer(&latest.primary).filter(own)
    }

    /// The name of the primary if it accepts writes.
    pub fn writable_primary(&self) -> Option<String> {
        let primary = self.primary()?;
        primary.writable.then(|| primary.primary.clone())
    }

    /// The latest timeline; zero if no node reports one.
    pub fn timeline(&self) -> TimelineId {
        TimelineId::new(self.latest().map_or(0, |answer| answer.timeline))
    }

    /// Returns the name of the primary if the cluster of these nodes is settled:
    /// - all nodes answer and agree on the cluster state;
    /// - the primary accepts writes, and the Raft leader is another node if there is one;
    /// - nobody is joining, every standby is streaming, according to itself and to the primary, and every witness votes;
    /// - at least `listed` standbys (`None`: all voters that have no upstream and no delay) are in the sync list.
    pub fn settled(&self, names: &[String], listed: Option<usize>) -> Option<String> {
        let primary = self.primary()?;
        let agree = |name: &String| {
            self.answer(name).is_some_and(|answer| {
                answer.generation == primary.generation
                    && answer.timeline == primary.timeline
                    && answer.raft.as_ref().map(|raft| &raft.leader) == primary.raft.as_ref().map(|raft| &raft.leader)
            })
        };
        let leader = &primary.raft.as_ref()?.leader;
        let off_the_primary =
            !leader.is_empty() && (*leader != primary.primary || present_and_future_voters(primary).count() == 1);
        let is_witness =
            |name: &String| member(primary, name).is_some_and(|member| member.role() == MemberRole::Witness);
        let votes = |name: &String| member(primary, name).is_some_and(|member| member.voter);
        let standbys: Vec<&String> =
            names.iter().filter(|name| **name != primary.primary && !is_witness(name)).collect();
        let on_the_list = standbys.iter().filter(|name| is_listed(primary, name)).count();
        let is_direct =
            |member: &MemberStatus| member.upstream.is_empty() && member.apply_delay.is_none() && !member.non_voter;
        let direct = standbys.iter().filter(|name| member(primary, name).is_none_or(is_direct));
        let settled = primary.writable
            && primary.election.is_none()
            && primary.voters_change.is_empty()
            && off_the_primary
            && names.iter().all(agree)
            && !primary.members.iter().any(|member| member.joining)
            && names.iter().all(|name| !is_witness(name) || votes(name))
            && standbys.iter().all(|name| self.both_report_streaming(primary, name))
            && on_the_list >= listed.unwrap_or(direct.count());
        settled.then(|| primary.primary.clone())
    }

    /// Asks both nodes, because the primary's information may be older than a restart of the standby.
    fn both_report_streaming(&self, primary: &StatusResponse, name: &str) -> bool {
        streams(primary, name) && self.answer(name).is_some_and(|answer| streams(answer, name))
    }

    /// Whether a node is streaming from the primary on the current timeline and is in the sync list. The sync list
    /// alone is not enough: while Raft has no leader, it may still contain a node that was killed.
    pub fn has_rejoined(&self, name: &str) -> bool {
        let Some(primary) = self.primary() else { return false };
        let same_timeline = self.answer(name).is_some_and(|answer| answer.timeline == primary.timeline);
        primary.writable && same_timeline && self.both_report_streaming(primary, name) && is_listed(primary, name)
    }

    /// Whether the primary has a sync list without this node.
    pub fn is_unlisted(&self, name: &str) -> bool {
        self.primary().is_some_and(|primary| primary.sync.is_some() && !is_listed(primary, name))
    }

    /// The reason why the current election is blocked, if it is.
    pub fn blocked(&self) -> Option<String> {
        let elections = self.answers.values().filter_map(|answer| answer.election.as_ref());
        elections.map(|election| election.blocked.clone()).find(|blocked| !blocked.is_empty())
    }

    /// The applied LSN that each node reports for itself.
    pub fn applied(&self) -> BTreeMap<String, Lsn> {
        let own = |(name, answer): (&String, &StatusResponse)| {
            Some((name.clone(), Lsn::new(member(answer, name)?.apply_lsn)))
        };
        self.answers.iter().filter_map(own).collect()
    }
}

pub fn member<'a>(answer: &'a StatusResponse, name: &str) -> Option<&'a MemberStatus> {
    answer.members.iter().find(|member| member.name == name)
}

fn streams(primary: &StatusResponse, name: &str) -> bool {
    let has_stream = |member: &MemberStatus| matches!(member.state(), MemberState::Streaming | MemberState::Delayed);
    member(primary, name).is_some_and(|member| has_stream(member) && !member.damaged)
}

fn is_listed(primary: &StatusResponse, name: &str) -> bool {
    primary.sync.as_ref().is_some_and(|sync| sync.members.iter().any(|listed| listed == name))
}

impl fmt::Display for View {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.answers.is_empty() {
            return writeln!(f, "no node answers");
        }
        for (name, answer) in &self.answers {
            let raft = answer.raft.as_ref().map_or("", |raft| raft.leader.as_str());
            let sync = answer
                .sync
                .as_ref()
                .map_or_else(String::new, |sync| format!("{} of {}", sync.acks, sync.members.join(" ")));
            let election = answer.election.as_ref().map_or_else(String::new, |election| {
                format!(", election of timeline {} ({}) {}", election.timeline, election.reason, election.blocked)
            });
            writeln!(
                f,
                "{name}: timeline {}, generation {}, primary \"{}\", raft leader \"{raft}\", sync {sync}{election}, writable {} {}",
                answer.timeline, answer.generation, answer.primary, answer.writable, answer.not_writable_reason
            )?;
            for member in &answer.members {
                let lsns = [member.write_lsn, member.flush_lsn, member.apply_lsn].map(|lsn| Lsn::new(lsn).to_string());
                let (name, role, state, problem) = (&member.name, member.role(), member.state(), &member.problem);
                writeln!(f, "    {name}: {role} {state}, timeline {}, {} {problem}", member.timeline, lsns.join(" "))?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use understudy_api::v1::{RaftStatus, SyncStatus};

    use super::*;

    fn answer() -> StatusResponse {
        let member = |name: &str, state: MemberState| MemberStatus {
            name: name.to_owned(),
            state: state.into(),
            ..MemberStatus::default()
        };
        StatusResponse {
            generation: 5,
            timeline: 2,
            primary: "a".to_owned(),
            writable: true,
            sync: Some(SyncStatus { members: vec!["b".to_owned(), "c".to_owned()], acks: 1, ..SyncStatus::default() }),
            raft: Some(RaftStatus { leader: "b".to_owned(), ..RaftStatus::default() }),
            members: vec![
                member("a", MemberState::Running),
                member("b", MemberState::Streaming),
                member("c", MemberState::Streaming),
            ],
            ..StatusResponse::default()
        }
    }

    fn settled(change: impl Fn(&mut StatusResponse)) -> Option<String> {
        let names = ["a", "b", "c"].map(str::to_owned);
        let mut answer = answer();
        change(&mut answer);
        View::new(names.iter().map(|name| (name.clone(), answer.clone())).collect()).settled(&names, None)
    }

    #[test]
    fn a_settled_cluster_streams_has_a_full_sync_list_and_a_raft_leader_off_the_primary() {
        assert_eq!(settled(|_| {}).as_deref(), Some("a"));
        assert_eq!(settled(|answer| answer.writable = false), None);
        assert_eq!(settled(|answer| answer.members[2].state = MemberState::Catchup.into()), None);
        assert_eq!(settled(|answer| answer.sync = Some(SyncStatus::default())), None);
        let names = ["a", "b", "c"].map(str::to_owned);
        let mut alone = answer();
        alone.sync = Some(SyncStatus { members: vec!["b".to_owned()], acks: 1, ..SyncStatus::default() });
        let view = View::new(names.iter().map(|name| (name.clone(), alone.clone())).collect());
        assert_eq!(view.settled(&names, Some(1)).as_deref(), Some("a"));
        assert_eq!(view.settled(&names, Some(2)), None);
        assert_eq!(
            settled(|answer| answer.raft = Some(RaftStatus { leader: "a".to_owned(), ..RaftStatus::default() })),
            None
        );
        assert_eq!(settled(|answer| answer.election = Some(understudy_api::v1::ElectionStatus::default())), None);
    }

    #[test]
    fn a_cluster_with_a_lagging_or_silent_node_is_not_settled() {
        let names = ["a", "b", "c"].map(str::to_owned);
        let mut answers: BTreeMap<String, StatusResponse> = names.iter().map(|name| (name.clone(), answer())).collect();
        answers.get_mut("c").expect("there").generation = 4;
        assert_eq!(View::new(answers.clone()).settled(&names, None), None);
        let mut restarted = answer();
        restarted.members[2].state = MemberState::Startup.into();
        answers.insert("c".to_owned(), restarted);
        assert_eq!(
            View::new(answers.clone()).settled(&names, None),
            None,
            "the other nodes do not know about the restart yet"
        );
        answers.remove("c");
        assert_eq!(View::new(answers.clone()).settled(&names, None), None);
        assert!(View::new(answers.clone()).has_rejoined("b"));
        // The node has just been restarted, and the primary still reports its earlier state.
        answers.get_mut("b").expect("there").members[1].state = MemberState::Startup.into();
        assert!(!View::new(answers).has_rejoined("b"));
    }
}
