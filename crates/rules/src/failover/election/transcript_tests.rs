//! Runs the files in `transcripts/`, which show the reports of an election and its decision.
//!
//! | line | meaning |
//! |---|---|
//! | `nodes 3` | begins again with [`Scenario::new`]: n1 was the primary, all others are on the sync list, and the last one leads Raft |
//! | `list 1 of n2 n3`, `mode async`, `durability local`, `lag 99`, `requested n2`, `loss accepted` | the cluster state |
//! | `n2 sealed 400` | n2 reports a seal, and WAL up to 400 |
//! | `n2 gone`, `n2 hears n4 n5`, `n2 failed-to-fetch`, `n2 stopping`, `n2 damaged`, `n2 disk-full`, `n1 without-standbys` | its report |
//! | `n2 witness`, `n2 non-voter`, `n2 leaving`, `n2 priority 900` | its membership |
//! | `early: ...`, `late: ...` | the decision before and after `primary_timeout` |

use std::path::Path;

use understudy_types::TimelineId;

use super::fixture::{Scenario, id, ids};
use super::{Patience, decide};
use crate::state::MemberKind;

fn number(word: &str) -> u64 {
    word.trim_start_matches('n').parse().unwrap_or_else(|_| panic!("{word} is no number and no node"))
}

fn numbers(words: &[&str]) -> Vec<u64> {
    words.iter().copied().map(number).collect()
}

fn change_cluster(mut cluster: Scenario, words: &[&str]) -> Scenario {
    let election = cluster.state.election.as_mut().unwrap();
    match *words {
        ["nodes", count] => return Scenario::new(number(count)),
        ["list", acks, "of", ref members @ ..] => return cluster.list(&numbers(members), acks.parse().unwrap()),
        ["mode", mode] => return cluster.mode(mode.parse().unwrap()),
        ["durability", level] => cluster.state.settings.default_durability = level.parse().unwrap(),
        ["lag", bytes] => cluster.state.settings.max_lag_on_failover_bytes = number(bytes),
        ["requested", node] => election.preferred = Some(id(number(node))),
        ["loss", "accepted"] => election.loss_accepted = true,
        [node, ref rest @ ..] => return change_node(cluster, number(node), rest),
        [] => {}
    }
    cluster
}

fn change_node(mut cluster: Scenario, node: u64, words: &[&str]) -> Scenario {
    match *words {
        ["sealed", lsn] => cluster.sealed(node, number(lsn)),
        ["hears", ref others @ ..] => cluster.report(node, |it| it.peers.hears = ids(&numbers(others))),
        ["failed-to-fetch"] => cluster.report(node, |it| it.health.could_not_fetch = Some(TimelineId::new(2))),
        ["stopping"] => cluster.report(node, |it| it.is_stopping = true),
        ["damaged"] => cluster.report(node, |it| it.health.damaged = true),
        ["disk-full"] => cluster.report(node, |it| it.health.space.refuses_writes = true),
        ["without-standbys"] => cluster.report(node, |it| it.health.without_standbys = Some(TimelineId::FIRST)),
        ["witness"] => cluster.member(node, |it| it.kind = MemberKind::Witness),
        ["non-voter"] => cluster.member(node, |it| (it.kind, it.voter) = (MemberKind::NonVoter, false)),
        ["priority", priority] => cluster.member(node, |it| it.tags.failover_priority = priority.parse().unwrap()),
        ["leaving"] => {
            cluster.state.leaving = Some(id(node));
            cluster
        }
        ["gone"] => {
            cluster.reports.remove(&id(node));
            cluster
        }
        _ => panic!("{words:?} is no change of a node"),
    }
}

/// `text` with the decisions that the rules make.
fn replay(text: &str) -> String {
    let mut cluster = Scenario::new(1);
    let mut replayed = String::new();
    for line in text.lines() {
        let decide = |patience| decide(&cluster.state, &cluster.reports(), None, &cluster.assessment(), patience);
        match line.split_once(':') {
            _ if line.starts_with('#') => replayed += line,
            Some(("early", _)) => replayed += &format!("early: {}", cluster.describe(decide(Patience::Early))),
            Some(("late", _)) => replayed += &format!("late:  {}", cluster.describe(decide(Patience::Late))),
            Some(_) | None => {
                cluster = change_cluster(cluster, &Vec::from_iter(line.split_whitespace()));
                replayed += line;
            }
        }
        replayed.push('\n');
    }
    replayed
}

#[test]
fn the_decisions_are_those_of_the_transcripts() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/failover/election/transcripts");
    let mut count = 0;
    for entry in std::fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        let recorded = std::fs::read_to_string(&path).unwrap();
        let replayed = replay(&recorded);
        assert!(replayed == recorded, "{} has other decisions now:\n{replayed}", path.display());
        count += 1;
    }
    assert!(count >= 12);
}
