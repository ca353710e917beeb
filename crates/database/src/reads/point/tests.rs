mod standby;

use std::time::Duration;

use understudy_api::error::Reason;
use understudy_api::internal;
use understudy_engine::{Action, Clock, EngineConfig, SystemClock, Write};
use understudy_member::mesh::confirmer::Claim;
use understudy_member::mesh::{Answer, OutgoingHeartbeat};
use understudy_rules::health::assess::assess;
use understudy_rules::health::observation::{NodeObservation, NodeReport, Observations};
use understudy_rules::resources::disk::DiskSpace;
use understudy_rules::state::{ClusterState, HistoryEntry, Member, MemberKind, Tags};
use understudy_store::{KeyRange, MemoryStore, PageLimit};
use understudy_types::{DurabilityLevel, Incarnation, Lsn, NodeId, SegmentSize, SystemId, TimelineSwitch, WatchExt};
use understudy_wal::Op;
use understudy_wal::files::RealFiles;

use super::rounds::tests::Questions;
use super::*;

const SYSTEM: SystemId = SystemId::new(7);
const SIZE: SegmentSize = SegmentSize::MIN;
const ME: NodeId = NodeId::new(1);
/// Longer than any test takes.
const NEVER: Duration = Duration::from_secs(60);
/// For reads that are expected to fail at their deadline.
const SHORT: Duration = Duration::from_millis(50);

/// A node with an engine and everything that its reads need.
pub struct Node {
    pub engine: Engine,
    pub reads: Arc<Reads>,
    view: watch::Sender<Arc<NodeView>>,
    history: watch::Sender<Arc<TimelineHistory>>,
    confirmer: Confirmer,
    fresh: watch::Sender<Option<LastConfirmation>>,
    heard: Arc<ReceivedClaims>,
    questions: Arc<Questions>,
    stop: CancellationToken,
    /// Sends the answers of other voters. There are none, but without the sender the confirmer would end.
    _answers: tokio::sync::mpsc::Sender<Answer>,
    _dir: tempfile::TempDir,
}

fn timelines(switches: &[(u32, Lsn)]) -> TimelineHistory {
    let mut history = TimelineHistory::new();
    for &(timeline, switch_lsn) in switches {
        let parent = history.latest();
        history.push(TimelineSwitch { timeline: TimelineId::new(timeline), parent, switch_lsn }).unwrap();
    }
    history
}

impl Node {
    /// A standby that knows timeline 1.
    pub fn standby() -> Self {
        Self::standby_with(Arc::new(MemoryStore::new()))
    }

    pub fn standby_with(store: Arc<impl understudy_store::Store>) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let config = EngineConfig { segment_size: SIZE, ..EngineConfig::new(dir.path(), SYSTEM) };
        let engine = Engine::open(config, Arc::new(RealFiles), store, Arc::new(SystemClock)).unwrap();
        let cluster = ClusterState { system_id: SYSTEM, ..ClusterState::default() };
        let view = NodeView {
            cluster: Arc::new(cluster),
            is_member: true,
            engine: Some(engine.clone()),
            ..NodeView::starting(ME)
        };
        let view = watch::Sender::new(Arc::new(view));
        let history = watch::Sender::new(Arc::new(timelines(&[(1, SIZE.log_start())])));
        let stop = CancellationToken::new();
        let (fresh, confirmed) = watch::channel(None);
        let (answers_tx, answers) = tokio::sync::mpsc::channel(1);
        let outgoing = watch::Sender::new(OutgoingHeartbeat::default());
        let confirmer = Confirmer::spawn(ME, outgoing, answers, fresh.clone(), Arc::new(SystemClock), stop.clone());
        let heard = Arc::new(ReceivedClaims::default());
        let questions = Arc::new(Questions::default());
        let parts = ReadParts {
            primary: questions.clone(),
            hot_standby: true,
            memory: MemoryPlan::new(1 << 40),
            view: view.subscribe(),
            history: history.subscribe(),
            confirmer: confirmer.clone(),
            confirmed,
            heard: Arc::clone(&heard),
            clock: Arc::new(SystemClock),
            stop: stop.clone(),
        };
        let reads = Reads::new(parts);
        Self {
            engine,
            reads: Arc::new(reads),
            view,
            history,
            confirmer,
            fresh,
            heard,
            questions,
            stop,
            _answers: answers_tx,
            _dir: dir,
        }
    }

    pub fn database(&self) -> crate::Database {
        crate::forward::tests::lone_database(self.parts())
    }

    pub fn parts(&self) -> ReadParts {
        self.reads.parts.clone()
    }

    pub fn set_access(&self, access: understudy_rules::access::Access) {
        self.view.send_modify(|view| Arc::make_mut(&mut Arc::make_mut(view).cluster).access = Arc::new(access));
    }

    /// Adds a running member whose disk has this `space`.
    pub fn hear_of_member(&self, kind: MemberKind, space: DiskSpace) {
        let id = NodeId::new(2);
        let member =
            Member { name: "n2".parse().unwrap(), address: String::new(), voter: true, kind, tags: Tags::default() };
        self.change_cluster(|cluster| drop(cluster.members.insert(id, member)));

        let mut report = NodeReport::default();
        report.health.space = space;
        let nodes = [(id, NodeObservation::own(Arc::new(report), 0))].into();
        self.view.send_modify(|view| {
            let health = assess(&view.cluster, &Observations { me: ME, phase_since_ms: 0, nodes }, 0);
            Arc::make_mut(view).health = Arc::new(health);
        });
    }

    pub fn change_cluster(&self, change: impl FnOnce(&mut ClusterState)) {
        self.view.send_modify(|view| change(Arc::make_mut(&mut Arc::make_mut(view).cluster)));
    }

    /// Lets this node confirm itself as the primary of `timeline`, as the only voter.
    pub async fn claim(&self, timeline: TimelineId) {
        self.confirmer.set_primary_timeout(NEVER);
        self.confirmer.claim(Some(Claim { timeline, voters: [ME].into(), engine: self.engine.clone() })).await;
    }

    /// A primary of timeline 1. Its flushed commits become safe when [`Node::make_safe`] is called.
    pub fn primary() -> Self {
        Self::primary_with(Arc::new(MemoryStore::new()))
    }

    pub fn primary_with(store: Arc<impl understudy_store::Store>) -> Self {
        let node = Self::standby_with(store);
        let start = SIZE.log_start();
        node.engine.open_primary(&timelines(&[(1, start)]), start).unwrap();
        node.engine.set_confirmed_until(Some(SystemClock.boot_time() + NEVER));
        node
    }

    /// Commits at level `local`, and returns the position.
    pub async fn put(&self, key: &str, value: impl Into<bytes::Bytes>) -> Position {
        let ops = vec![Op::put(bytes::Bytes::from(key.to_owned()), value.into())];
        let write = Write::new(Action::commit(ops), DurabilityLevel::Local);
        self.engine.submit([write]).remove(0).outcome(Instant::now() + NEVER).await.unwrap().committed.position
    }

    /// Closes the engine, as a node does that replaces its data. Only requests in progress still hold it.
    pub async fn close_engine(self) {
        let Self { engine, view, .. } = self;
        view.send_modify(|view| Arc::make_mut(view).engine = None);
        tokio::task::spawn_blocking(move || engine.stop()).await.unwrap().unwrap();
    }

    /// Makes everything flushed safe, and returns when it is visible.
    pub async fn make_safe(&self) -> Position {
        let end = self.engine.wal().flush().unwrap();
        self.engine.advance_safe(end);
        *self.engine.visible().wait_for(|visible| visible.lsn >= end).await.unwrap()
    }

    /// Sends the missing WAL to `to`, and makes it visible there.
    pub async fn send_wal(&self, to: &Node) -> Position {
        let mut reader = self.engine.wal().reader(to.engine.wal().end().lsn);
        if to.engine.wal().history() != self.engine.wal().history() {
            to.engine.begin_timeline(&self.engine.wal().history()).unwrap();
        }
        while let Some(chunk) = reader.read(Lsn::MAX, 64 << 10).unwrap() {
            to.engine.receive(chunk.start, chunk.bytes).unwrap();
        }
        to.make_safe().await
    }

    pub fn set_history(&self, switches: &[(u32, Lsn)]) {
        self.history.send_replace(Arc::new(timelines(switches)));
    }

    async fn point(&self, wanted: &Consistency, within: Duration) -> Result<Position, RpcError> {
        self.reads.point("the read", wanted, Instant::now() + within).await.map(|point| point.position)
    }

    /// Starts a read, and returns when the read waits or has ended.
    async fn start_read(&self, wanted: Consistency) -> tokio::task::JoinHandle<Result<Position, RpcError>> {
        let reads = Arc::clone(&self.reads);
        let before = self.reads.waiting.available_permits();
        let read = tokio::spawn(async move {
            reads.point("the read", &wanted, Instant::now() + NEVER).await.map(|point| point.position)
        });
        while self.reads.waiting.available_permits() == before && !read.is_finished() {
            tokio::task::yield_now().await;
        }
        read
    }
}

fn session(position: Position) -> Consistency {
    Consistency::Session { token: Some(SessionToken::new(SYSTEM, position)), max_staleness_ms: None }
}

fn at(position: Position) -> Consistency {
    Consistency::At(position)
}

fn at_most(ms: u64) -> Consistency {
    Consistency::Eventual { max_staleness_ms: Some(ms) }
}

fn reason<T>(outcome: Result<T, RpcError>) -> Reason {
    outcome.err().expect("a refusal").reason
}

#[tokio::test]
async fn a_session_read_waits_until_the_position_is_visible() {
    let (primary, standby) = (Node::primary(), Node::standby());
    let position = primary.put("k", "v").await;
    assert_eq!(
        primary.point(&session(position), SHORT).await.map_err(|error| error.reason),
        Err(Reason::PositionNotReached)
    );
    let read = standby.start_read(session(position)).await;
    assert!(!read.is_finished());
    let visible = primary.send_wal(&standby).await;
    assert_eq!(read.await.unwrap(), Ok(visible));
    assert_eq!(standby.point(&session(position), SHORT).await, Ok(visible), "at once now");
}

#[tokio::test]
async fn a_read_at_a_position_sees_exactly_that_position() {
    let (primary, standby) = (Node::primary(), Node::standby());
    let first = primary.put("k", "1").await;
    let second = primary.put("k", "2").await;
    primary.send_wal(&standby).await;
    for (position, value) in [(first, "1"), (second, "2")] {
        let point = standby.reads.point("the read", &at(position), Instant::now() + SHORT).await.unwrap();
        assert_eq!(point.position, position);
        assert_eq!(point.token, SessionToken::new(SYSTEM, position));
        assert_eq!(point.engine.get(b"k", position.lsn).unwrap().unwrap().value, value);
    }
    let future = Position::new(TimelineId::FIRST, Lsn::new(u64::MAX));
    let error = standby.point(&at(future), SHORT).await.expect_err("in the future");
    assert_eq!(error.reason, Reason::PositionNotReached);
    assert!(error.message.contains("FFFFFFFF/FFFFFFFF@1"), "{}", error.message);
}

#[tokio::test]
async fn a_read_waits_for_an_unknown_timeline() {
    let node = Node::primary();
    node.put("k", "v").await;
    let visible = node.make_safe().await;
    let later = Position::new(TimelineId::new(2), visible.lsn);
    let error = node.point(&session(later), SHORT).await.expect_err("timeline 2 is unknown");
    assert_eq!(error.reason, Reason::PositionNotReached);
    assert!(error.message.contains("does not know that timeline yet, only timelines up to 1"), "{error}");
    let read = node.start_read(session(later)).await;
    node.set_history(&[(1, SIZE.log_start()), (2, visible.lsn)]);
    assert_eq!(read.await.unwrap(), Ok(visible), "the fork itself lies on both");
}

#[tokio::test]
async fn a_waiting_read_fails_when_its_position_is_abandoned() {
    let (primary, standby) = (Node::primary(), Node::standby());
    primary.put("k", "1").await;
    let fork = primary.send_wal(&standby).await;
    let lost = primary.put("k", "2").await;
    let read = standby.start_read(session(lost)).await;
    assert!(!read.is_finished());
    standby.set_history(&[(1, SIZE.log_start()), (2, fork.lsn)]);
    let error = read.await.unwrap().expect_err("the position was abandoned");
    assert_eq!(error.reason, Reason::PositionAbandoned);
    for word in [lost.to_string(), fork.lsn.to_string(), "timeline is 2".to_owned(), "new session".to_owned()] {
        assert!(error.message.contains(&word), "{word}: {}", error.message);
    }
    assert_eq!(reason(standby.point(&at(lost), SHORT).await), Reason::PositionAbandoned);
    assert_eq!(standby.point(&at(fork), SHORT).await, Ok(fork), "what came before the fork is still there");
}

#[tokio::test]
async fn a_token_of_an_ancestor_counts_as_far_as_its_data_was_taken_over() {
    let node = Node::standby();
    let end = Lsn::new(1 << 30);
    let promotion = HistoryEntry {
        switch: TimelineSwitch { timeline: TimelineId::new(2), parent: TimelineId::FIRST, switch_lsn: end },
        safe_lsn: end,
        node: ME,
        incarnation: Incarnation::new(1),
        reason: "restored from file:///backups, cluster 0000000000000008".to_owned(),
        time_ms: 0,
        rewind: None,
    };
    node.view.send_modify(|view| Arc::make_mut(&mut Arc::make_mut(view).cluster).history.push(promotion));

    for (timeline, lsn, is_foreign) in [(1, end, false), (1, Lsn::MAX, true), (2, end, true)] {
        let token = SessionToken::new(SystemId::new(8), Position::new(TimelineId::new(timeline), lsn));
        let wanted = Consistency::Session { token: Some(token), max_staleness_ms: None };
        assert_eq!(reason(node.point(&wanted, SHORT).await) == Reason::WrongCluster, is_foreign, "{token:?}");
    }
}

#[tokio::test]
async fn a_token_of_another_cluster_is_refused() {
    let node = Node::standby();
    let token = SessionToken::new(SystemId::new(8), Position::new(TimelineId::FIRST, Lsn::new(9)));
    let wanted = Consistency::Session { token: Some(token), max_staleness_ms: None };
    let error = node.point(&wanted, SHORT).await.expect_err("refused");
    assert_eq!(error.reason, Reason::WrongCluster);
    assert!(error.message.contains("0000000000000008"), "{}", error.message);
}

#[tokio::test]
async fn a_node_with_abandoned_data_refuses_every_read() {
    let node = Node::primary();
    let kept = node.put("k", "1").await;
    node.put("k", "2").await;
    node.make_safe().await;
    node.set_history(&[(1, SIZE.log_start()), (2, kept.lsn)]);
    let eventual = Consistency::Eventual { max_staleness_ms: None };
    for wanted in [eventual, session(kept), at(kept), at_most(1000)] {
        let error = node.point(&wanted, SHORT).await.expect_err("not consistent");
        assert_eq!(error.reason, Reason::NotReady);
        assert!(error.message.contains("not on the history of the cluster"), "{}", error.message);
    }
}

#[tokio::test]
async fn reads_fail_on_a_node_without_data_and_on_a_stopping_node() {
    let node = Node::standby();
    let never = Position::new(TimelineId::FIRST, Lsn::MAX);
    let read = node.start_read(session(never)).await;
    node.stop.cancel();
    assert_eq!(reason(read.await.unwrap()), Reason::NotReady);
    node.view.send_modify(|view| Arc::make_mut(view).engine = None);
    assert_eq!(reason(node.point(&session(never), NEVER).await), Reason::NotReady);
}

#[tokio::test]
async fn a_standby_answers_only_if_its_data_is_fresh_enough() {
    let (primary, standby) = (Node::primary(), Node::standby());
    primary.put("k", "1").await;
    let visible = primary.send_wal(&standby).await;
    let error = standby.point(&at_most(10_000), SHORT).await.expect_err("no primary was confirmed");
    assert_eq!(error.reason, Reason::TooStale);
    assert!(error.message.contains("data is unknown"), "{}", error.message);

    let claim =
        |lsn: Lsn, confirmed_ms_ago| internal::FreshnessClaim { timeline: 1, safe_lsn: lsn.get(), confirmed_ms_ago };
    standby.heard.hear(&claim(visible.lsn, 5_000), boot_ms(&SystemClock));
    assert_eq!(standby.point(&at_most(60_000), SHORT).await, Ok(visible));
    let error = standby.point(&at_most(1_000), SHORT).await.expect_err("5 s old");
    assert_eq!(error.reason, Reason::TooStale);
    assert!(error.get("staleness_ms").and_then(|ms| ms.parse().ok()).is_some_and(|ms: u64| ms >= 5_000), "{error:?}");

    // The WAL that the primary now reports as safe has not arrived, so the read waits for it.
    let more = primary.put("k", "2").await;
    standby.heard.hear(&claim(more.lsn, 0), boot_ms(&SystemClock));
    let read = standby.start_read(at_most(30_000)).await;
    assert_eq!(read.await.unwrap(), Ok(visible), "the older claim is fresh enough for that");
    let read = standby.start_read(at_most(4_000)).await;
    assert!(!read.is_finished());
    let visible = primary.send_wal(&standby).await;
    assert_eq!(read.await.unwrap(), Ok(visible));
}

#[tokio::test]
async fn a_primary_is_fresh_while_a_majority_confirms_it() {
    let node = Node::primary();
    node.put("k", "1").await;
    let visible = node.make_safe().await;
    assert_eq!(reason(node.point(&at_most(1_000), SHORT).await), Reason::NoPrimary, "it claims nothing yet");
    node.claim(TimelineId::FIRST).await;
    assert_eq!(node.point(&at_most(1), NEVER).await, Ok(visible));
    let mut fresh = node.fresh.subscribe();
    fresh.wait_for(Option::is_some).await.unwrap();
    let claim = fresh.get().map(|confirmed| confirmed.claim(boot_ms(&SystemClock))).unwrap();
    assert_eq!((claim.timeline, claim.safe_lsn), (1, visible.lsn.get()));
}

#[tokio::test]
async fn a_linearizable_read_waits_for_its_token_on_the_primary() {
    let node = Node::primary();
    node.claim(TimelineId::FIRST).await;
    let position = node.put("k", "1").await;
    let wanted = Consistency::Linearizable { token: Some(SessionToken::new(SYSTEM, position)) };
    let read = node.start_read(wanted).await;
    assert!(!read.is_finished());
    let visible = node.make_safe().await;
    assert_eq!(read.await.unwrap(), Ok(visible));
    assert_eq!(reason(Node::standby().point(&wanted, NEVER).await), Reason::NoPrimary, "a standby refuses at once");
}

#[tokio::test]
async fn the_number_of_waiting_reads_is_limited() {
    let node = Node::standby();
    let taken =
        node.reads.waiting.acquire_many(u32::try_from(node.reads.parts.memory.waiting_reads).unwrap()).await.unwrap();
    let never = session(Position::new(TimelineId::FIRST, Lsn::MAX));
    let error = node.point(&never, NEVER).await.expect_err("no place");
    assert_eq!((error.reason, error.get("limit")), (Reason::TooManyReads, Some("4096")));
    drop(taken);
    assert_eq!(reason(node.point(&never, SHORT).await), Reason::PositionNotReached);
}

#[tokio::test]
async fn a_scan_on_a_standby_continues_after_its_promotion() {
    let (primary, standby) = (Node::primary(), Node::standby());
    for index in 0..10 {
        primary.put(&format!("k{index}"), "before").await;
    }
    let visible = primary.send_wal(&standby).await;
    let eventual = Consistency::Eventual { max_staleness_ms: None };
    let point = standby.reads.point("the scan", &eventual, Instant::now() + NEVER).await.unwrap();
    let page = |start: bytes::Bytes| {
        let range = KeyRange { start, end: None };
        point
            .engine
            .scan(
                &understudy_store::Scan::new(range.clone(), PageLimit { entries_max: 4, bytes_max: 1 << 20 }),
                point.position.lsn,
            )
            .unwrap()
    };
    let mut found = page(bytes::Bytes::new());

    let engine = standby.engine.clone();
    let fork = engine.seal().unwrap().lsn;
    assert_eq!(fork, visible.lsn);
    engine.open_primary(&timelines(&[(1, SIZE.log_start()), (2, fork)]), fork).unwrap();
    engine.set_confirmed_until(Some(SystemClock.boot_time() + NEVER));
    standby.set_history(&[(1, SIZE.log_start()), (2, fork)]);
    standby.put("k5", "after").await;
    standby.make_safe().await;

    let mut pages = vec![std::mem::take(&mut found.entries)];
    while let Some(next) = found.next {
        found = page(next);
        pages.push(std::mem::take(&mut found.entries));
    }
    let entries: Vec<_> = pages.iter().flat_map(|page| page.iter().map(|(entry, _)| entry)).collect();
    assert_eq!(entries.len(), 10);
    assert!(entries.iter().all(|entry| entry.value == b"before" && entry.version.timeline == TimelineId::FIRST));
    assert!(standby.point(&session(visible), SHORT).await.is_ok(), "and so does the session");
}
