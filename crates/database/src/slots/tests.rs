mod owned;
mod stream;

use std::net::Ipv4Addr;
use std::time::Duration;

use futures::{FutureExt, StreamExt};
use tokio::task::JoinHandle;
use understudy_rules::access::{self, Access, Credentials, RateLimits};
use understudy_rules::retention::WalStatus;
use understudy_types::{Lsn, SegmentSize, WatchReceiverExt};

use super::*;
use crate::reads::fixture::Node;

const OTHER_CLUSTER: SystemId = SystemId::new(9);

/// A confirmed primary. Its commits become safe automatically while `safe` runs.
pub(crate) struct Rig {
    node: Node,
    pub database: Arc<Database>,
    safe: JoinHandle<()>,
}

pub(crate) fn follow_flushes(engine: &Engine) -> JoinHandle<()> {
    let (engine, mut flushed) = (engine.clone(), engine.wal().flushed());
    tokio::spawn(async move {
        loop {
            engine.advance_safe(flushed.get_and_update());
            flushed.changed().await.unwrap();
        }
    })
}

fn later() -> Instant {
    Instant::now() + Duration::from_secs(30)
}

fn slot(name: &str) -> SlotAddress {
    SlotAddress { name: name.parse().unwrap(), cluster: None }
}

fn id(text: &str) -> ConsumerId {
    text.parse().unwrap()
}

fn logical(prefix: &'static str) -> NewSlot {
    NewSlot { keys: Some(vec![KeyRange::prefix(Bytes::from(prefix))]), ..NewSlot::default() }
}

fn reason<T>(outcome: Result<T, RpcError>) -> Reason {
    outcome.err().expect("a refusal").reason
}

/// Lets simulated time pass. Nothing may wait for another thread meanwhile.
async fn pass(seconds: u64) {
    tokio::time::pause();
    tokio::time::sleep(Duration::from_secs(seconds)).await;
    tokio::time::resume();
}

async fn end_of(stream: &mut SlotStream) -> RpcError {
    loop {
        match stream.next().await.expect("an error comes last") {
            Ok(message) => assert_eq!(message.commits, []),
            Err(error) => return error,
        }
    }
}

impl Rig {
    pub async fn new() -> Self {
        Self::of(Node::primary()).await
    }

    async fn of(node: Node) -> Self {
        node.claim(TimelineId::FIRST).await;
        node.make_safe().await;
        Self { database: Arc::new(node.database()), safe: follow_flushes(&node.engine), node }
    }

    async fn hold_commits(&mut self) {
        self.safe.abort();
        assert!((&mut self.safe).await.is_err());
    }

    async fn put(&self, key: &str, value: impl Into<Bytes>) -> Position {
        let position = self.node.put(key, value).await;
        self.node.make_safe().await;
        position
    }

    async fn try_create(&self, name: &str, new: NewSlot) -> Result<Position, RpcError> {
        self.database.create_slot(&Caller::Server, &slot(name).name, new, None, later()).await
    }

    async fn create(&self, name: &str, new: NewSlot) -> Position {
        self.try_create(name, new).await.unwrap()
    }

    async fn consume(&self, name: &str, consumer: &str, after: Option<Position>) -> Result<SlotStream, RpcError> {
        self.database.consume_slot(&Caller::Server, &slot(name), id(consumer), after, later()).await
    }

    async fn advance(
        &self,
        name: &str,
        consumer: Option<&str>,
        to: Option<Position>,
    ) -> Result<AdvancedSlot, RpcError> {
        self.database.advance_slot(&Caller::Server, &slot(name), consumer.map(id).as_ref(), to, later()).await
    }

    async fn drop(&self, name: &str, consumer: Option<&str>) -> Result<(), RpcError> {
        self.database.drop_slot(&Caller::Server, &slot(name), consumer.map(id).as_ref(), None, later()).await
    }

    async fn copy(&self, name: &str, start: Bytes) -> Result<CopyPage, RpcError> {
        self.database.copy_slot(&Caller::Server, &slot(name), start, later()).await
    }

    async fn list(&self) -> Vec<SlotReport> {
        self.database.list_slots(&Caller::Server, later()).await.unwrap().0
    }

    /// What is stored after one check of the reaper, for example `a, b IdleTimeout`.
    async fn after_reaper(&self) -> String {
        self.database.end_slots(&self.node.engine, self.node.engine.primary_timeline().unwrap()).await;
        let show = |(name, slot): (&ReplicationName, &Slot)| match slot.lost {
            None => name.to_string(),
            Some(why) => format!("{name} {why:?}"),
        };
        self.node.engine.catalog().get().slots.iter().map(show).collect::<Vec<_>>().join(", ")
    }

    /// Opens timeline 2 at the end of the WAL, of which only the visible part counts as safe.
    async fn promote_again(&self) {
        let (engine, safe) = (&self.node.engine, self.node.engine.visible().get().lsn);
        self.node.set_history(&[(1, SegmentSize::MIN.log_start()), (2, engine.seal().unwrap().lsn)]);
        engine.open_primary(&self.node.parts().history.get(), safe).unwrap();
        self.node.claim(TimelineId::new(2)).await;
    }

    /// Turns access control on, with one user who has this role.
    pub fn only_user(&self, role: &str, limits: RateLimits) -> Caller {
        let (name, roles): (access::Name, _) = ("app".parse().unwrap(), [role.parse().unwrap()].into());
        let access =
            Access::default().changed(&access::Change::AddUser { name: name.clone(), password: None, roles, limits });
        let revision = self.database.view().cluster.access.revision + 1;
        self.node.set_access(Access { enabled: true, revision, ..access.unwrap() });
        Caller::Client(Credentials {
            certified: Some(name),
            ..Credentials::anonymous(Ipv4Addr::LOCALHOST.into(), true)
        })
    }
}

#[tokio::test]
async fn a_slot_has_one_consumer_who_alone_may_advance_and_drop_it() {
    let rig = Rig::new().await;
    rig.create("s", logical("")).await;
    let mut first = rig.consume("s", "one", None).await.unwrap();
    assert_eq!(rig.list().await[0].usage, Usage::Active("the server".to_owned()));
    assert_eq!(reason(rig.consume("s", "two", None).await), Reason::SlotActive);
    for other in [None, Some("two")] {
        assert_eq!(reason(rig.advance("s", other, None).await), Reason::SlotActive);
        assert_eq!(reason(rig.drop("s", other).await), Reason::SlotActive);
    }

    let mut second = rig.consume("s", "one", None).await.unwrap();
    assert_eq!(end_of(&mut first).await.reason, Reason::SlotActive);
    assert_eq!(reason(rig.drop("s", None).await), Reason::SlotActive, "the replaced stream has freed the slot");
    rig.drop("s", Some("one")).await.unwrap();
    rig.create("s", logical("")).await;
    assert_eq!(end_of(&mut second).await.reason, Reason::UnknownSlot);

    drop(rig.consume("s", "two", None).await.unwrap());
    while matches!(rig.list().await[0].usage, Usage::Active(_)) {}
    rig.drop("s", None).await.unwrap();
    assert_eq!(reason(rig.drop("s", None).await), Reason::UnknownSlot);
}

#[tokio::test]
async fn no_stream_begins_while_a_drop_is_pending_even_if_its_caller_has_gone() {
    let mut rig = Rig::new().await;
    let created = rig.create("s", NewSlot::default()).await;
    rig.hold_commits().await;
    let mut flushed = rig.node.engine.wal().flushed();
    tokio::select! {
        outcome = rig.drop("s", None) => panic!("{outcome:?}"),
        _ = flushed.wait_for(|flushed| *flushed > created.lsn) => {}
    }
    let soon = Instant::now() + Duration::from_millis(200);
    assert!(rig.database.consume_slot(&Caller::Server, &slot("s"), id("c"), None, soon).await.is_err());
    rig.node.make_safe().await;
    assert_eq!(reason(rig.consume("s", "c", None).await), Reason::UnknownSlot);
}

#[tokio::test]
async fn a_slot_moves_forward_only_and_a_confirmation_does_not_cause_the_next() {
    let rig = Rig::new().await;
    let created = rig.create("s", logical("")).await;
    let written = rig.put("k", "v").await;
    assert_eq!(rig.advance("s", Some("c"), None).await, Ok(AdvancedSlot { confirmed: written, newest: written }));
    let newest = rig.node.engine.visible().get();
    assert!(newest.lsn > written.lsn);
    assert_eq!(rig.advance("s", Some("c"), Some(newest)).await, Ok(AdvancedSlot { confirmed: written, newest }));
    assert_eq!(rig.advance("s", None, Some(created)).await, Ok(AdvancedSlot { confirmed: written, newest }));
    assert_eq!(rig.advance("s", None, None).await.unwrap().confirmed, newest);
    assert_eq!(reason(rig.consume("s", "c", Some(written)).await), Reason::PositionTooOld);
}

#[tokio::test]
async fn a_primary_that_is_not_confirmed_answers_no_call_that_writes_nothing() {
    let rig = Rig::new().await;
    let created = rig.create("s", logical("")).await;
    rig.node.parts().confirmer.claim(None).await;
    assert_eq!(reason(rig.advance("s", Some("c"), Some(created)).await), Reason::NoPrimary);
    assert_eq!(reason(rig.copy("s", Bytes::new()).await), Reason::NoPrimary);
    assert_eq!(reason(rig.database.list_slots(&Caller::Server, later()).await), Reason::NoPrimary);
}

#[tokio::test]
async fn a_pending_position_is_awaited_and_one_that_was_never_written_is_refused() {
    let mut rig = Rig::new().await;
    rig.create("s", logical("")).await;
    rig.hold_commits().await;
    let pending = rig.node.put("k", "v").await;
    rig.promote_again().await;
    let soon = Instant::now() + Duration::from_millis(500);
    let early = rig.database.advance_slot(&Caller::Server, &slot("s"), None, Some(pending), soon).await;
    assert!(matches!(reason(early), Reason::PositionNotReached | Reason::NotConfirmed));
    for (timeline, lsn) in [(1, pending.lsn.advance(1)), (2, Lsn::MAX), (3, pending.lsn)] {
        let position = Some(Position::new(TimelineId::new(timeline), lsn));
        assert_eq!(reason(rig.advance("s", None, position).await), Reason::PositionAbandoned);
        assert_eq!(reason(rig.consume("s", "c", position).await), Reason::PositionAbandoned);
    }
    rig.safe = follow_flushes(&rig.node.engine);
    assert_eq!(rig.advance("s", None, Some(pending)).await.unwrap().confirmed, pending);
}

#[tokio::test]
async fn a_slot_whose_wal_is_removed_is_lost_at_once_and_the_reaper_stores_that() {
    let rig = Rig::new().await;
    rig.create("behind", NewSlot::default()).await;
    let mut stream = rig.consume("behind", "c", None).await.unwrap();
    for _ in 0..4 {
        rig.put("k", vec![0; usize::try_from(SegmentSize::MIN.get() / 2).unwrap()]).await;
    }
    let end = rig.create("new", NewSlot::default()).await;
    rig.node.engine.wal().remove_before(end.lsn, 0).unwrap();
    assert_eq!(end_of(&mut stream).await.reason, Reason::SlotLost);
    assert_eq!(reason(rig.advance("behind", None, None).await), Reason::SlotLost);
    let statuses: Vec<_> = rig.list().await.iter().map(|it| (it.status.wal_status, it.slot.lost)).collect();
    assert_eq!(statuses, [(WalStatus::Lost, Some(LossReason::WalRemoved)), (WalStatus::Reserved, None)]);

    let mut catalog = rig.node.engine.catalog();
    tokio::select! {
        () = Arc::clone(&rig.database).keep_slots() => panic!("the reaper has ended"),
        _ = catalog.wait_for(|catalog| catalog.slots_need() == Some(end.lsn)) => {}
    }
    rig.drop("behind", None).await.unwrap();
}

#[tokio::test]
async fn only_a_slot_without_any_use_is_idle_and_a_promotion_restarts_the_time() {
    let rig = Rig::new().await;
    rig.node.change_cluster(|cluster| cluster.settings.idle_replication_slot_timeout_ms = 40_000);
    for name in ["advanced", "copied", "unused"] {
        rig.create(name, logical("")).await;
    }
    rig.create("consumed", NewSlot::default()).await;
    rig.create("temporary", NewSlot { is_temporary: true, ..NewSlot::default() }).await;
    let mut stream = rig.consume("consumed", "c", None).await.unwrap();
    rig.after_reaper().await;
    pass(25).await;
    assert_eq!(rig.after_reaper().await, "advanced, consumed, copied, temporary, unused");
    rig.advance("advanced", Some("c"), None).await.unwrap();
    rig.copy("copied", Bytes::new()).await.unwrap();
    pass(25).await;
    assert_eq!(rig.after_reaper().await, "advanced, consumed, copied, unused IdleTimeout");

    rig.promote_again().await;
    end_of(&mut stream).await;
    rig.after_reaper().await;
    pass(25).await;
    assert_eq!(rig.after_reaper().await, "advanced, consumed, copied, unused IdleTimeout");
}

#[tokio::test]
async fn without_a_timeout_only_temporary_slots_end() {
    let rig = Rig::new().await;
    rig.create("lasting", NewSlot::default()).await;
    rig.create("temporary", NewSlot { is_temporary: true, ..NewSlot::default() }).await;
    rig.after_reaper().await;
    pass(45).await;
    assert_eq!(rig.after_reaper().await, "lasting, temporary");
    pass(15).await;
    assert_eq!(rig.after_reaper().await, "lasting");
}

#[tokio::test]
async fn the_pages_of_a_copy_have_the_keys_of_the_slot() {
    let rig = Rig::new().await;
    rig.create("s", logical("a")).await;
    for key in ["a1", "a2", "a3", "a4", "b"] {
        rig.put(key, vec![0; 100 << 10]).await;
    }
    let (mut keys, mut pages, mut next) = (Vec::new(), 0, Some(Bytes::new()));
    while let Some(start) = next {
        let page = rig.copy("s", start).await.unwrap();
        keys.extend(page.changes.into_iter().map(|change| change.key));
        (pages, next) = (pages + 1, page.next);
    }
    assert!(keys == ["a1", "a2", "a3", "a4"] && pages > 1, "{keys:?} in {pages} pages");
}

#[tokio::test]
async fn a_monitor_sees_the_slots_without_their_keys() {
    let rig = Rig::new().await;
    rig.create("s", logical("a")).await;
    for (role, ranges) in [("monitor", 0), ("replication", 1)] {
        let (reports, _) = rig.database.list_slots(&rig.only_user(role, RateLimits::default()), later()).await.unwrap();
        assert_eq!(reports[0].slot.keys.as_ref().map(|keys| keys.iter().len()), Some(ranges), "{role}");
    }
}
