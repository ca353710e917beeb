use std::time::Duration;

use bytes::Bytes;
use understudy_api::error::Reason;
use understudy_types::limits::QUEUE_BYTES_MAX;
use understudy_types::{DurabilityLevel, LeaseId};
use understudy_wal::Op;

use super::*;
use crate::reads::fixture::Node;

pub fn deadline() -> Instant {
    Instant::now() + Duration::from_secs(60)
}

pub fn here(caller: &Caller) -> Origin<'_> {
    Origin { caller, forwarding: Forwarding::Never }
}

pub fn local(action: Action) -> WriteRequest {
    WriteRequest { level: Some(DurabilityLevel::Local), ..WriteRequest::new(action) }
}

pub fn put(key: &'static str) -> WriteRequest {
    local(Action::commit(vec![Op::put(key.into(), "v".into())]))
}

#[tokio::test]
async fn commits_wait_for_a_full_queue_until_their_deadline() {
    let node = Node::primary();
    let database = node.database();
    let value = Bytes::from(vec![0; 900 << 10]);
    while node.engine.wal().end().lsn.saturating_since(node.engine.visible().get().lsn) < QUEUE_BYTES_MAX {
        node.put("k", value.clone()).await;
    }

    let caller = Caller::Server;
    let large = || local(Action::commit(vec![Op::put("k".into(), value.clone())]));
    let refusal = database.write_one(here(&caller), large(), Instant::now()).await.unwrap_err();
    assert_eq!(refusal.reason, Reason::QueueFull);

    let list = [large()];
    let mut begun = database.begin_writes(&caller, &list, Grouping::Independent).unwrap();
    let mut commits = Box::pin(futures::future::try_join3(
        database.write_one(here(&caller), large(), deadline()),
        database.finish_write(&caller, &mut begun[0], deadline()),
        database.write(here(&caller), &list, Grouping::Batch, deadline()),
    ));
    assert!(futures::poll!(&mut commits).is_pending());

    node.make_safe().await;
    let (_, _, batch) = commits.await.unwrap();
    assert!(batch[0].is_ok(), "{batch:?}");
}

#[tokio::test]
async fn a_write_without_a_level_gets_the_default_of_the_primary() {
    let node = Node::primary();
    let database = node.database();
    let requests = [WriteRequest { level: None, ..put("a") }, put("b")];

    for default in DurabilityLevel::ALL {
        node.change_cluster(|cluster| cluster.settings.default_durability = default);
        let begun = database.begin_writes(&Caller::Server, &requests, Grouping::Independent).unwrap();
        let levels: Vec<_> = begun.iter().flat_map(|it| &it.admitted).map(|it| it.write.level).collect();
        assert_eq!(levels, [default, DurabilityLevel::Local]);
    }
}

#[tokio::test]
async fn a_lease_id_is_exact_in_javascript_and_a_retry_gets_the_same() {
    let node = Node::primary();
    node.claim(TimelineId::FIRST).await;
    let database = node.database();
    let grant = async |request: u8, seconds: u64| {
        let action = Action::Grant { lease: LeaseId::new(0), ttl: Duration::from_secs(seconds) };
        let request = WriteRequest { request_id: Some(RequestId::new([request; 16])), ..WriteRequest::new(action) };
        let mut write = Box::pin(database.write_one(here(&Caller::Server), request, deadline()));
        loop {
            if let std::task::Poll::Ready(written) = futures::poll!(&mut write) {
                return written.map(|written| written.lease.unwrap().get()).map_err(|error| error.reason);
            }
            node.make_safe().await;
            tokio::task::yield_now().await;
        }
    };

    let lease = grant(1, 600).await.unwrap();
    assert!(lease < 1 << 53);
    assert_eq!(grant(1, 600).await, Ok(lease));
    assert_eq!(grant(1, 700).await, Err(Reason::RequestIdReused));
}

/// Each call allocates this future, and moves it several times.
#[tokio::test]
async fn the_future_of_a_write_stays_small() {
    let database = Node::primary().database();
    let bytes = size_of_val(&database.write_one(here(&Caller::Server), put("k"), deadline()));
    assert!(bytes <= 4 << 10, "{bytes} bytes");
}

#[tokio::test]
async fn an_unconfirmed_commit_names_the_stage_in_which_it_waits() {
    let node = Node::primary();
    let database = node.database();
    let flushed = node.put("k", "v").await;
    let unflushed = understudy_types::Position { lsn: flushed.lsn.advance(1 << 20), ..flushed };
    for (position, stage) in [(None, "checking"), (Some(unflushed), "disk"), (Some(flushed), "standbys")] {
        let why = understudy_engine::UnknownReason::Deadline;
        let error = database.commit_error(CommitError::Unknown { position, why });
        assert!(error.message.contains(stage), "{error}");
        assert_eq!(error.get("why"), Some("deadline"));
    }
}
