//! Scenarios in which an invariant was once violated, or is violated as soon as a safety rule is missing.
//!
//! All scenarios run in the simulation (`crates/sim`), and some of them also with real servers (`tests/cluster/failover/comeback.rs`).

mod damage;
mod networks;
mod non_voters;

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use understudy_types::TimelineId;

use crate::cluster::{Cluster, DiskFault, Options, WAIT_MAX};
use crate::network::{Fault, Traffic};
use crate::scenario::Scenario;
use crate::view::View;

/// With default settings, writes must resume within this time.
const BACK_WITHIN: Duration = Duration::from_secs(10);
/// How long a candidate tries to fetch WAL from a node that does not answer.
const FETCH_TIME: Duration = Duration::from_secs(3);
/// How long a primary is cut off: long enough for several Raft elections, if the node starts any.
const CUT_OFF: Duration = Duration::from_secs(7);
/// The pause between the end of one cut and the next one, too short for the first node to rejoin.
const PAUSE_AFTER_HEAL: Duration = Duration::from_secs(1);
/// An unwanted election would start within this time.
const NO_ELECTION_WITHIN: Duration = Duration::from_secs(5);
/// A silent stream is closed after `wal_sender_timeout`.
const STREAMS_AGAIN_WITHIN: Duration = Duration::from_secs(15);

/// A scenario.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scene {
    /// The only node with all acknowledged commits is cut off. It cannot be replaced. It has the highest node id, with which
    /// it used to start Raft elections more often than the others. Later, two primaries are cut off one after the other.
    PrimaryCutOff,
    /// Nobody can connect to the Raft leader when the primary dies. The connections that the leader opens itself keep working.
    UnreachableLeader { nodes: usize },
    /// Nobody can connect to the only node with all acknowledged commits, but it can send: an election would wait forever for
    /// its seal.
    OnlyCompleteCopy,
    /// No standby can stream from the primary, but its heartbeats arrive, and commits must wait for a standby.
    NoStreams,
    /// No standby can stream from any node: another primary does not help, so there is one more election at most.
    NoStreamsAnywhere,
    /// The sync list cannot be changed, because Raft messages do not pass between the primary and the others. The only standby on the list freezes,
    /// another one connects, and then the primary and that one die.
    UnrecordedSyncList,
    /// An operator asks for a failover while the best standby gets no Raft messages, although its heartbeats arrive and it streams.
    NoRaftMessages,
    /// No standby can stream from a new primary, so only it has its last WAL. The next election must not wait until each of
    /// them has failed to fetch this WAL.
    NoStreamsFromNewPrimary,
    /// Nobody can connect to the primary, but its heartbeats arrive. A standby restarts, so that it was never connected to it.
    RestartBehindFirewall,
    /// No standby can stream from the primary, and it cannot go on alone, because it gets no Raft messages.
    NoStreamsAndNoRaft,
    /// The disk of the only sync standby hangs, and a change of `linearizable_reads` then makes its agent write a promise.
    ActionOnHungDisk,
    /// The Raft log of a witness loses the entry that took a standby off the sync list, and both start before the primary.
    ForgetfulWitness,
    /// All nodes start before the disks of their WAL are mounted, and keep running until then.
    LateWalDisks,
    /// In mode `required`, the primary restarts while its only standby is down, and clients repeat their commits.
    RetryAfterRestart,
    /// An operator moves the primary to a standby that seals much later than the other nodes, and back.
    DistantStandby,
    /// The primary is stopped in order, and its only standby seals much later than the witness.
    StopBesideSlowStandby,
    /// In mode `required`, a commit needs longer to reach the standbys than the timeouts of their streams.
    ThinLinks,
    /// Only small packets leave the primary, so its standbys reconnect and receive nothing. One of them may come and go, too.
    BlackHole { nodes: usize, has_flapping_node: bool },
    /// The primary is stopped in order, and the disk of its only standby hangs from the election until the primary has ended.
    StopBesideHungStandby,
    /// The primary and a non-voter are cut off from the other voters, which elect another primary.
    CutOffWithNonVoter,
    /// In mode `required`, only a non-voter receives the WAL.
    OnlyNonVoterStreams,
    /// An operator takes the vote from the only standby that has a commit, and then that standby and the primary die.
    VoteOfOnlyCopy,
}

/// A cluster under load, and the initial roles.
struct Case {
    scenario: Scenario,
    primary: String,
    leader: String,
}

impl Case {
    async fn begin(scenario: Scenario) -> Result<Case> {
        let primary = scenario.cluster.wait_settled().await?;
        let leader = |view: &View| Some(view.primary()?.raft.as_ref()?.leader.clone());
        let leader = scenario.cluster.wait_for("a Raft leader", WAIT_MAX, leader).await?;
        Ok(Case { scenario, primary, leader })
    }

    fn cut_off(&self, node: &str) -> Fault {
        let names = self.scenario.cluster.names();
        Fault::isolated(node, &others(&names, node))
    }

    fn apply(&self, fault: &Fault) -> Result<()> {
        self.scenario.cluster.set_fault(fault, true)
    }

    fn heal(&self, fault: &Fault) -> Result<()> {
        self.scenario.cluster.set_fault(fault, false)
    }

    fn timeline(&self) -> TimelineId {
        self.scenario.workload.progress().timeline()
    }

    /// Checks that clients can write again within [`BACK_WITHIN`].
    async fn comes_back(&self, what: &str) -> Result<()> {
        self.scenario.workload.wait_more(1, 0, BACK_WITHIN).await.with_context(|| format!("INV-ALIVE: {what}"))?;
        Ok(())
    }

    /// Checks that another node is promoted within [`BACK_WITHIN`], and returns its name.
    async fn fails_over(&self, old: TimelineId, what: &str) -> Result<String> {
        let promoted = self.scenario.workload.wait_timeline_after(old, BACK_WITHIN).await;
        promoted.with_context(|| format!("INV-ALIVE: {what}"))?;
        self.scenario.primary().await
    }
}

fn others<'a>(names: &'a [String], node: &str) -> Vec<&'a str> {
    names.iter().map(String::as_str).filter(|name| *name != node).collect()
}

fn of_size(nodes: usize) -> Options {
    let names = (1..=nodes).map(|number| format!("n{number}")).collect();
    Options { names, ..Options::default() }
}

fn led_by_n1() -> Options {
    Options::default().node("n1", &["--failover-priority", "2"])
}

/// Creates the data directories with fixed node ids instead of random ones.
fn choose_node_ids(cluster: &Cluster, ids: [u64; 3]) -> Result<()> {
    for (name, id) in cluster.names().iter().zip(ids) {
        let identity = serde_json::json!({
            "format_version": 1, "node_id": id, "name": name, "system_id": 0, "segment_size": 1 << 20,
            "architecture": format!("{}/little", std::env::consts::ARCH),
        });
        let dir = cluster.data_dir(name);
        std::fs::create_dir_all(dir)?;
        std::fs::write(dir.join("identity"), identity.to_string())?;
    }
    Ok(())
}

impl Scene {
    pub const ALL: [Self; 25] = [
        Self::PrimaryCutOff,
        Self::UnreachableLeader { nodes: 3 },
        Self::UnreachableLeader { nodes: 5 },
        Self::OnlyCompleteCopy,
        Self::NoStreams,
        Self::NoStreamsAnywhere,
        Self::UnrecordedSyncList,
        Self::NoRaftMessages,
        Self::NoStreamsFromNewPrimary,
        Self::RestartBehindFirewall,
        Self::NoStreamsAndNoRaft,
        Self::ActionOnHungDisk,
        Self::ForgetfulWitness,
        Self::LateWalDisks,
        Self::RetryAfterRestart,
        Self::DistantStandby,
        Self::StopBesideSlowStandby,
        Self::ThinLinks,
        Self::BlackHole { nodes: 3, has_flapping_node: false },
        Self::BlackHole { nodes: 3, has_flapping_node: true },
        Self::BlackHole { nodes: 5, has_flapping_node: true },
        Self::StopBesideHungStandby,
        Self::CutOffWithNonVoter,
        Self::OnlyNonVoterStreams,
        Self::VoteOfOnlyCopy,
    ];

    /// The cluster in which it plays.
    pub fn options(self) -> Options {
        match self {
            Self::PrimaryCutOff => {
                let options = Options { listed: Some(0), ..Options::default() };
                options.sync("", "preferred").node("n1", &["--failover-priority", "2"])
            }
            Self::UnreachableLeader { nodes } => of_size(nodes),
            Self::ActionOnHungDisk => {
                let options = Options { listed: Some(1), ..Options::default() };
                options.node("n1", &["--failover-priority", "2"]).node("n3", &["--no-sync"])
            }
            Self::ForgetfulWitness => Options::default().node("n3", &["--witness"]),
            Self::UnrecordedSyncList | Self::VoteOfOnlyCopy => of_size(5),
            Self::OnlyCompleteCopy => {
                let mut options = Options { listed: Some(0), ..Options::default() };
                options.arguments.push("--no-sync".to_owned());
                options
            }
            Self::NoRaftMessages | Self::RestartBehindFirewall | Self::NoStreamsAndNoRaft | Self::LateWalDisks => {
                Options::default()
            }
            Self::NoStreamsFromNewPrimary => of_size(5).sync("ANY 1 (*)", "required"),
            Self::NoStreams | Self::NoStreamsAnywhere => Options::default().sync("ANY 1 (*)", "required"),
            Self::RetryAfterRestart => Options::default().sync("ANY 1 (*)", "required").node("n3", &["--witness"]),
            Self::DistantStandby => led_by_n1().primary_timeout(networks::FAR_TIMEOUT),
            Self::StopBesideSlowStandby | Self::StopBesideHungStandby => {
                led_by_n1().primary_timeout(networks::FAR_TIMEOUT).node("n3", &["--witness"])
            }
            Self::CutOffWithNonVoter | Self::OnlyNonVoterStreams => {
                Options::default().sync("ANY 1 (*)", "required").non_voter(non_voters::NON_VOTER)
            }
            Self::ThinLinks => led_by_n1().sync("ANY 1 (*)", "required"),
            Self::BlackHole { nodes, has_flapping_node: true } => of_size(nodes).sync("ANY 1 (*)", "required"),
            Self::BlackHole { nodes, has_flapping_node: false } => {
                of_size(nodes).sync("ANY 1 (*)", "required").primary_timeout(networks::LONG_TIMEOUT)
            }
        }
    }

    /// Must be called before the servers start.
    pub fn prepare(self, cluster: &Cluster) -> Result<()> {
        if self == Self::PrimaryCutOff { choose_node_ids(cluster, [1 << 60, 3, 5]) } else { Ok(()) }
    }

    /// Plays it in a cluster with these options, and checks all invariants at the end.
    pub async fn play(self, scenario: Scenario) -> Result<()> {
        let case = Case::begin(scenario).await?;
        match self {
            Self::PrimaryCutOff => case.primary_cut_off().await,
            Self::UnreachableLeader { .. } => case.unreachable_leader().await,
            Self::OnlyCompleteCopy => case.only_complete_copy().await,
            Self::NoStreams => case.without(&[Traffic::Replication]).await,
            Self::NoStreamsAndNoRaft => case.without(&[Traffic::Replication, Traffic::Raft]).await,
            Self::RestartBehindFirewall => case.restart_behind_firewall().await,
            Self::NoStreamsAnywhere => case.no_streams_anywhere().await,
            Self::UnrecordedSyncList => case.unrecorded_sync_list().await,
            Self::ActionOnHungDisk => case.action_on_hung_disk().await,
            Self::ForgetfulWitness => case.forgetful_witness().await,
            Self::LateWalDisks => case.late_wal_disks().await,
            Self::RetryAfterRestart => case.retry_after_restart().await,
            Self::DistantStandby => case.distant_standby().await,
            Self::StopBesideSlowStandby => case.stop_beside_slow_standby().await,
            Self::StopBesideHungStandby => case.stop_beside_hung_standby().await,
            Self::CutOffWithNonVoter => case.cut_off_with_non_voter().await,
            Self::OnlyNonVoterStreams => case.only_non_voter_streams().await,
            Self::VoteOfOnlyCopy => case.vote_of_only_copy().await,
            Self::ThinLinks => case.thin_links().await,
            Self::BlackHole { has_flapping_node, .. } => case.black_hole(has_flapping_node).await,
            Self::NoRaftMessages => case.no_raft_messages().await,
            Self::NoStreamsFromNewPrimary => case.no_streams_from_new_primary().await,
        }
    }
}

impl Case {
    async fn primary_cut_off(self) -> Result<()> {
        let Case { scenario, primary, .. } = &self;
        ensure!(primary == "n1", "{primary} was promoted despite the priorities");
        let first = self.cut_off("n1");
        self.apply(&first)?;
        tokio::time::sleep(CUT_OFF).await;
        self.heal(&first)?;
        self.comes_back("no writes after the primary was cut off for a while").await?;

        // Now the others can replace it. The next primary is cut off before the first one has rejoined.
        let names = scenario.cluster.names();
        scenario.cluster.client("n1", BACK_WITHIN).set_settings(&[("synchronous_standby_names", "ANY 1 (*)")]).await?;
        scenario.cluster.wait_for("two sync standbys", WAIT_MAX, |view| view.settled(&names, None)).await?;
        let old = self.timeline();
        self.apply(&first)?;
        let cut = tokio::time::sleep(CUT_OFF);
        let next = self.fails_over(old, "a primary that was cut off was not replaced").await?;
        cut.await;
        let old = self.timeline();
        self.heal(&first)?;
        tokio::time::sleep(PAUSE_AFTER_HEAL).await;
        let second = self.cut_off(&next);
        self.apply(&second)?;
        self.fails_over(old, "two healthy nodes of three did not elect a primary").await?;
        self.heal(&second)?;
        self.scenario.verdict().await.map(drop)
    }

    async fn action_on_hung_disk(self) -> Result<()> {
        let cluster = &self.scenario.cluster;
        ensure!(self.primary == "n1", "{} was promoted despite the priorities", self.primary);

        ensure!(cluster.set_disk_fault("n2", DiskFault::Hung, true), "this scene needs simulated disks");
        cluster.client("n1", BACK_WITHIN).set_settings(&[("linearizable_reads", "lease")]).await?;

        let is_alone = |view: &View| view.primary()?.sync.as_ref()?.members.is_empty().then_some(());
        cluster.wait_for("an empty sync list", STREAMS_AGAIN_WITHIN, is_alone).await.context("INV-ALIVE")?;
        self.comes_back("commits wait for a standby whose disk hangs").await?;

        cluster.set_disk_fault("n2", DiskFault::Hung, false);
        self.scenario.verdict().await.map(drop)
    }

    async fn unreachable_leader(mut self) -> Result<()> {
        let names = self.scenario.cluster.names();
        let closed = Fault::unanswered(&self.leader, &others(&names, &self.leader), None);
        let old = self.timeline();
        self.apply(&closed)?;
        self.scenario.cluster.kill9(&self.primary)?;
        // If only the leader has the last commits, it wins after each other candidate has tried to fetch them.
        let within = BACK_WITHIN + FETCH_TIME * (names.len() as u32 - 2);
        let promoted = self.scenario.workload.wait_timeline_after(old, within).await;
        promoted.context("INV-ALIVE: a dead primary was not replaced")?;
        self.heal(&closed)?;
        self.scenario.cluster.start_node(&self.primary)?;
        self.scenario.verdict().await.map(drop)
    }

    async fn only_complete_copy(self) -> Result<()> {
        let names = self.scenario.cluster.names();
        let refused = Fault::refused(&self.primary, &others(&names, &self.primary));
        let old = self.timeline();
        self.apply(&refused)?;
        tokio::time::sleep(NO_ELECTION_WITHIN).await;
        let some = self.scenario.some;
        self.scenario.workload.wait_more(some, 0, BACK_WITHIN).await.context("INV-ALIVE: writes did not continue")?;
        let elections: Vec<_> =
            self.scenario.cluster.view().await.answers().filter_map(|(_, answer)| answer.election.clone()).collect();
        ensure!(elections.is_empty() && self.timeline() == old, "there was an election: {elections:?}");
        self.heal(&refused)?;
        self.scenario.verdict().await.map(drop)
    }

    async fn restart_behind_firewall(self) -> Result<()> {
        let names = self.scenario.cluster.names();
        let fault = Fault::refused(&self.primary, &others(&names, &self.primary));
        let old = self.timeline();
        self.apply(&fault)?;
        self.scenario.cluster.client(&self.leader, BACK_WITHIN).restart().await?;
        self.fails_over(old, "a primary that nobody can connect to was not replaced").await?;
        self.heal(&fault)?;
        let last = self.scenario.verdict().await?.history.timelines.latest();
        ensure!(last == old.next(), "one fault led to timeline {last}, after {old}");
        Ok(())
    }

    /// These kinds of connections to the primary do not work.
    async fn without(self, kinds: &[Traffic]) -> Result<()> {
        let names = self.scenario.cluster.names();
        let of_kind = |kind: &Traffic| Fault::unanswered(&self.primary, &others(&names, &self.primary), Some(*kind));
        let fault = kinds.iter().map(of_kind).fold(Fault::none(), Fault::and);
        let old = self.timeline();
        self.apply(&fault)?;
        let promoted = self.scenario.workload.wait_timeline_after(old, BACK_WITHIN).await;
        let promoted = promoted.context("INV-ALIVE: a primary without standbys was not replaced")?;
        self.heal(&fault)?;
        let verdict = self.scenario.verdict().await?;
        let last = verdict.history.timelines.latest();
        ensure!(last == promoted, "one fault led to timeline {last}, after {old}");
        Ok(())
    }

    async fn no_streams_from_new_primary(self) -> Result<()> {
        let names = self.scenario.cluster.names();
        let next = names.iter().find(|name| **name != self.primary && **name != self.leader).context("a third node")?;
        let fault = Fault::unanswered(next, &others(&names, next), Some(Traffic::Replication));
        let old = self.timeline();
        self.apply(&fault)?;
        self.scenario.cluster.client(&self.primary, BACK_WITHIN).switchover(next).await?;
        self.fails_over(old.next(), "the election waited for WAL that nobody can fetch").await?;
        self.heal(&fault)?;
        self.scenario.verdict().await.map(drop)
    }

    async fn no_streams_anywhere(self) -> Result<()> {
        let names = self.scenario.cluster.names();
        let of_node = |name| Fault::unanswered(name, &others(&names, name), Some(Traffic::Replication));
        let fault = names.iter().fold(Fault::none(), |fault, name| fault.and(of_node(name)));
        let old = self.timeline();
        self.apply(&fault)?;
        tokio::time::sleep(STREAMS_AGAIN_WITHIN * 2).await;
        self.heal(&fault)?;
        let verdict = self.scenario.verdict().await?;
        let last = verdict.history.timelines.latest();
        ensure!(last <= old.next(), "one fault led to timeline {last}, after {old}");
        Ok(())
    }

    async fn no_raft_messages(self) -> Result<()> {
        let names = self.scenario.cluster.names();
        let deaf = names.iter().find(|name| **name != self.primary && **name != self.leader).context("a third node")?;
        let fault = Fault::unanswered(deaf, &others(&names, deaf), Some(Traffic::Raft));
        let old = self.timeline();
        self.apply(&fault)?;
        tokio::time::sleep(NO_ELECTION_WITHIN).await;
        let client = self.scenario.cluster.client(&self.primary, BACK_WITHIN);
        let status = client.status().await?;
        ensure!(status.tolerates_for_writes == 0, "status promises a failover that Raft could not record: {status:?}");
        let refusal = client.failover(deaf).await.err().context("a node without Raft messages was accepted")?;
        ensure!(refusal.message().contains("does not follow the Raft leader"), "{refusal}");
        client.failover("").await?;
        let next = self.fails_over(old, "the next primary did not learn of its promotion").await?;
        ensure!(next != *deaf, "{next} gets no Raft messages");
        self.heal(&fault)?;
        let verdict = self.scenario.verdict().await?;
        let last = verdict.history.timelines.latest();
        ensure!(last == old.next(), "one failover led to timeline {last}, after {old}");
        Ok(())
    }

    async fn unrecorded_sync_list(mut self) -> Result<()> {
        let names = self.scenario.cluster.names();
        let standbys = others(&names, &self.primary);
        let [listed, second, rest @ ..] = &standbys[..] else { bail!("too few nodes") };
        let no_stream = |from: &[&str]| Fault::unanswered(&self.primary, from, Some(Traffic::Replication));
        let (of_listed, of_second, of_rest) = (no_stream(&[listed]), no_stream(&[second]), no_stream(rest));
        self.apply(&of_second)?;
        self.apply(&of_rest)?;
        let only_one = |view: &View| (view.primary()?.sync.as_ref()?.members == [*listed]).then_some(());
        self.scenario.cluster.wait_for("a sync list with one standby", WAIT_MAX, only_one).await?;

        let to_primary = Fault::unanswered(&self.primary, &standbys, Some(Traffic::Raft));
        let from_primary =
            |fault: Fault, to: &&str| fault.and(Fault::unanswered(to, &[&self.primary], Some(Traffic::Raft)));
        let no_raft = standbys.iter().fold(to_primary, from_primary);
        self.apply(&no_raft)?;
        tokio::time::sleep(PAUSE_AFTER_HEAL).await;
        let (listed, second) = ((*listed).to_owned(), (*second).to_owned());
        // Otherwise the frozen node would later find the commits in its socket.
        self.apply(&of_listed)?;
        self.scenario.cluster.freeze(&listed)?;
        self.heal(&of_second)?;
        // Commits must wait now: if the others elect a primary, they ask only the frozen node for the last commits.
        tokio::time::sleep(NO_ELECTION_WITHIN).await;
        self.scenario.cluster.kill9(&self.primary)?;
        self.scenario.cluster.kill9(&second)?;
        self.scenario.cluster.thaw(&listed)?;
        let old = self.timeline();
        self.fails_over(old, "a dead primary was not replaced").await?;
        self.heal(&of_listed)?;
        self.heal(&of_rest)?;
        self.heal(&no_raft)?;
        self.scenario.cluster.start_node(&self.primary)?;
        self.scenario.cluster.start_node(&second)?;
        self.scenario.verdict().await.map(drop)
    }
}
