//! Runs the scenarios in `scenarios/*.txt`: from heartbeats and connections to the assessment, the plan and what `status` promises.
//!
//! A line that begins with a space is expected output, and a line that begins with `#` is a comment. There are three nodes that have
//! run for a while: n1 is the primary, n2 and n3 are on the sync list, and n3 leads Raft. Plans are shown, but not carried out. If the
//! output differs, the test prints the whole scenario with its actual output.
//!
//! | event | meaning |
//! |---|---|
//! | `wait MS` | time passes; each change is printed with its time |
//! | `set NAME VALUE`, `n2 has priority N`, `n1 is alone on the list` | changes the cluster state |
//! | `n2 is killed`, `n2 starts`, `n2 freezes` | what happens to the process |
//! | `n2 refuses connections` | a firewall; its heartbeats still arrive |
//! | `n2 gets no Raft messages`, `n1 gets no standbys` | only this kind of traffic fails |
//! | `n2 stalls in flush`, `in apply`, `in Raft` | this work waits from now on |
//! | `n2 has N MiB free`, `n2 loses its directory` | its disk; the reserve is 100 MiB |
//! | `n2 recovers` | all its faults end |
//!
//! The Raft leader tells the state of each node and the `plan`. The primary tells the `promise`, because `status` asks it.

use std::fmt::Write as _;
use std::path::Path;

use understudy_types::{Incarnation, Lsn, TimelineId};

use super::*;
use crate::failover::election::after_failure;
use crate::failover::election::fixture::{Scenario, id, report};
use crate::failover::plan::{Plan, plan};
use crate::failover::tolerance::tolerance;
use crate::health::contact::{Contact, Dial};
use crate::health::observation::NodeRole;
use crate::health::silence::{CHECK_MS, HEARTBEAT_MS, SilenceWatch, is_idle, timeout_in_effect_ms};
use crate::resources::disk::DiskSpace;
use crate::settings::Setting;
use crate::state::MemberKind;
use crate::state::command::Command;

const PRIMARY: NodeId = NodeId::new(1);
const LEADER: NodeId = NodeId::new(3);

struct Node {
    /// What it reports without faults.
    healthy: NodeReport,
    /// The events that still affect it, without the name, and when they began.
    faults: BTreeMap<String, u64>,
    contacts: BTreeMap<NodeId, Contact>,
    silence: SilenceWatch,
}

impl Node {
    fn runs(&self) -> bool {
        !self.faults.contains_key("is killed") && !self.faults.contains_key("freezes")
    }
}

struct World {
    state: ClusterState,
    nodes: BTreeMap<NodeId, Node>,
    now_ms: u64,
    /// The last output about each subject.
    shown: BTreeMap<String, String>,
}

impl World {
    fn new() -> Self {
        let state = ClusterState { election: None, ..Scenario::new(3).state };
        let node = |number| {
            let role = if id(number) == PRIMARY { NodeRole::Primary } else { NodeRole::Standby };
            let healthy = NodeReport { role, timeline: TimelineId::FIRST, ..report(number, 1, 500) };
            let others = (1..=3).filter(|other| *other != number).map(|other| (id(other), Contact::default()));
            (
                id(number),
                Node { healthy, faults: BTreeMap::new(), contacts: others.collect(), silence: SilenceWatch::default() },
            )
        };
        let mut world = Self { state, nodes: (1..=3).map(node).collect(), now_ms: 0, shown: BTreeMap::new() };
        for number in 1..=3 {
            world.each_contact(id(number), connect);
        }
        world.wait(10_000);
        world
    }

    /// Changes what the other nodes know of `node`.
    fn each_contact(&mut self, node: NodeId, change: impl Fn(&mut Contact, u64)) {
        let now_ms = self.now_ms;
        self.nodes.values_mut().filter_map(|other| other.contacts.get_mut(&node)).for_each(|it| change(it, now_ms));
    }

    fn report(&self, me: NodeId) -> NodeReport {
        let (node, timeout_ms) = (&self.nodes[&me], self.state.settings.primary_timeout_ms);
        let lasts_ms = |node: &Node, fault: &str| node.faults.get(fault).map_or(0, |since_ms| self.now_ms - since_ms);
        let those = |test: &dyn Fn(&Contact) -> bool| {
            node.contacts.iter().filter(|(_, contact)| test(contact)).map(|(other, _)| *other).collect()
        };
        let mut report = node.healthy.clone();
        let (peers, health) = (&mut report.peers, &mut report.health);
        peers.hears = those(&|contact| contact.age_ms(self.now_ms).is_some_and(|age_ms| age_ms <= timeout_ms));
        peers.lost = those(&|contact| contact.is_lost(timeout_ms, self.now_ms));
        peers.primary_heard_ms_ago = node.contacts.get(&PRIMARY).and_then(|it| it.age_ms(self.now_ms)).unwrap_or(0);
        peers.raft_leader = Some(LEADER);
        let is_silent = |node: &Node| lasts_ms(node, "gets no Raft messages") >= raft_silence_ms(timeout_ms);
        peers.raft_silent =
            self.nodes.iter().filter(|(_, it)| me == LEADER && is_silent(it)).map(|(id, _)| *id).collect();
        health.flush_stuck_ms = lasts_ms(node, "stalls in flush");
        health.apply_stuck_ms = lasts_ms(node, "stalls in apply");
        health.raft_stuck_ms = lasts_ms(node, "stalls in Raft");
        health.directory_gone = node.faults.contains_key("loses its directory");
        health.without_standbys = node.faults.contains_key("gets no standbys").then_some(TimelineId::FIRST);
        report
    }

    fn assessment(&self, me: NodeId) -> Assessment {
        let others = self.nodes[&me].contacts.iter().filter_map(|(node, contact)| Some((*node, contact.observed()?)));
        let nodes = others.chain([(me, NodeObservation::own(Arc::new(self.report(me)), self.now_ms))]).collect();
        assess(&self.state, &Observations { me, phase_since_ms: 0, nodes }, self.now_ms)
    }

    fn conclusions(&self) -> Vec<(String, String)> {
        let (state, nodes) = (&self.state, self.assessment(LEADER));
        let of_node = |(node, health): (&NodeId, &Health)| {
            let handicaps: String = health.handicaps.iter().map(|handicap| format!(", {}", handicap.name())).collect();
            (state.name_of(*node), format!("{:?}{handicaps}", health.liveness).to_lowercase())
        };
        let mut lines: Vec<_> = nodes.nodes.iter().map(of_node).collect();
        let planned = match plan(state, &nodes, self.now_ms, 0) {
            Plan { command: Some(Command::BeginElection { reason, .. }), .. } => format!("an election: {reason}"),
            Plan { transfer_leadership_to: Some(to), .. } => format!("{} should lead Raft", state.name_of(to)),
            Plan { .. } => "nothing".to_owned(),
        };
        lines.push(("plan".to_owned(), planned));
        if state.settings.adaptive_timeout {
            let is_short = timeout_in_effect_ms(state, &nodes) <= state.settings.primary_timeout_ms / 4;
            lines.push(("timeout".to_owned(), if is_short { "the shortest" } else { "longer" }.to_owned()));
        }
        if self.nodes[&PRIMARY].runs() {
            let nodes = self.assessment(PRIMARY);
            let next =
                after_failure(state, &nodes).map(|next| format!("{} would take over", state.name_of(next.winner)));
            let (count, next) = (tolerance(state, &nodes).for_writes, next.unwrap_or_else(|why| why.to_string()));
            lines.push(("promise".to_owned(), format!("{count} may fail; {next}")));
        }
        lines
    }

    /// Runs the checks of the last heartbeat interval, just before the heartbeats arrive.
    fn watch_primary(&mut self) {
        let (settings, now_ms, heartbeats) = (&self.state.settings, self.now_ms, self.nodes[&PRIMARY].runs());
        for node in self.nodes.values_mut().filter(|node| node.runs()) {
            let Some(gap_ms) = node.contacts.get(&PRIMARY).and_then(|it| it.age_ms(now_ms)) else { continue };
            node.silence.check(&self.state, gap_ms - CHECK_MS, now_ms - CHECK_MS);
            if heartbeats {
                node.silence.on_heartbeat(settings, gap_ms, now_ms);
            }
            node.healthy.peers.short_timeout_ms =
                node.silence.check(&self.state, if heartbeats { 0 } else { gap_ms }, now_ms);
        }
    }

    fn wait(&mut self, ms: u64) -> String {
        let mut output = String::new();
        for waited_ms in (1..=ms / HEARTBEAT_MS).map(|heartbeats| heartbeats * HEARTBEAT_MS) {
            self.now_ms += HEARTBEAT_MS;
            self.watch_primary();
            for node in (1..=3).map(id) {
                if self.nodes[&node].runs() {
                    let report = Arc::new(self.report(node));
                    self.each_contact(node, |contact, now_ms| contact.on_heartbeat(Arc::clone(&report), now_ms));
                }
            }
            for (subject, text) in self.conclusions() {
                if self.shown.insert(subject.clone(), text.clone()).as_ref() != Some(&text) {
                    writeln!(output, "  {waited_ms} {subject}: {text}").expect("a string");
                }
            }
        }
        output
    }

    fn play(&mut self, line: &str) -> String {
        let (first, rest) = line.split_once(' ').expect("two words");
        match (first, rest.split_once(' ')) {
            ("wait", _) => return self.wait(rest.parse().expect("milliseconds")),
            ("set", Some((name, value))) => {
                Setting::find(name).expect("a setting").set(&mut self.state.settings, value).expect("a value");
            }
            _ => self.happen(id(first.trim_start_matches('n').parse().expect("a node")), rest),
        }
        String::new()
    }

    fn happen(&mut self, me: NodeId, event: &str) {
        let node = self.nodes.get_mut(&me).expect("a node");
        node.faults.insert(event.to_owned(), self.now_ms);
        match event.split(' ').collect::<Vec<_>>()[..] {
            ["is", "killed"] => self.each_contact(me, |contact, now_ms| {
                contact.on_closed();
                contact.on_dialed(Dial::Refused, now_ms);
            }),
            ["starts"] => {
                node.faults.retain(|fault, _| fault == "refuses connections");
                node.healthy.incarnation = Incarnation::new(self.now_ms);
                self.each_contact(me, Contact::on_opened);
            }
            ["refuses", "connections"] => self.each_contact(me, |it, now_ms| it.on_dialed(Dial::Refused, now_ms)),
            ["recovers"] => {
                node.faults.clear();
                self.each_contact(me, |contact, now_ms| contact.on_dialed(Dial::Open, now_ms));
            }
            ["has", free, "MiB", "free"] => {
                let free_mib: u64 = free.parse().expect("a number");
                node.healthy.health.space = DiskSpace::with_reserve(100 << 20).measured(free_mib << 20);
            }
            ["has", "priority", priority] => {
                self.state.members.get_mut(&me).expect("a member").tags.failover_priority =
                    priority.parse().expect("a number");
            }
            ["is", "alone", "on", "the", "list"] => {
                (self.state.sync.members, self.state.sync.acks) = (BTreeSet::new(), 0)
            }
            ["freezes"]
            | ["stalls", "in", "flush" | "apply" | "Raft"]
            | ["loses", "its", "directory"]
            | ["gets", "no", "standbys"]
            | ["gets", "no", "Raft", "messages"] => {}
            _ => panic!("unknown event: {event}"),
        }
    }
}

fn connect(contact: &mut Contact, now_ms: u64) {
    contact.on_opened(now_ms);
    contact.on_dialed(Dial::Open, now_ms);
}

#[test]
#[allow(clippy::disallowed_methods, reason = "the test reads its scenario files")]
fn the_scenarios_have_the_expected_output() {
    // The variable is read at run time, because clones with a common target directory may share this binary.
    let folder =
        Path::new(&std::env::var("CARGO_MANIFEST_DIR").expect("cargo runs tests")).join("src/health/assess/scenarios");
    let (mut wrong, mut count) = (String::new(), 0);
    for entry in std::fs::read_dir(folder).expect("the folder of the scenarios") {
        let path = entry.expect("an entry").path();
        let scenario = std::fs::read_to_string(&path).expect("a scenario");
        let mut world = World::new();
        let play =
            |line: &str| format!("{line}\n{}", if line.starts_with('#') { String::new() } else { world.play(line) });
        let played: String = scenario.lines().filter(|line| !line.starts_with(' ')).map(play).collect();
        count += 1;
        if played != scenario {
            writeln!(wrong, "==> {}\n{played}", path.display()).expect("a string");
        }
    }
    assert!(wrong.is_empty(), "actual output of the failed scenarios:\n{wrong}");
    assert!(count >= 10, "only {count} scenarios were found");
}

#[test]
fn a_cluster_is_idle_only_without_faults_and_work() {
    let is_idle_after = |change: &dyn Fn(&mut World)| {
        let mut world = World::new();
        world.nodes.values_mut().for_each(|node| node.healthy.wal.apply_lsn = node.healthy.wal.end.lsn);
        change(&mut world);
        world.wait(world.state.settings.primary_timeout_ms / 2 + HEARTBEAT_MS);
        is_idle(&world.state, &world.assessment(LEADER))
    };
    assert!(is_idle_after(&|_| ()));
    for fault in ["n1 freezes", "n2 freezes", "n2 is killed", "n2 loses its directory"] {
        assert!(!is_idle_after(&|world| drop(world.play(fault))), "{fault}");
    }
    assert!(!is_idle_after(&|world| world.state.election = Scenario::new(3).state.election));
    for is_witness in [false, true] {
        let lacks_wal = |world: &mut World| {
            world.state.members.get_mut(&id(2)).expect("a member").kind = MemberKind::from_flags(is_witness, false);
            world.nodes.get_mut(&id(2)).expect("a node").healthy.wal.apply_lsn = Lsn::INVALID;
        };
        assert_eq!(is_idle_after(&lacks_wal), is_witness);
    }
}

#[test]
fn all_handicaps_are_listed_in_their_order() {
    assert!(Handicap::ALL.iter().enumerate().all(|(index, handicap)| *handicap as usize == index));
    let light: Vec<_> = Handicap::ALL.into_iter().filter(|it| it.hinders() && *it >= Handicap::DiskFull).collect();
    assert_eq!(light, [Handicap::DiskFull, Handicap::Unreadable, Handicap::SlowDisk], "they rank after the fetch");
}
