use std::net::Ipv4Addr;
use std::time::Duration;

use bytes::Bytes;
use futures::{FutureExt, StreamExt};
use tokio::time::Instant;
use understudy_engine::{Action, Commit, Condition, Precondition};
use understudy_rules::access::{Access, Change, Credentials, Grant, Name, Range, RateLimits};
use understudy_types::{ClusterVersion, LeaseId};
use understudy_wal::Op;

use understudy_rules::writes::Flow;

use super::*;
use crate::Database;
use crate::forward::{Forwarding, Origin};
use crate::reads::Consistency;
use crate::reads::fixture::Node;
use crate::reads::scan::Pages;
use crate::slots::tests::{Rig, follow_flushes};
use crate::write::tests::{deadline, here, local, put};
use crate::write::{Grouping, WriteRequest};

const EVENTUAL: Consistency = Consistency::Eventual { max_staleness_ms: None };

fn name(text: &str) -> Name {
    text.parse().unwrap()
}

fn grant(start: &str, end: &str, read: bool) -> Grant {
    Grant { range: Range { start: start.into(), end: Some(end.into()) }, read, write: true }
}

fn app() -> Caller {
    Caller::Client(Credentials {
        certified: Some(name("app")),
        ..Credentials::anonymous(Ipv4Addr::LOCALHOST.into(), true)
    })
}

/// The user `app` reads and writes the keys that begin with `a`, and only writes those that begin with `b`.
fn database(node: &Node, limits: RateLimits) -> Database {
    let role = Change::AddRole { name: name("r"), grants: vec![grant("a", "b", true), grant("b", "c", false)] };
    let user = Change::AddUser { name: name("app"), password: None, roles: [name("r")].into(), limits };
    node.set_access(Access { enabled: true, ..Access::default().changed(&role).unwrap().changed(&user).unwrap() });
    node.database()
}

fn range(start: &'static str, end: &'static str) -> KeyRange {
    KeyRange { start: start.into(), end: Some(end.into()) }
}

fn reason<T>(result: Result<T, RpcError>) -> Option<Reason> {
    result.err().map(|error| error.reason)
}

async fn node_with_pages() -> Node {
    let node = Node::primary();
    for index in 0..20 {
        node.put(&format!("a{index:02}"), vec![b'v'; 100 << 10]).await;
    }
    node.make_safe().await;
    node
}

#[tokio::test]
async fn each_commit_of_a_batch_is_refused_alone_and_a_precondition_needs_reading() {
    let node = Node::primary();
    let database = database(&node, RateLimits::default());
    let absent = Precondition { key: "b".into(), condition: Condition::Absent };
    let reading = Commit { ops: vec![Op::put("b".into(), "v".into())], preconditions: vec![absent] };
    let commits = [put("c"), put("a"), local(Action::Commit(reading.into())), put("b")];
    let results = database.write(here(&app()), &commits, Grouping::Batch, deadline()).await.unwrap();
    let denied = Some(Reason::PermissionDenied);
    assert_eq!(results.into_iter().map(reason).collect::<Vec<_>>(), [denied, None, denied, None]);
    node.make_safe().await;
    assert!(
        database.get(&Caller::Server, Flow::Server, "c".into(), &EVENTUAL, deadline()).await.unwrap().value.is_none()
    );
    assert_eq!(reason(database.get(&app(), Flow::Server, "b".into(), &EVENTUAL, deadline()).await), denied);
    assert_eq!(reason(database.scan(&app(), range("a", "b0").into(), &EVENTUAL, deadline()).await), denied);
    assert_eq!(reason(database.switch_segment(&app(), deadline()).await), denied);
}

#[tokio::test]
async fn a_folder_lists_exactly_the_keys_that_the_caller_may_read() {
    let node = Node::primary();
    for key in ["a/1", "a/2", "a/20", "a/3", "a/4", "a/5", "b/1", "c", "d"] {
        node.put(key, Vec::new()).await;
    }
    node.make_safe().await;
    let granted = [("a/2", "a/2\0"), ("a/3", "a/5"), ("c", "c\0")];
    let role = Change::AddRole { name: name("r"), grants: granted.map(|(start, end)| grant(start, end, true)).into() };
    let limits = RateLimits::default();
    let user = Change::AddUser { name: name("app"), password: None, roles: [name("r")].into(), limits };
    node.set_access(Access { enabled: true, ..Access::default().changed(&role).unwrap().changed(&user).unwrap() });
    let database = node.database();

    for (prefix, start, expected, is_partial) in [
        ("", "", vec!["a/", "c"], true),
        ("a/", "", vec!["a/2", "a/3", "a/4"], true),
        ("a/", "a/4", vec!["a/4"], true),
        ("a/2", "", vec!["a/2"], true),
        ("a/3", "", vec!["a/3"], false),
    ] {
        let listing = database.list_folder(&app(), prefix.into(), start.into(), deadline()).await.unwrap();
        let names = listing.folders.into_iter().chain(listing.keys.into_iter().map(|item| item.key));
        assert_eq!(Vec::from_iter(names), expected, "{prefix}");
        assert_eq!(listing.is_partial, is_partial, "{prefix}");
    }
    let refused = database.list_folder(&app(), "b/".into(), Bytes::new(), deadline()).await;
    assert_eq!(reason(refused), Some(Reason::PermissionDenied));
}

#[tokio::test]
async fn a_standby_tells_a_stranger_nothing() {
    let node = Node::standby();
    let database = database(&node, RateLimits::default());
    let stranger = Caller::Client(Credentials::anonymous(Ipv4Addr::LOCALHOST.into(), true));
    let refused = Some(Reason::Unauthenticated);
    assert_eq!(reason(database.write_one(here(&stranger), put("a"), deadline()).await), refused);
    assert_eq!(reason(database.write(here(&stranger), &[put("a")], Grouping::Batch, deadline()).await), refused);
    let forwarded = Origin { caller: &stranger, forwarding: Forwarding::Always };
    assert_eq!(reason(database.write(forwarded, &[], Grouping::Batch, deadline()).await), refused);
    assert_eq!(reason(database.get(&stranger, Flow::Server, Bytes::from("a"), &EVENTUAL, deadline()).await), refused);
}

#[tokio::test]
async fn a_scan_ends_with_an_error_when_its_grant_goes() {
    let node = node_with_pages().await;
    let database = database(&node, RateLimits::default());
    let pages = database.scan(&app(), range("a", "b").into(), &EVENTUAL, deadline()).await.unwrap();
    let access = Access { enabled: false, ..Access::clone(&database.view().cluster.access) };
    node.set_access(Access { enabled: true, ..access.changed(&Change::RemoveRole { name: name("r") }).unwrap() });
    // The first page was read before the change.
    assert_eq!(pages.map(reason).collect::<Vec<_>>().await, [None, Some(Reason::PermissionDenied)]);
}

#[tokio::test]
async fn a_scan_is_paced_and_counts_against_other_requests() {
    let node = node_with_pages().await;
    let database = database(&node, RateLimits { requests_per_second: 0, bytes_per_second: 100 });
    let mut pages = database.scan(&app(), range("a", "b").into(), &EVENTUAL, deadline()).await.unwrap();
    assert_eq!(pages.next().await.unwrap().unwrap().entries.len(), 1);
    assert_eq!(reason(database.write_one(here(&app()), put("a"), deadline()).await), Some(Reason::RateLimited));
    tokio::time::pause();
    let began = Instant::now();
    assert_eq!(pages.next().await.unwrap().unwrap().entries.len(), 1);
    assert!(began.elapsed() > Duration::from_secs(900), "{:?}", began.elapsed());
}

/// Reads the user's keys, and begins a second pass after a write.
async fn second_pass(node: &Node, database: &Database) -> Pages {
    let position = node.make_safe().await;
    let mut read = database.read_range(&app(), Flow::Server, position, range("a", "b"), Default::default()).unwrap();
    while read.next_page(usize::MAX).await.unwrap().is_some() {}
    node.put("a-later", "v").await;
    node.make_safe().await;

    let pages = read.into_scan(&app(), range("a", "b").into(), deadline()).await.unwrap();
    assert_eq!(node.engine.held_history(), Some(position.lsn));
    pages
}

#[tokio::test]
async fn two_passes_over_a_range_have_one_position_and_count_once() {
    let node = node_with_pages().await;
    let database = database(&node, RateLimits { requests_per_second: 1, bytes_per_second: 1 << 10 });
    let pages = second_pass(&node, &database).await;
    tokio::time::pause();
    let began = Instant::now();
    let keys: Vec<usize> = pages.map(|page| page.unwrap().entries.len()).collect().await;
    assert_eq!(keys.iter().sum::<usize>(), 20);

    // The range has 2,000 KiB.
    for (seconds, refusal) in [(1_800, Some(Reason::RateLimited)), (2_001, None)] {
        tokio::time::sleep_until(began + Duration::from_secs(seconds)).await;
        assert_eq!(reason(database.get(&app(), Flow::Server, "a".into(), &EVENTUAL, deadline()).await), refusal);
    }
}

#[tokio::test]
async fn a_second_pass_ends_when_its_grant_is_revoked() {
    let node = node_with_pages().await;
    let database = database(&node, RateLimits::default());
    let pages = second_pass(&node, &database).await;
    let access = Access { enabled: false, ..Access::clone(&database.view().cluster.access) };
    node.set_access(Access { enabled: true, ..access.changed(&Change::RemoveRole { name: name("r") }).unwrap() });
    assert_eq!(pages.map(reason).collect::<Vec<_>>().await, [Some(Reason::PermissionDenied)]);
}

/// INV-RIGHTS: the wait can last until the deadline, long after an admin was told that the grant is revoked.
#[tokio::test]
async fn a_write_that_has_waited_for_a_lock_needs_its_grant_again() {
    let node = Node::primary();
    node.change_cluster(|cluster| cluster.version = ClusterVersion::NEWEST);
    let safe = follow_flushes(&node.engine);
    let database = database(&node, RateLimits::default());
    let txn = || Txn { then: vec![Step::put("a", "v")], ..Txn::default() };
    let id = || "holder".parse().unwrap();
    database.write_own(Action::Prepare { id: id(), txn: txn().into() }, None, deadline()).await.unwrap();

    let app = app();
    let mut begun = database.begin_writes(&app, &[put("a")], Grouping::Independent).unwrap();
    let mut single = Box::pin(database.write_one(here(&app), put("a"), deadline()));
    let mut in_txn = Box::pin(database.write_one(here(&app), WriteRequest::new(Action::Txn(txn().into())), deadline()));
    assert!(single.as_mut().now_or_never().is_none());
    assert!(in_txn.as_mut().now_or_never().is_none());
    // After this write, the three have met the lock. The end of the transaction would pass them in the queue.
    database.write_one(here(&Caller::Server), put("other"), deadline()).await.unwrap();

    node.set_access(Access { roles: Default::default(), ..Access::clone(&database.view().cluster.access) });
    database.write_own(Action::Finish { id: id(), commit: false }, None, deadline()).await.unwrap();

    let denied = Some(Reason::PermissionDenied);
    assert_eq!(reason(single.await), denied);
    assert_eq!(reason(in_txn.await), denied);
    assert_eq!(reason(database.finish_write(&app, &mut begun[0], deadline()).await), denied);
    safe.abort();
}

/// INV-RIGHTS
#[tokio::test]
async fn a_write_leaves_the_queue_when_its_grant_is_revoked() {
    let node = Node::primary();
    let database = database(&node, RateLimits::default());
    let _pause = node.engine.pause_commits();
    let app = app();
    let mut begun = database.begin_writes(&app, &[put("a"), put("a")], Grouping::Batch).unwrap();

    node.set_access(Access { roles: Default::default(), ..Access::clone(&database.view().cluster.access) });
    for result in database.finish_writes(&app, &mut begun, deadline()).await {
        assert_eq!(reason(result), Some(Reason::PermissionDenied));
    }
    assert_eq!(node.engine.queue_summary(), None);
}

#[tokio::test]
async fn a_user_at_its_limit_keeps_its_lease_alive() {
    let rig = Rig::new().await;
    let app = rig.only_user("readwrite", RateLimits { requests_per_second: 0, bytes_per_second: 1 });
    let ttl = Duration::from_secs(600);
    let lease = LeaseId::new(1);
    rig.database.write_one(here(&app), WriteRequest::new(Action::Grant { lease, ttl }), deadline()).await.unwrap();
    let large = local(Action::commit(vec![Op::put("a".into(), vec![0; 1_000].into())]));
    rig.database.write_one(here(&app), large, deadline()).await.unwrap();

    assert_eq!(reason(rig.database.write_one(here(&app), put("a"), deadline()).await), Some(Reason::RateLimited));
    let kept = rig.database.write_one(here(&app), WriteRequest::new(Action::KeepAlive(lease)), deadline()).await;
    assert_eq!(kept.unwrap().ttl, Some(ttl));
}
