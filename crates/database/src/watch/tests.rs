use std::net::Ipv4Addr;
use std::time::Duration;

use bytes::Bytes;
use understudy_api::error::Reason;
use understudy_engine::{Action, Clock, SystemClock, Write};
use understudy_member::mesh::freshness::boot_ms;
use understudy_rules::access::{self, Access, Credentials, Grant, Range, RateLimits};
use understudy_store::MemoryStore;
use understudy_testkit::clock::TestClock;
use understudy_testkit::wait;
use understudy_types::{DurabilityLevel, Lsn, SegmentSize, TimelineId, WatchExt};

use understudy_rules::writes::Flow;

use super::*;
use crate::reads::fixture::Node;

mod group;
mod quiet;

const START: Lsn = Lsn::new(SegmentSize::MIN.get());

/// The boot time stands still until a test moves it, so that no node counts as cut off by chance.
fn still_clock() -> Arc<TestClock> {
    let clock = TestClock::new(SystemClock);
    clock.set_boot_time(Duration::from_secs(1_000));
    clock
}

fn database_at(node: &Node, clock: Arc<TestClock>) -> Database {
    crate::forward::tests::lone_database(ReadParts { clock, ..node.parts() })
}

fn database(node: &Node) -> Database {
    database_at(node, still_clock())
}

async fn primary() -> Node {
    let node = Node::primary();
    node.make_safe().await;
    node
}

fn range(start: &'static str, end: &'static str) -> KeyRange {
    KeyRange { start: start.into(), end: Some(end.into()) }
}

fn everything(after: Option<Position>) -> WatchRequest {
    WatchRequest { ranges: vec![KeyRange::default()], after, with_previous: false }
}

fn soon() -> Instant {
    Instant::now() + Duration::from_millis(50)
}

async fn open(database: &Database, request: WatchRequest) -> Watch {
    database.watch(&Caller::Server, request, soon()).await.unwrap()
}

async fn refusal(database: &Database, request: WatchRequest) -> Reason {
    database.watch(&Caller::Server, request, soon()).await.err().expect("a refusal").reason
}

async fn write(node: &Node, ops: Vec<Op>) -> Position {
    let write = Write::new(Action::commit(ops), DurabilityLevel::Local);
    node.engine
        .submit([write])
        .remove(0)
        .outcome(Instant::now() + Duration::from_secs(60))
        .await
        .unwrap()
        .committed
        .position
}

fn put(key: &'static str, value: impl Into<Bytes>) -> Op {
    Op::put(Bytes::from(key), value.into())
}

/// The commits until the watch has reached `end`. Checks that its positions never go back.
async fn until(watch: &mut Watch, end: Position) -> Vec<(Position, Vec<Change>)> {
    let (mut commits, mut last) = (Vec::new(), Lsn::INVALID);
    while last < end.lsn {
        for event in watch.next().await.unwrap() {
            match event {
                Event::Progress(position) => {
                    assert!(position.lsn >= last);
                    last = position.lsn;
                }
                Event::Commit { position, changes, .. } => {
                    assert!(position.lsn > last && !changes.is_empty());
                    last = position.lsn;
                    commits.push((position, changes));
                }
            }
        }
    }
    commits
}

async fn positions_until(watch: &mut Watch, end: Position) -> Vec<Position> {
    until(watch, end).await.into_iter().map(|(position, _)| position).collect()
}

async fn end_of(watch: &mut Watch) -> RpcError {
    loop {
        match watch.next().await {
            Ok(events) => assert!(matches!(events[..], [Event::Progress(_)]), "{events:?}"),
            Err(error) => return error,
        }
    }
}

/// For example `a=2 (was 1)`.
fn shown(changes: &[Change]) -> Vec<String> {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let show = |change: &Change| {
        let now = if matches!(change.op, Op::Put { .. }) { text(change.op.value()) } else { "none".to_owned() };
        match &change.previous {
            Previous::None => format!("{}={now}", text(change.op.key())),
            Previous::Entry(item) => format!("{}={now} (was {})", text(change.op.key()), text(&item.value)),
            Previous::Omitted => format!("{}={now} (omitted)", text(change.op.key())),
        }
    };
    let mut shown: Vec<String> = changes.iter().map(show).collect();
    shown.sort();
    shown
}

#[tokio::test]
async fn a_watch_gets_each_change_of_its_keys_once_and_progress_for_the_others() {
    let node = primary().await;
    node.put("a", "0").await;
    let begin = node.make_safe().await;
    let ranges = vec![range("a", "c"), range("b", "d"), range("z", "a")];
    let mut watch = open(&database(&node), WatchRequest { ranges, after: None, with_previous: true }).await;
    assert!(matches!(watch.next().await.unwrap()[..], [Event::Progress(position)] if position == begin));

    let first = write(&node, vec![put("a", "1"), put("b", "1"), put("d", "1"), put("b", "2")]).await;
    let second = write(&node, vec![Op::Delete { key: "b".into() }]).await;
    node.put("z", "1").await;
    let commits = until(&mut watch, node.make_safe().await).await;
    let commits: Vec<_> = commits.iter().map(|(position, changes)| (*position, shown(changes).join(", "))).collect();
    assert_eq!(commits, [(first, "a=1 (was 0), b=2".to_owned()), (second, "b=none (was 2)".to_owned())]);
}

#[tokio::test]
async fn a_quiet_watch_sends_changes_at_once_and_progress_only_after_its_time() {
    const QUIET: Duration = Duration::from_secs(60);
    let node = primary().await;
    let mut watch = open(&database(&node), everything(None)).await.with_progress_after(QUIET);
    assert!(matches!(watch.next().await.unwrap()[..], [Event::Progress(_)]));
    let written = node.put("a", "1").await;
    node.make_safe().await;
    assert_eq!(positions_until(&mut watch, written).await, [written]);

    tokio::time::pause();
    let began = Instant::now();
    assert!(matches!(watch.next().await.unwrap()[..], [Event::Progress(position)] if position >= written));
    assert!(began.elapsed() >= QUIET);
}

#[tokio::test]
async fn a_watcher_that_falls_behind_the_kept_pages_reads_the_wal_and_rejoins() {
    let node = primary().await;
    let mut database = database(&node);
    database.watches.pages_bytes_max = 1;
    let (mut slow, mut fast) = (open(&database, everything(None)).await, open(&database, everything(None)).await);
    for _ in 0..2 {
        let mut written = Vec::new();
        for _ in 0..40 {
            let position = node.put("k", vec![0; 20 << 10]).await;
            assert_eq!(positions_until(&mut fast, node.make_safe().await).await, [position]);
            written.push(position);
        }
        let has_pages = async |watch: &Watch| loop {
            if let Work::Read { pages, .. } = watch.subscription.work(watch.position, true).await.unwrap() {
                return !pages.is_empty();
            }
        };
        assert!(!has_pages(&slow).await);
        assert_eq!(positions_until(&mut slow, written[39]).await, written);

        let position = node.put("k", "v").await;
        node.make_safe().await;
        assert!(has_pages(&slow).await);
        for watch in [&mut slow, &mut fast] {
            assert_eq!(positions_until(watch, position).await, [position]);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watches_that_are_resumed_during_writes_have_no_hole_and_no_repeat() {
    let node = primary().await;
    let (mut database, begin) = (database(&node), node.engine.visible().get());
    database.watches.pages_bytes_max = 8 << 10;
    let _keeps_the_dispatcher = open(&database, everything(None)).await;
    let write = async {
        let mut written = Vec::new();
        for index in 0..300 {
            let position = node.put(["a", "b", "c"][index % 3], vec![0; index * 10]).await;
            written.extend((index % 3 != 1).then_some(position));
            if index % 5 == 4 {
                node.make_safe().await;
            }
        }
        written
    };
    let follow = async |batches: usize| {
        let (mut seen, mut after) = (Vec::new(), begin);
        while seen.len() < 200 {
            let ranges = vec![range("a", "b"), range("c", "d")];
            let mut watch = open(&database, WatchRequest { ranges, ..everything(Some(after)) }).await;
            for _ in 0..batches {
                if seen.len() >= 200 {
                    break;
                }
                for event in watch.next().await.unwrap() {
                    let position = event.position();
                    seen.extend(matches!(event, Event::Commit { .. }).then_some(position));
                    after = position;
                }
            }
        }
        seen
    };
    let (written, often, seldom, never) = tokio::join!(write, follow(2), follow(9), follow(usize::MAX));
    assert_eq!([&often, &seldom, &never], [&written; 3]);
}

#[tokio::test]
async fn a_watch_continues_over_a_promotion_and_a_lost_position_is_refused() {
    let (primary, standby) = (primary().await, Node::standby());
    let begin = primary.send_wal(&standby).await;
    let database = database(&standby);
    let mut watch = open(&database, everything(None)).await;
    let kept = primary.put("k", "kept").await;
    primary.send_wal(&standby).await;
    let lost = primary.put("k", "lost").await;
    assert_eq!(refusal(&database, everything(Some(lost))).await, Reason::PositionNotReached);

    standby.set_history(&[(1, START), (2, kept.lsn)]);
    standby.engine.seal().unwrap();
    standby.engine.open_primary(&standby.parts().history.get(), kept.lsn).unwrap();
    standby.engine.set_confirmed_until(Some(SystemClock.boot_time() + Duration::from_secs(600)));
    let new = standby.put("k", "new").await;
    standby.make_safe().await;
    assert_eq!(positions_until(&mut watch, new).await, [kept, new]);
    assert_eq!(positions_until(&mut open(&database, everything(Some(begin))).await, new).await, [kept, new]);
    assert_eq!(refusal(&database, everything(Some(lost))).await, Reason::PositionAbandoned);
}

#[tokio::test]
async fn a_node_whose_data_leaves_the_history_ends_its_watches() {
    let node = primary().await;
    let fork = node.engine.visible().get();
    node.put("k", "lost").await;
    node.make_safe().await;
    let mut watch = open(&database(&node), everything(None)).await;
    node.set_history(&[(1, START), (2, fork.lsn)]);
    assert!(end_of(&mut watch).await.message.contains("not on the history"));
}

#[tokio::test]
async fn a_node_that_is_cut_off_ends_and_refuses_watches_until_it_hears_of_a_primary() {
    let (primary, standby, clock) = (primary().await, Node::standby(), still_clock());
    let visible = primary.send_wal(&standby).await;
    let database = database_at(&standby, Arc::clone(&clock));
    let mut watch = open(&database, everything(None)).await;
    clock.set_boot_time(Duration::from_secs(1_011));
    let error = end_of(&mut watch).await;
    assert!(error.reason == Reason::NotReady && error.message.contains("cut off"), "{error}");
    assert_eq!(refusal(&database, everything(None)).await, Reason::NotReady);

    let claim =
        understudy_api::internal::FreshnessClaim { timeline: 1, safe_lsn: visible.lsn.get(), confirmed_ms_ago: 0 };
    standby.parts().heard.hear(&claim, boot_ms(&*clock));
    let mut watch = open(&database, everything(None)).await;
    let position = primary.put("k", "v").await;
    assert_eq!(positions_until(&mut watch, primary.send_wal(&standby).await).await, [position]);
}

#[tokio::test]
async fn a_position_whose_wal_is_removed_is_too_old() {
    let node = primary().await;
    let (database, begin) = (database(&node), node.engine.visible().get());
    for _ in 0..4 {
        node.put("k", vec![0; usize::try_from(SegmentSize::MIN.get() / 2).unwrap()]).await;
    }
    let end = node.make_safe().await;
    let mut behind = open(&database, everything(Some(begin))).await;
    node.engine.wal().remove_before(end.lsn, 0).unwrap();
    assert_eq!(end_of(&mut behind).await.reason, Reason::PositionTooOld);
    assert_eq!(refusal(&database, everything(Some(begin))).await, Reason::PositionTooOld);
}

#[tokio::test]
async fn only_a_watch_that_needs_previous_values_fails_below_the_horizon() {
    let node = primary().await;
    let (database, begin) = (database(&node), node.engine.visible().get());
    let position = node.put("k", "1").await;
    node.engine.set_history_retention(Duration::from_millis(1));
    while node.engine.horizon().get() < position.lsn {
        node.put("other", "v").await;
        node.make_safe().await;
    }
    let request = WatchRequest { ranges: vec![range("k", "l")], ..everything(Some(begin)) };
    assert_eq!(positions_until(&mut open(&database, request.clone()).await, position).await, [position]);
    let mut watch = open(&database, WatchRequest { with_previous: true, ..request }).await;
    assert_eq!(end_of(&mut watch).await.reason, Reason::PositionTooOld);
}

#[tokio::test]
async fn the_previous_values_of_one_commit_are_limited() {
    let node = primary().await;
    let value = Bytes::from(vec![0; 512 << 10]);
    let keys: Vec<String> = (0..20).map(|index| format!("k{index:02}")).collect();
    for key in &keys {
        node.put(key, value.clone()).await;
    }
    node.make_safe().await;
    let mut watch = open(&database(&node), WatchRequest { with_previous: true, ..everything(None) }).await;
    write(&node, keys.into_iter().map(|key| Op::Delete { key: key.into() }).collect()).await;
    let commits = until(&mut watch, node.make_safe().await).await;
    let count = |is: fn(&Previous) -> bool| commits[0].1.iter().filter(|change| is(&change.previous)).count();
    assert_eq!(count(|previous| matches!(previous, Previous::Entry(_))), 15);
    assert_eq!(count(|previous| matches!(previous, Previous::Omitted)), 5);
}

#[tokio::test]
async fn bad_requests_and_too_many_watches_are_refused() {
    let node = primary().await;
    let database = database(&node);
    assert_eq!(refusal(&database, WatchRequest::default()).await, Reason::InvalidArgument);
    assert_eq!(refusal(&database, everything(Some(Position::default()))).await, Reason::InvalidArgument);
    let ranges = vec![range("a", "b"); WATCH_KEYS_MAX + 1];
    assert_eq!(refusal(&database, WatchRequest { ranges, ..everything(None) }).await, Reason::LimitExceeded);

    database.watches.slots.forget_permits(WATCHES_MAX - 1);
    let long = KeyRange { start: vec![0; WATCH_KEY_BYTES_PER_SLOT].into(), end: None };
    assert_eq!(
        refusal(&database, WatchRequest { ranges: vec![long], ..everything(None) }).await,
        Reason::TooManyWatchers
    );
    let last = open(&database, everything(None)).await;
    assert_eq!(refusal(&database, everything(None)).await, Reason::TooManyWatchers);
    drop(last);
    assert_eq!(database.watches.dispatcher.lock().strong_count(), 0, "nothing runs without watches");
    open(&database, everything(None)).await;
}

#[tokio::test]
async fn a_watch_that_nobody_reads_does_not_keep_a_closed_engine() {
    let store = Arc::new(MemoryStore::new());
    let held = Arc::downgrade(&store);
    let node = Node::primary_with(store);
    node.make_safe().await;
    let mut watch = open(&database(&node), everything(None)).await;
    node.put("k", "v").await;
    node.make_safe().await;
    node.close_engine().await;
    wait::until("the release of the store", async || held.strong_count() == 0).await;
    assert_eq!(end_of(&mut watch).await.reason, Reason::NotReady);
}

/// The user `app` may read the keys that begin with `a`.
fn with_user(node: &Node, limits: RateLimits) -> (Access, Caller) {
    let (role, user): (access::Name, access::Name) = ("r".parse().unwrap(), "app".parse().unwrap());
    let grant = Grant { range: Range { start: "a".into(), end: Some("b".into()) }, read: true, write: false };
    let add_role = access::Change::AddRole { name: role.clone(), grants: vec![grant] };
    let add_user = access::Change::AddUser { name: user.clone(), password: None, roles: [role].into(), limits };
    let access = Access { enabled: true, ..Access::default().changed(&add_role).unwrap().changed(&add_user).unwrap() };
    node.set_access(access.clone());
    let anonymous = Credentials::anonymous(Ipv4Addr::LOCALHOST.into(), true);
    (access, Caller::Client(Credentials { certified: Some(user), ..anonymous }))
}

#[tokio::test]
async fn a_watch_needs_all_its_keys_and_gets_nothing_after_the_grant_is_gone() {
    let node = primary().await;
    let (access, app) = with_user(&node, RateLimits::default());
    let database = database(&node);
    let request = |ranges| WatchRequest { ranges, ..everything(None) };
    let refused = database.watch(&app, request(vec![range("a", "b"), range("c", "d")]), soon()).await;
    assert_eq!(refused.err().map(|error| error.reason), Some(Reason::PermissionDenied));

    let mut watch = database.watch(&app, request(vec![range("a", "b")]), soon()).await.unwrap();
    node.set_access(Access { revision: access.revision + 1, roles: Default::default(), ..access });
    node.put("a", "secret").await;
    node.make_safe().await;
    assert_eq!(end_of(&mut watch).await.reason, Reason::PermissionDenied);
}

#[tokio::test]
async fn a_user_at_the_limit_of_bytes_gets_only_progress() {
    let node = primary().await;
    let (_, app) = with_user(&node, RateLimits { requests_per_second: 0, bytes_per_second: 10 });
    let request = WatchRequest { ranges: vec![range("a", "b")], ..everything(None) };
    let mut watch = database(&node).watch(&app, request, soon()).await.unwrap();
    let first = node.put("a", vec![0; 10_000]).await;
    node.put("a", "waits").await;
    node.make_safe().await;
    assert_eq!(positions_until(&mut watch, first).await, [first]);
    assert!(matches!(watch.next().await.unwrap()[..], [Event::Progress(position)] if position == first));
}

#[tokio::test]
async fn a_watch_and_a_read_accept_the_position_of_a_new_cluster_but_no_other_on_timeline_zero() {
    let node = Node::primary();
    let database = node.database();
    let start = node.engine.visible().get();
    assert_eq!(start.timeline, TimelineId::NONE);
    let written = node.put("k", "v").await;
    node.make_safe().await;

    let deadline = Instant::now() + Duration::from_secs(60);
    let mut watch = database.watch(&Caller::Server, everything(Some(start)), deadline).await.unwrap();
    assert_eq!(watch.next().await.unwrap()[0].position(), start);
    let mut events = Vec::new();
    while events.last().is_none_or(|last: &Event| last.position().lsn < written.lsn) {
        events.extend(watch.next().await.unwrap());
    }
    assert!(events.iter().any(|event| matches!(event, Event::Commit { position, .. } if *position == written)));

    let found =
        database.get(&Caller::Server, Flow::Server, "k".into(), &Consistency::At(start), deadline).await.unwrap();
    assert_eq!(found.value, None);

    let other = Position::new(TimelineId::NONE, written.lsn);
    assert_eq!(refusal(&database, everything(Some(other))).await, Reason::InvalidArgument);
    let read = database.get(&Caller::Server, Flow::Server, "k".into(), &Consistency::At(other), deadline).await;
    assert_eq!(read.unwrap_err().reason, Reason::InvalidArgument);
}
