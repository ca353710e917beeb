use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, poll};
use understudy_api::error::Reason;
use understudy_engine::{ItemPage, Items};
use understudy_rules::resources::disk::DiskSpace;
use understudy_rules::state::MemberKind;
use understudy_store::{RocksConfig, RocksStore};
use understudy_testkit::wait::until;
use understudy_types::SystemId;

use super::idle::{IDLE_MAX, IDLE_MIN};
use super::*;
use crate::access::Guard;
use crate::memory::{AnswerPool, Grant, SMALL_BYTES_MAX};
use crate::reads::fixture::Node;

const KEYS: usize = 20;
const VALUE_BYTES: usize = 100 << 10;

/// A node with more data than a client that does not read is sent.
async fn node_with_data() -> Node {
    with_data(Node::primary()).await
}

async fn with_data(node: Node) -> Node {
    for index in 0..KEYS {
        node.put(&format!("k{index:02}"), vec![b'v'; VALUE_BYTES]).await;
    }
    node.make_safe().await;
    node
}

fn scans() -> Scans {
    Scans::new(StoreThreads::new(2), 2)
}

async fn begin(node: &Node, scans: &Scans) -> Pages {
    begin_with(node, scans, ScanRequest::default()).await
}

async fn begin_with(node: &Node, scans: &Scans, request: impl Into<Rest>) -> Pages {
    let eventual = Consistency::Eventual { max_staleness_ms: None };
    let deadline = Instant::now() + Duration::from_secs(60);
    let point = node.reads.point("the scan", &eventual, deadline).await.unwrap();
    let reader = Reader { guard: Guard::new(node.reads.view().clone()), caller: Caller::Server };
    scans.start(reader, point, request.into(), scans.slot(&node.reads, deadline).await.unwrap()).await
}

/// Returns when `count` scans are idle, and no other has a slot.
async fn until_idle(scans: &Scans, count: usize) {
    let are_idle = async || scans.slots.available_permits() == SCANS_MAX && scans.idle.count() == count;
    until("the scans are idle", are_idle).await;
}

fn reservation(pool: &Arc<AnswerPool>, port: u16) -> MemoryReservation {
    MemoryReservation::new(pool.account(Some(([127, 0, 0, 1], port).into()), None), None)
}

/// A scan whose pages need memory, as through a front.
struct Counted {
    pages: Pages,
    reservation: MemoryReservation,
}

impl Counted {
    async fn begin(node: &Node, scans: &Scans, reservation: MemoryReservation) -> Self {
        let request = ScanRequest { reservation: reservation.clone(), ..ScanRequest::default() };
        Self { pages: begin_with(node, scans, request).await, reservation }
    }

    /// The keys of the next page, and its memory, which stands for the buffer of HTTP/2.
    async fn next(&mut self) -> Option<(Vec<Bytes>, Grant)> {
        let page = self.pages.next().await?.unwrap();
        Some((page.entries.into_iter().map(|entry| entry.key).collect(), self.reservation.take().unwrap()))
    }

    /// Checks that the scan has exactly the keys after the first `taken`.
    async fn expect_rest(mut self, taken: usize) {
        let mut keys = Vec::new();
        while let Some((page, _)) = self.next().await {
            keys.extend(page);
        }
        assert_eq!(keys, Vec::from_iter((taken..KEYS).map(|index| format!("k{index:02}"))));
    }
}

/// The error after the first page.
async fn expiry_of(pages: Pages) -> RpcError {
    let mut pages: Vec<_> = pages.collect().await;
    assert_eq!(pages.len(), 2);
    let error = pages.pop().unwrap().unwrap_err();
    assert_eq!(error.reason, Reason::ScanExpired);
    error
}

#[tokio::test]
async fn a_scan_is_complete_and_each_page_has_the_token() {
    let (node, scans) = (node_with_data().await, scans());
    let pages: Vec<Page> = begin(&node, &scans).await.map(Result::unwrap).collect().await;
    assert!(pages.len() > 3, "{}", pages.len());
    assert_eq!(pages.iter().map(|page| page.entries.len()).sum::<usize>(), KEYS);
    let token = node.reads.token(node.engine.visible().get());
    assert!(pages.iter().all(|page| page.token == token));
    assert_eq!(scans.slots.available_permits(), SCANS_MAX);
}

#[tokio::test]
async fn an_idle_scan_gives_up_its_page_and_its_slot_but_keeps_its_history() {
    let (node, scans) = (node_with_data().await, scans());
    let pool = AnswerPool::new(64 << 20);
    tokio::time::pause();
    let mut scan = Counted::begin(&node, &scans, reservation(&pool, 1)).await;

    // Each pause has its own time.
    let mut taken = 0;
    for _ in 0..2 {
        taken += scan.next().await.unwrap().0.len();
        until_idle(&scans, 1).await;
        tokio::time::advance(IDLE_MAX * 2 / 3).await;
        assert_eq!(pool.held_bytes(), 0);
        assert!(node.engine.held_history().is_some());
    }
    scan.expect_rest(taken).await;
    assert_eq!(scans.idle.count(), 0);
}

#[tokio::test]
async fn a_scan_expires_after_an_idle_hour() {
    let (node, scans) = (node_with_data().await, scans());
    tokio::time::pause();
    let pages = begin(&node, &scans).await;
    until_idle(&scans, 1).await;

    tokio::time::advance(IDLE_MAX).await;
    until_idle(&scans, 0).await;
    assert_eq!(node.engine.held_history(), None);
    assert!(expiry_of(pages).await.message.contains("3600000 ms"));
}

#[tokio::test]
async fn the_longest_idle_of_too_many_scans_expires() {
    let (node, scans) = (node_with_data().await, scans());
    tokio::time::pause();
    let mut all = Vec::new();
    for idle in [1, 2] {
        all.push(begin(&node, &scans).await);
        until_idle(&scans, idle).await;
    }

    // The others may still be receiving their pages, so the third scan keeps its slot at first.
    all.push(begin(&node, &scans).await);
    tokio::time::sleep(IDLE_MIN / 2).await;
    assert_eq!(scans.slots.available_permits(), SCANS_MAX - 1);
    tokio::time::advance(IDLE_MIN).await;
    until_idle(&scans, 2).await;

    assert!(expiry_of(all.remove(0)).await.message.contains("only 2 idle scans"));
    for pages in all {
        assert_eq!(pages.map(|page| page.unwrap().entries.len()).collect::<Vec<_>>().await.iter().sum::<usize>(), KEYS);
    }
}

#[tokio::test]
async fn a_nearly_full_disk_of_a_member_with_data_ends_a_scan_after_an_idle_minute() {
    for (kind, free_bytes, expires) in
        [(MemberKind::NonVoter, 1_999, true), (MemberKind::Regular, 2_000, false), (MemberKind::Witness, 0, false)]
    {
        let (node, scans) = (node_with_data().await, scans());
        node.hear_of_member(kind, DiskSpace::with_reserve(1_000).measured(free_bytes));
        tokio::time::pause();
        let pages = begin(&node, &scans).await;
        until_idle(&scans, 1).await;

        tokio::time::advance(IDLE_MIN / 2).await;
        tokio::task::yield_now().await;
        assert_eq!(scans.idle.count(), 1);
        tokio::time::advance(IDLE_MIN).await;
        tokio::task::yield_now().await;
        assert_eq!(scans.idle.count() == 0, expires, "{kind:?}");
        if expires {
            assert!(expiry_of(pages).await.message.contains("twice disk_reserve"));
        }
        tokio::time::resume();
    }
}

#[tokio::test]
async fn a_scan_gets_its_next_page_only_when_the_last_one_is_sent() {
    let (node, scans) = (node_with_data().await, scans());
    let pool = AnswerPool::new(64 << 20);
    tokio::time::pause();

    let mut scan = Counted::begin(&node, &scans, reservation(&pool, 1)).await;
    let mut taken = 0;
    for _ in 0..2 {
        let (keys, unsent) = scan.next().await.unwrap();
        taken += keys.len();
        assert!(poll!(scan.pages.next()).is_pending());
        until_idle(&scans, 1).await;
        assert!(poll!(scan.pages.next()).is_pending());
        drop(unsent);
    }
    scan.expect_rest(taken).await;
}

#[tokio::test]
async fn forty_paused_scans_make_no_other_answer_wait_or_shrink() {
    let node = node_with_data().await;
    let scans = Scans::new(StoreThreads::new(2), SCANS_MAX);
    let pool = AnswerPool::new(64 << 20);
    let mut paused = Vec::new();
    for port in 0..40 {
        let mut scan = Counted::begin(&node, &scans, reservation(&pool, port % 2)).await;
        let unsent = scan.next().await.unwrap();
        assert_eq!(unsent.0.len(), 2);
        assert!(poll!(scan.pages.next()).is_pending());
        paused.push((scan, unsent));
    }

    for bytes in [SMALL_BYTES_MAX, 4 << 20] {
        assert!(reservation(&pool, 1).try_fit(bytes));
    }
    let mut scan = Counted::begin(&node, &scans, reservation(&pool, 1)).await;
    for _ in 0..KEYS / 2 {
        assert_eq!(scan.next().await.unwrap().0.len(), 2);
    }
}

#[tokio::test]
async fn the_page_of_a_pipelined_or_forwarded_scan_is_full_with_any_memory() {
    let (node, scans) = (node_with_data().await, scans());
    let pool = AnswerPool::new(8 << 20);
    for (needs_full_pages, is_one_message, entries) in [(false, false, 1), (true, false, 2), (false, true, 2)] {
        let reservation = reservation(&pool, 1);
        let mut rest = Rest::from(ScanRequest { needs_full_pages, reservation, ..ScanRequest::default() });
        rest.is_one_message = is_one_message;
        assert_eq!(begin_with(&node, &scans, rest).await.next().await.unwrap().unwrap().entries.len(), entries);
    }
}

#[tokio::test]
async fn a_dropped_scan_frees_its_slot() {
    let (node, scans) = (node_with_data().await, scans());
    drop(begin(&node, &scans).await);
    until("the end of the scan", async || scans.slots.available_permits() >= SCANS_MAX).await;
}

#[tokio::test]
async fn the_number_of_scans_is_limited() {
    let scans = scans();
    let node = Node::primary();
    let slots = scans.slots.acquire_many(SCANS_MAX.try_into().unwrap()).await.unwrap();
    let error = scans.slot(&node.reads, Instant::now()).await.expect_err("no place");
    assert!(error.message.contains("256 scans are under way"), "{}", error.message);

    let mut waiting = Box::pin(scans.slot(&node.reads, Instant::now() + IDLE_MAX));
    assert!(futures::poll!(&mut waiting).is_pending());
    drop(slots);
    assert!(waiting.await.is_ok());
}

#[tokio::test]
async fn a_scan_releases_a_closed_engine_although_its_client_does_not_read() {
    let store = Arc::new(understudy_store::MemoryStore::new());
    let held = Arc::downgrade(&store);
    let (node, scans) = (with_data(Node::primary_with(store)).await, scans());
    let mut pages = begin(&node, &scans).await;
    pages.next().await.expect("a page").expect("a page");
    node.close_engine().await;
    let released = async {
        while held.strong_count() > 0 {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(Duration::from_secs(10), released).await.expect("the scan has released the store");
    // The scan ends with an error that says how to continue.
    let error = pages.next().await.expect("not a clean end").expect_err("not a page");
    assert_eq!(error.reason, Reason::NotReady);
    assert!(error.message.contains("go on from the last key that came"), "{}", error.message);
}

#[tokio::test]
async fn a_first_page_that_waits_for_a_thread_gives_way_to_a_shutdown() {
    let node = node_with_data().await;
    let without_threads = Scans::new(StoreThreads::new(0), 0);
    let mut beginning = Box::pin(begin(&node, &without_threads));
    assert!(poll!(&mut beginning).is_pending());

    let engine = node.engine.clone();
    tokio::task::spawn_blocking(move || engine.stop()).await.unwrap().unwrap();
    assert_eq!(beginning.await.next().await.unwrap().unwrap_err().reason, Reason::NotReady);
}

#[tokio::test]
async fn history_is_held_for_a_scan_until_it_ends() {
    let (node, scans) = (node_with_data().await, scans());
    let mut pages = begin(&node, &scans).await;
    let page = pages.next().await.expect("a page").expect("a page");
    assert_eq!(node.engine.held_history(), Some(page.position.lsn));
    drop(pages);
    until("the release of the history", async || node.engine.held_history().is_none()).await;
}

#[tokio::test]
async fn a_scan_is_complete_with_memory_for_only_one_page() {
    let node = node_with_data().await;
    let pool = AnswerPool::new(VALUE_BYTES);
    Counted::begin(&node, &scans(), reservation(&pool, 1)).await.expect_rest(0).await;
    assert_eq!(pool.held_bytes(), 0);
}

#[tokio::test]
async fn a_scan_that_replay_has_passed_names_the_conflict_and_the_setting() {
    let (primary, standby, scans) = (node_with_data().await, Node::standby(), scans());
    primary.send_wal(&standby).await;
    let mut pages = begin(&standby, &scans).await;
    let at = pages.next().await.expect("a page").expect("a page").position;
    primary.put("k00", "new").await;
    primary.engine.set_history_retention(Duration::ZERO);
    while primary.engine.horizon().get() <= at.lsn {
        primary.make_safe().await;
        tokio::task::yield_now().await;
    }
    primary.send_wal(&standby).await;
    let error = pages.filter_map(|page| std::future::ready(page.err())).next().await.expect("an error");
    assert_eq!((error.reason, error.get("setting")), (Reason::PositionTooOld, Some("max_standby_streaming_delay")));
    assert!(error.message.contains("conflicts with replay") && error.get("horizon_lsn").is_some(), "{error:?}");

    // A position that is too old from the beginning is no conflict.
    let (database, deadline) = (standby.database(), Instant::now() + Duration::from_secs(60));
    let error = database
        .count(&Caller::Server, Flow::Server, KeyRange::default(), &Consistency::At(at), deadline)
        .await
        .unwrap_err();
    assert_eq!((error.reason, error.get("setting")), (Reason::PositionTooOld, None));
}

#[tokio::test]
async fn a_cached_first_page_needs_no_thread_and_the_rest_follows_it() {
    let dir = tempfile::tempdir().unwrap();
    let store = RocksStore::open(&RocksConfig::new(dir.path(), SystemId::new(7))).unwrap();
    let node = with_data(Node::primary_with(Arc::new(store))).await;

    let without_threads = Scans::new(StoreThreads::new(0), 0);
    let pool = AnswerPool::new(64 << 20);
    let reservation = MemoryReservation::new(pool.account(None, None), None);
    let request = ScanRequest { reservation: reservation.clone(), entries_max: Some(2), ..ScanRequest::default() };
    let pages = begin_with(&node, &without_threads, request).await;
    assert_eq!(without_threads.slots.available_permits(), SCANS_MAX);
    let sizes = pages.map(|page| page.unwrap().entries.len()).collect::<Vec<_>>().now_or_never();
    assert_eq!(sizes, Some(vec![2]));
    assert!(pool.held_bytes() >= 200 << 10);

    let pages: Vec<Page> = begin(&node, &scans()).await.map(Result::unwrap).collect().await;
    let keys: Vec<_> = pages.into_iter().flat_map(|page| page.entries).map(|entry| entry.key).collect();
    assert_eq!(keys, (0..20).map(|index| format!("k{index:02}")).collect::<Vec<_>>());
}

#[tokio::test]
async fn later_pages_of_deleted_keys_are_sent_only_on_request() {
    let node = node_with_data().await;
    let eventual = Consistency::Eventual { max_staleness_ms: None };
    let point = node.reads.point("the scan", &eventual, Instant::now() + IDLE_MAX).await.unwrap();

    for sends_empty_pages in [false, true] {
        let mut rest = Rest::from(ScanRequest { sends_empty_pages, ..ScanRequest::default() });
        let sent = ["a", "b"].map(|next| {
            let page = ItemPage { entries: Items::default(), next: Some(next.into()) };
            rest.pass(page, &point, None).is_some()
        });
        assert_eq!(sent, [true, sends_empty_pages]);
    }
}
