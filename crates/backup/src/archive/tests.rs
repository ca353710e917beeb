use std::path::Path;

use bytes::Bytes;
use tokio::sync::watch::{Receiver, Sender};
use understudy_engine::{Action, Clock, EngineConfig, SystemClock, Write};
use understudy_rules::settings::Settings;
use understudy_rules::state::ClusterState;
use understudy_store::MemoryStore;
use understudy_types::{DurabilityLevel, Incarnation, NodeId, TimelineSwitch};
use understudy_wal::Op;

use super::*;
use crate::repository::Repository;
use crate::repository::fakes::{Fault, FaultyStore};

mod histories;

const SYSTEM: SystemId = SystemId::new(7);
const SIZE: SegmentSize = SegmentSize::MIN;
const TIMEOUT: Duration = Duration::from_secs(60);

/// A primary with its archiver.
struct Node {
    dir: tempfile::TempDir,
    engine: Engine,
    orders: Sender<ArchiveOrder>,
    status: Receiver<ArchiveStatus>,
    stop: CancellationToken,
}

impl Drop for Node {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

fn promotions() -> Vec<HistoryEntry> {
    let switch_lsn = SIZE.log_start();
    vec![HistoryEntry {
        switch: TimelineSwitch { timeline: TimelineId::FIRST, parent: TimelineId::NONE, switch_lsn },
        safe_lsn: switch_lsn,
        node: NodeId::new(1),
        incarnation: Incarnation::new(1),
        reason: "a test".to_owned(),
        time_ms: 1,
        rewind: None,
    }]
}

fn location(settings: &Settings) -> ArchiveLocation {
    let state = ClusterState { settings: settings.clone(), system_id: SYSTEM, ..ClusterState::default() };
    ArchiveLocation::of(&state, &"a".parse().expect("a name"), None).expect("archiving")
}

fn with_url(url: &str) -> Settings {
    Settings { archive_url: url.to_owned(), ..Settings::default() }
}

impl Node {
    /// Archives to `store`, or as `settings` say without one.
    fn start(settings: &Settings, store: Option<FaultyStore>) -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let config = EngineConfig { segment_size: SIZE, ..EngineConfig::new(dir.path(), SYSTEM) };
        let store_of_data = Arc::new(MemoryStore::new());
        let engine =
            Engine::open(config, Arc::new(RealFiles), store_of_data, Arc::new(SystemClock)).expect("an engine");
        let plan = ArchivePlan {
            location: Some(location(settings)),
            duty: ArchiveDuty::Begin,
            heard: None,
            oldest: SIZE.log_start(),
            history: Arc::new(promotions()),
            is_primary: true,
            access: Some(Arc::new(Access { revision: 1, ..Access::default() })),
        };
        engine.open_primary(&plan.timelines(), SIZE.log_start()).expect("opened");
        engine.set_confirmed_until(Some(SystemClock.boot_time() + TIMEOUT * 10));
        let source = WalSource::of(&engine, dir.path().join("wal"));
        let orders = Sender::new(ArchiveOrder { source: Some(source), plan });
        let (status, stop) = (Sender::new(ArchiveStatus::default()), CancellationToken::new());
        let node = Self { dir, engine, orders, status: status.subscribe(), stop };
        node.start_archiver(settings, store, status);
        node
    }

    fn start_archiver(&self, settings: &Settings, store: Option<FaultyStore>, status: Sender<ArchiveStatus>) {
        let (dir, orders, location) = (self.dir.path().to_owned(), self.orders.subscribe(), location(settings));
        let is_allowed = !settings.archive_command.contains("forbidden");
        let mut archiver = Archiver::new(dir, orders, status, self.stop.clone()).with_shell_commands(is_allowed);
        if settings.archive_command.contains("hang") {
            archiver.command_timeout = Duration::ZERO;
        }
        tokio::spawn(async move {
            let Some(store) = store else { return archiver.run().await };
            let open = || Ok(Archive::Repository(Repository::in_store(Arc::new(store.clone()), SYSTEM)));
            archiver.archive_to(&location, open).await;
        });
    }

    fn set_duty(&self, duty: ArchiveDuty) {
        self.orders.send_modify(|order| order.plan.duty = duty);
    }

    /// Writes until the WAL is in the segment with this number, and declares everything safe.
    async fn write_until(&self, segment: u64) {
        while self.engine.wal().end().lsn < start(segment) {
            let put = Op::put(Bytes::from_static(b"key"), vec![7; 60_000].into());
            let write = Write::new(Action::commit(vec![put]), DurabilityLevel::Local);
            self.engine
                .submit([write])
                .remove(0)
                .outcome(tokio::time::Instant::now() + TIMEOUT)
                .await
                .expect("committed");
        }
        self.engine.advance_safe(self.engine.wal().flush().expect("flushed"));
    }

    async fn wait(&mut self, what: &str, reached: impl FnMut(&ArchiveStatus) -> bool) -> ArchiveStatus {
        let waited = tokio::time::timeout(TIMEOUT, self.status.wait_for(reached)).await;
        let found = waited.map(|found| found.expect("the archiver runs").clone()).ok();
        found.unwrap_or_else(|| panic!("waited for {what}: {:?}", self.status.get()))
    }

    async fn wait_reached(&mut self, segment: u64) -> ArchiveStatus {
        let has = move |status: &ArchiveStatus| status.progress.is_some_and(|it| it.reached.lsn == start(segment));
        self.wait("the archive to advance", has).await
    }

    fn wal_file(&self, name: &str) -> Vec<u8> {
        std::fs::read(self.dir.path().join("wal").join(name)).expect("a segment")
    }
}

fn start(segment: u64) -> Lsn {
    Lsn::new(segment * SIZE.get())
}

const FIRST: &str = "000000010000000000000001";
const SECOND: &str = "000000010000000000000002";

#[tokio::test(flavor = "multi_thread")]
async fn complete_segments_are_archived_in_order_while_the_store_fails_now_and_then() {
    let store = FaultyStore::default();
    let repository = Repository::in_store(Arc::new(store.clone()), SYSTEM);
    let mut node = Node::start(&with_url("s3://backups"), Some(store.clone()));
    node.wait_reached(1).await;
    node.set_duty(ArchiveDuty::Until(Lsn::MAX));
    node.write_until(3).await;
    let status = node.wait_reached(3).await;
    assert_eq!((status.archived, status.failed, status.last_archived.as_str()), (2, 0, SECOND));
    store.set(Fault::Refused);
    node.write_until(4).await;
    let status = node.wait("a failure", |status| status.failed > 1).await;
    assert!(status.error.is_some_and(|error| error.text.contains("the store is away")));
    assert_eq!(status.last_failed, "000000010000000000000003");
    assert!(0 < status.since_ms && status.since_ms <= status.last_failed_ms);
    assert_eq!(status.progress.map(|progress| progress.reached.lsn), Some(start(3)), "nothing is skipped");
    store.set(Fault::None);
    assert_eq!(node.wait_reached(4).await.error, None);
    // The first attempt stores the segment, and the second one finds it.
    store.set(Fault::AnswerLost);
    let failed = node.status.get().failed;
    node.write_until(5).await;
    assert_eq!(node.wait_reached(5).await.failed, failed + 1);
    let names = repository.segments(TimelineId::FIRST, None).await.expect("listed");
    assert_eq!(names, [FIRST, SECOND, "000000010000000000000003", "000000010000000000000004"]);
    for name in names {
        let stored = repository.get_segment(TimelineId::FIRST, &name).await.expect("read").expect("there");
        assert!(stored == node.wal_file(&name), "{name} differs");
    }
    assert_eq!(repository.history(None).await.expect("a history"), promotions());
}

#[tokio::test(flavor = "multi_thread")]
async fn the_position_is_known_after_a_restart_and_found_in_the_repository_without_it() {
    let store = FaultyStore::default();
    let settings = with_url("s3://backups");
    let mut node = Node::start(&settings, Some(store.clone()));
    node.wait_reached(1).await;
    node.set_duty(ArchiveDuty::Until(Lsn::MAX));
    node.write_until(3).await;
    node.wait_reached(3).await;
    for forgets in [false, true] {
        node.stop.cancel();
        node.stop = CancellationToken::new();
        if forgets {
            std::fs::remove_file(node.dir.path().join(ARCHIVED)).expect("removed");
            node.set_duty(ArchiveDuty::Begin);
        }
        let status = Sender::new(ArchiveStatus::default());
        node.status = status.subscribe();
        node.start_archiver(&settings, Some(store.clone()), status);
        assert_eq!(node.wait_reached(3).await.archived, 0);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_archive_continues_only_where_it_began() {
    let dir = tempfile::tempdir().expect("a directory");
    let (mounted, aside) = (dir.path().join("mounted"), dir.path().join("aside"));
    std::fs::create_dir(&mounted).expect("created");
    let mut node = Node::start(&with_url(&format!("file://{}", mounted.display())), None);
    node.wait_reached(1).await;
    // The directory below the mount is empty.
    std::fs::rename(&mounted, &aside).expect("renamed");
    std::fs::create_dir(&mounted).expect("created");
    node.write_until(2).await;
    for duty in [ArchiveDuty::Until(Lsn::MAX), ArchiveDuty::Skip(WalRange { from: start(1), until: start(2) })] {
        let failed = node.status.get().failed;
        node.set_duty(duty);
        let status = node.wait("two failures", |status| status.failed > failed + 1).await;
        assert!(status.error.is_some_and(|error| error.text.contains("mount the right directory")));
    }
    assert_eq!(std::fs::read_dir(&mounted).expect("a directory").count(), 0);
    std::fs::remove_dir(&mounted).expect("removed");
    std::fs::rename(&aside, &mounted).expect("renamed");
    node.set_duty(ArchiveDuty::Until(Lsn::MAX));
    node.wait_reached(2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gap_is_recorded_only_for_wal_that_is_not_in_the_repository() {
    let store = FaultyStore::default();
    let repository = Repository::in_store(Arc::new(store.clone()), SYSTEM);
    let mut node = Node::start(&with_url("s3://backups"), Some(store));
    node.wait_reached(1).await;
    node.write_until(4).await;
    // Another node has stored the first segment.
    repository.put_segment(TimelineId::FIRST, FIRST, node.wal_file(FIRST).into()).await.expect("stored");
    let missing = |from| WalRange { from: start(from), until: start(3) };
    node.set_duty(ArchiveDuty::Skip(missing(1)));
    assert_eq!(node.wait_reached(2).await.progress.expect("known").gap, None);
    node.set_duty(ArchiveDuty::Skip(missing(2)));
    assert_eq!(node.wait_reached(3).await.progress.expect("known").gap, Some(missing(2)));
    node.set_duty(ArchiveDuty::Until(Lsn::MAX));
    node.wait_reached(4).await;
    assert!(!repository.has_segment(TimelineId::FIRST, SECOND).await.expect("an answer"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_segment_is_not_archived() {
    let mut node = Node::start(&with_url("s3://backups"), Some(FaultyStore::default()));
    node.wait_reached(1).await;
    node.write_until(2).await;
    let path = node.dir.path().join("wal").join(FIRST);
    let whole = node.wal_file(FIRST);
    let mut damaged = whole.clone();
    damaged[500_000] ^= 1;
    std::fs::write(&path, damaged).expect("written");
    node.set_duty(ArchiveDuty::Until(Lsn::MAX));
    let status = node.wait("a failure", |status| status.failed > 0).await;
    assert!(status.error.is_some_and(|error| error.text.contains(FIRST) && error.text.contains("checksum")));
    std::fs::write(&path, whole).expect("written");
    node.wait_reached(2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_archives_until_it_succeeds() {
    let archive = tempfile::tempdir().expect("a directory");
    let target = archive.path().join("mounted");
    let command = format!("test ! -f {0}/%f && cp %p {0}/%f", target.display());
    let settings = Settings { archive_command: command, ..Settings::default() };
    let mut node = Node::start(&settings, None);
    node.wait_reached(1).await;
    node.set_duty(ArchiveDuty::Until(Lsn::MAX));
    node.write_until(2).await;
    let status = node.wait("a failure", |status| status.failed > 1).await;
    let Problem { text: error, cause } = status.error.expect("a reason");
    assert_eq!(cause, None);
    assert_eq!(status.error_kind, ArchiveErrorKind::Command);
    // An old member hides the command and its output by these texts.
    assert!(error.contains("archive_command failed for 00000001.history: exit status: 1: cp: "), "{error}");
    assert_eq!(status.last_failed, "00000001.history");
    std::fs::create_dir(&target).expect("created");
    node.wait_reached(2).await;
    let copied = |name: &str| std::fs::read(Path::new(&target).join(name)).expect("copied");
    assert!(copied(FIRST) == node.wal_file(FIRST));
    assert!(!copied("00000001.history").is_empty());
    let users = std::fs::metadata(target.join("00000001.00000000000000000001.users")).expect("copied");
    assert_eq!(std::os::unix::fs::MetadataExt::mode(&users) & 0o777, 0o600);
    // Another setting takes effect at once.
    let elsewhere = with_url(&format!("file://{}", archive.path().display()));
    node.orders
        .send_modify(|order| (order.plan.location, order.plan.duty) = (Some(location(&elsewhere)), ArchiveDuty::Begin));
    let id = location(&elsewhere).id();
    let status = node.wait("a new beginning", |status| status.progress.is_some_and(|it| it.archive == id)).await;
    assert_eq!(status.error_kind, ArchiveErrorKind::Repository);
    node.wait_reached(1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forbidden_command_is_not_run_and_the_node_follows_what_others_archive() {
    let dir = tempfile::tempdir().expect("a directory");
    let ran = dir.path().join("forbidden");
    let archive_command = format!("touch {}", ran.display());
    let mut node = Node::start(&Settings { archive_command, ..Settings::default() }, None);
    let begun = node.wait_reached(1).await.progress.expect("a beginning");
    node.set_duty(ArchiveDuty::Until(Lsn::MAX));
    node.write_until(2).await;
    let status = node.wait("a failure", |status| status.failed > 0).await;
    assert_eq!(status.progress, Some(begun));
    assert_eq!(status.error_kind, ArchiveErrorKind::CommandForbidden);

    let heard = ArchiveProgress { reached: Position::new(TimelineId::FIRST, start(2)), ..begun };
    node.orders.send_modify(|order| order.plan.heard = Some(heard));
    node.wait_reached(2).await;
    assert!(!ran.exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_that_hangs_is_named_until_it_ends() {
    let dir = tempfile::tempdir().expect("a directory");
    let hang = dir.path().join("hang");
    std::fs::write(&hang, "").expect("written");
    let archive_command = format!("while test -e {}; do sleep 0.1; done", hang.display());
    let mut node = Node::start(&Settings { archive_command, ..Settings::default() }, None);
    node.wait_reached(1).await;
    node.set_duty(ArchiveDuty::Until(Lsn::MAX));
    let status = node.wait("the hang", |status| status.error.is_some()).await;
    assert!(status.error.is_some_and(|error| error.text.starts_with("archive_command hangs: it has run for")));
    std::fs::remove_file(hang).expect("removed");
    assert_eq!(node.wait("its end", |status| status.error.is_none()).await.failed, 0);
}
