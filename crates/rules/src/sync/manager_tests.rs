//! Runs the scenarios in `scenarios/*.txt`. Each line is an event, followed by the changes that it causes.
//!
//! A line that begins with a space is expected output, and a line that begins with `#` is a comment. The nodes are a
//! (the primary), b, c and d. If the output differs, the test prints the whole scenario with its actual output.
//!
//! | event | meaning |
//! |---|---|
//! | `setting TEXT`, `mode MODE` | the initial settings before `open`, an applied change after it |
//! | `configure NAME=TEXT` | Configure is proposed, and applied unless it is rejected |
//! | `list K of {b, c}`, `open F` | the promotion |
//! | `a flushes N` | the local flush |
//! | `b connects`, `b catches up`, `b streams`, `b acks N`, `b leaves` | events of the newest connection of b |
//! | `b writes N`, `b flushes N`, `b applies N` | an acknowledgement that changes only this position |
//! | `positions` | prints the three published positions |
//! | `waits LEVEL N` | prints the nodes that a commit waits for |
//! | `old b acks N`, `old b leaves` | events of the previous connection of b |
//! | `b beats` | a report of b with its process and its damage |
//! | `b restarts`, `b loses its WAL` | not reported yet; lost WAL starts a new damage epoch |
//! | `b is emptied` | an empty node asks to replace b |
//! | `b is cleared` | ClearDamage is proposed, and applied unless it is rejected |
//! | `b wants no_sync` | b was started with `no_sync`, which its next heartbeats report |
//! | `b no_sync` | Retag is proposed, and applied unless it is rejected |
//! | `propose` | the manager's proposal is sent to Raft |
//! | `raft commits` | Raft commits the proposal; a has not applied it yet |
//! | `raft commits another` | Raft commits another command first; a has not applied it yet |
//! | `learn` | a applies all committed commands |
//! | `election`, `promote c` | committed and applied |
//! | `grace over` | the time to connect after the promotion is over |

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::Path;

use understudy_types::{DurabilityLevel, Generation, Incarnation, Lsn, NodeId, SystemId, TimelineId, TimelineSwitch};

use super::{AckPosition, ConnectionId, Report, SyncManager};
use crate::health::observation::StreamState;
use crate::state::command::{Command, Outcome, apply};
use crate::state::{ClusterState, HistoryEntry, Member, MemberKind, SyncList, Tags};

const NAMES: [&str; 4] = ["a", "b", "c", "d"];

fn id(name: &str) -> NodeId {
    let at = NAMES.iter().position(|known| *known == name).unwrap_or_else(|| panic!("no node {name}"));
    NodeId::new(1 + at as u64)
}

fn name(node: NodeId) -> &'static str {
    NAMES[usize::try_from(node.get()).expect("small") - 1]
}

fn lsn(text: &str) -> Lsn {
    Lsn::new(text.parse().unwrap_or_else(|_| panic!("no LSN: {text}")))
}

fn shown(list: &SyncList) -> String {
    let members: Vec<&str> = list.members.iter().copied().map(name).collect();
    format!("{} of {{{}}} {}", list.acks, members.join(", "), list.mode)
}

#[derive(Default)]
struct Standby {
    acked: AckPosition,
    connections: Vec<ConnectionId>,
    incarnation: u64,
    damage_epoch: u64,
    damaged: bool,
    no_sync: bool,
}

#[derive(Default)]
struct Scene {
    raft: ClusterState,
    unapplied: Vec<ClusterState>,
    sent: Option<Command>,
    standbys: BTreeMap<NodeId, Standby>,
    manager: Option<SyncManager>,
    connections: u64,
}

impl Scene {
    fn new() -> Self {
        let mut scene = Self::default();
        scene.raft.system_id = SystemId::new(1);
        scene.raft.generation = Generation::new(3);
        for name in NAMES {
            let member = Member {
                name: name.parse().expect("a name"),
                address: format!("{name}:1"),
                voter: true,
                kind: MemberKind::Regular,
                tags: Tags { failover_priority: 1, ..Tags::default() },
            };
            scene.raft.members.insert(id(name), member);
        }
        scene
    }

    fn open(&mut self, f: Lsn) {
        let switch = TimelineSwitch { timeline: TimelineId::FIRST, parent: TimelineId::NONE, switch_lsn: f };
        let (incarnation, reason) = (Incarnation::new(1), String::new());
        self.raft.history =
            vec![HistoryEntry { switch, safe_lsn: f, node: id("a"), incarnation, reason, time_ms: 0, rewind: None }];
        self.manager = Some(SyncManager::new(id("a"), TimelineId::FIRST, f, &self.raft));
    }

    fn manager(&mut self) -> &mut SyncManager {
        self.manager.as_mut().expect("the scenario has opened the timeline")
    }

    /// Commits a command other than SetSync. If the timeline is open, the primary applies it at once.
    fn changes(&mut self, change: impl FnOnce(&mut ClusterState)) {
        change(&mut self.raft);
        self.raft.generation = self.raft.generation.next();
        self.unapplied.push(self.raft.clone());
        if self.manager.is_some() {
            self.learn();
        }
    }

    fn learn(&mut self) {
        for state in std::mem::take(&mut self.unapplied) {
            self.manager().handle_cluster_state(&state);
        }
    }

    fn commit(&mut self, command: &Command) -> String {
        match apply(&mut self.raft, command) {
            Outcome::Applied { .. } => {
                self.unapplied.push(self.raft.clone());
                String::new()
            }
            Outcome::Rejected { .. } => "  rejected\n".to_owned(),
        }
    }

    /// Runs an event. Returns output in addition to the manager's status.
    fn run(&mut self, event: &str) -> String {
        let words: Vec<&str> = event.split_whitespace().collect();
        match words.as_slice() {
            ["setting", ..] => {
                let text = event.trim_start_matches("setting").trim().to_owned();
                self.changes(|raft| raft.settings.synchronous_standby_names = text);
            }
            ["mode", mode] => {
                let mode = mode.parse().expect("a mode");
                self.changes(|raft| raft.settings.sync_mode = mode);
            }
            ["configure", ..] => {
                let (name, text) = event.trim_start_matches("configure ").split_once('=').expect("NAME=TEXT");
                let changes = BTreeMap::from([(name.to_owned(), text.to_owned())]);
                let outcome = self.commit(&Command::Configure { generation: self.raft.generation, changes });
                self.learn();
                return outcome;
            }
            ["list", acks, "of", members @ ..] => {
                let members = members.iter().map(|word| word.trim_matches(['{', '}', ',']));
                let members = members.filter(|word| !word.is_empty()).map(id).collect();
                let mode = self.raft.settings.sync_mode;
                self.raft.sync = SyncList { mode, members, acks: acks.parse().expect("a number") };
            }
            ["only", who, "may", "be", "listed"] => {
                let may_be_listed = [id("a"), id(who)];
                self.changes(|raft| {
                    for (node, member) in &mut raft.members {
                        member.tags.no_sync = !may_be_listed.contains(node);
                    }
                });
            }
            ["open", f] => self.open(lsn(f)),
            ["grace", "over"] => self.manager().handle_grace_over(),
            ["learn"] => self.learn(),
            ["election"] => {
                let generation = self.raft.generation;
                let command = Command::BeginElection {
                    generation,
                    timeline: TimelineId::new(2),
                    reason: String::new(),
                    preferred: None,
                };
                let outcome = self.commit(&command);
                self.learn();
                return outcome;
            }
            ["promote", winner] => return self.promote(id(winner)),
            ["propose"] => return self.propose(),
            ["raft", "commits"] => {
                return self
                    .sent
                    .clone()
                    .map_or("  nothing was proposed\n".to_owned(), |command| self.commit(&command));
            }
            ["raft", "commits", "another"] => {
                self.raft.generation = self.raft.generation.next();
                self.unapplied.push(self.raft.clone());
            }
            ["positions"] => {
                let manager = self.manager();
                let (written, applied) = (manager.remote_write_lsn(), manager.remote_apply_lsn());
                let safe = manager.safe_lsn();
                return format!("  written {}, safe {}, applied {}\n", written.get(), safe.get(), applied.get());
            }
            ["waits", level, at] => return self.waits(level.parse().expect("a level"), lsn(at)),
            ["a", "flushes", at] => self.manager().handle_local_flush(lsn(at)),
            ["old", who, rest @ ..] => self.of_standby(id(who), rest, 1),
            [who, "is", "cleared"] => return self.clear(id(who)),
            [who, "no_sync"] => return self.tag_no_sync(id(who)),
            [who, rest @ ..] => self.of_standby(id(who), rest, 0),
            [] => unreachable!("empty lines are not events"),
        }
        String::new()
    }

    fn of_standby(&mut self, node: NodeId, what: &[&str], back: usize) {
        let standby = self.standbys.entry(node).or_insert_with(|| Standby { incarnation: 1, ..Standby::default() });
        let newest = standby.connections.iter().rev().nth(back).copied();
        let incarnation = Incarnation::new(standby.incarnation);
        let (damaged, damage_epoch, no_sync) = (standby.damaged, standby.damage_epoch, standby.no_sync);
        let connection = || newest.expect("a connection");
        let manager = self.manager.as_mut().expect("the scenario has opened the timeline");
        match what {
            ["connects"] => {
                self.connections += 1;
                let connection = ConnectionId::new(self.connections);
                standby.connections.push(connection);
                manager.handle_connected(connection, node, incarnation, damage_epoch);
            }
            ["catches", "up"] => manager.handle_state(connection(), StreamState::Catchup),
            ["streams"] => manager.handle_state(connection(), StreamState::Streaming),
            [what @ ("acks" | "writes" | "flushes" | "applies"), at] => {
                for (positions, moved) in [
                    (&mut standby.acked.write, ["acks", "writes"]),
                    (&mut standby.acked.flush, ["acks", "flushes"]),
                    (&mut standby.acked.apply, ["acks", "applies"]),
                ] {
                    *positions = if moved.contains(what) { lsn(at) } else { *positions };
                }
                manager.handle_ack(connection(), standby.acked);
            }
            ["leaves"] => manager.handle_disconnected(connection()),
            ["is", "emptied"] => manager.handle_replaced_by_empty_node(node),
            ["beats"] => manager.handle_report(node, Report { incarnation, damaged, damage_epoch, no_sync }),
            ["wants", "no_sync"] => standby.no_sync = true,
            ["restarts"] => standby.incarnation += 1,
            ["loses", "its", "WAL"] => {
                standby.damaged = true;
                standby.damage_epoch += 1;
                standby.incarnation += 1;
            }
            other => panic!("no event {other:?}"),
        }
    }

    fn waits(&mut self, level: DurabilityLevel, at: Lsn) -> String {
        let waits = self.manager().waits_for(level, at);
        let mut parts: Vec<String> = waits.nodes.iter().map(|node| name(*node).to_owned()).collect();
        if waits.own_flush {
            parts.push("the local flush".to_owned());
        }
        if parts.is_empty() {
            parts.push("nothing".to_owned());
        }
        let too_few = waits.too_few.map(|few| format!("; {} required, {} connected", few.acks, few.connected));
        format!("  waits for {}{}\n", parts.join(", "), too_few.unwrap_or_default())
    }

    fn clear(&mut self, node: NodeId) -> String {
        let damage_epoch = self.standbys[&node].damage_epoch;
        let outcome = self.commit(&Command::ClearDamage { generation: self.raft.generation, node, damage_epoch });
        if outcome.is_empty() {
            self.standbys.get_mut(&node).expect("known").damaged = false;
        }
        self.learn();
        outcome
    }

    fn tag_no_sync(&mut self, node: NodeId) -> String {
        let generation = self.raft.generation;
        let tags = Tags { failover_priority: 1, no_sync: true, ..Tags::default() };
        let outcome = self.commit(&Command::Retag { generation, node, tags });
        self.learn();
        outcome
    }

    fn promote(&mut self, node: NodeId) -> String {
        let generation = self.raft.generation;
        let outcome = self.commit(&Command::Promote {
            generation,
            timeline: TimelineId::new(2),
            node,
            incarnation: Incarnation::new(1),
            switch_lsn: Lsn::new(1_000),
            safe_lsn: Lsn::new(1_000),
            sync: SyncList::default(),
            time_ms: 0,
            is_lossy: false,
        });
        self.learn();
        outcome
    }

    fn propose(&mut self) -> String {
        let Some(command) = self.manager().poll_proposal() else {
            return "  nothing to propose\n".to_owned();
        };
        let Command::SetSync { generation, sync, damage_epochs, .. } = &command else {
            panic!("not a SetSync: {command:?}")
        };
        let damaged = damage_epochs.iter().filter(|(_, epoch)| **epoch > 0);
        let epochs: String =
            damaged.map(|(node, epoch)| format!(", {} at damage epoch {epoch}", name(*node))).collect();
        let again = if self.sent.as_ref() == Some(&command) { "again " } else { "" };
        let text = format!("  proposes {again}against {generation}: {}{epochs}\n", shown(sync));
        self.sent = Some(command);
        text
    }

    fn describe(&self) -> Option<String> {
        let status = self.manager.as_ref()?.status();
        let mut text = String::new();
        let list = shown(&status.list);
        let also = status.change.as_ref().map_or(String::new(), |change| {
            let stage = if change.proposed.is_some() { "outstanding" } else { "prepared" };
            format!(", {stage} {}", shown(&change.list))
        });
        let states: Vec<String> = status
            .standbys
            .iter()
            .filter(|(_, standby)| standby.connection.is_some() || standby.state.as_str() != "async")
            .map(|(node, standby)| {
                format!("{} {}{}", name(*node), standby.state, if standby.damaged { " damaged" } else { "" })
            })
            .collect();
        writeln!(text, "  safe {}; {list}{also}; {}", status.safe_lsn.get(), states.join(", ")).expect("a string");
        for wait in status.waits {
            let wait =
                wait.describe(|node| NAMES.into_iter().find(|name| id(name) == node).expect("a node").to_owned());
            writeln!(text, "  - {wait}").expect("a string");
        }
        Some(text)
    }
}

/// Returns the scenario with its actual output.
fn play(scenario: &str) -> String {
    let mut scene = Scene::new();
    let mut before = None;
    let mut played = String::new();
    for line in scenario.lines().filter(|line| !line.starts_with(' ')) {
        writeln!(played, "{line}").expect("a string");
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        played.push_str(&scene.run(line));
        let now = scene.describe();
        if now != before {
            played.push_str(now.as_deref().unwrap_or_default());
            before = now;
        }
    }
    played
}

#[test]
#[allow(clippy::disallowed_methods, reason = "the test reads its scenario files")]
fn the_scenarios_have_the_expected_output() {
    // The variable is read at run time, because clones with a common target directory may share this binary.
    let folder = Path::new(&std::env::var("CARGO_MANIFEST_DIR").expect("cargo runs tests")).join("src/sync/scenarios");
    let mut wrong = String::new();
    let mut count = 0;
    for entry in std::fs::read_dir(folder).expect("the folder of the scenarios") {
        let path = entry.expect("an entry").path();
        let scenario = std::fs::read_to_string(&path).expect("a scenario");
        let played = play(&scenario);
        count += 1;
        if played != scenario {
            writeln!(wrong, "==> {}\n{played}", path.display()).expect("a string");
        }
    }
    assert!(wrong.is_empty(), "actual output of the failed scenarios:\n{wrong}");
    assert!(count > 15, "only {count} scenarios were found");
}

#[test]
#[should_panic(expected = "is not in the applied cluster state")]
fn opening_a_timeline_that_is_not_applied_panics() {
    SyncManager::new(id("a"), TimelineId::FIRST, Lsn::new(100), &Scene::new().raft);
}
