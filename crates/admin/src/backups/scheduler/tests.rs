use std::collections::BTreeSet;

use tokio::sync::mpsc;
use understudy_backup::archive::ArchiveStatus;
use understudy_backup::repository::{BackupManifest, Encryption};
use understudy_engine::{Engine, EngineConfig, SystemClock};
use understudy_member::mesh::confirmer::Claim;
use understudy_member::mesh::{Answer, OutgoingHeartbeat};
use understudy_rules::retention::archive::ArchiveProgress;
use understudy_rules::state::{ClusterState, Member, MemberKind, Tags};
use understudy_store::MemoryStore;
use understudy_types::{Lsn, NodeId, Position, SegmentSize, SystemId, TimelineId};
use understudy_wal::RealFiles;

use super::*;

const ME: NodeId = NodeId::new(1);
const SYSTEM: SystemId = SystemId::new(7);

/// A primary, and a repository with two old backups.
struct Fixture {
    dir: tempfile::TempDir,
    repository: Repository,
    views: watch::Sender<Arc<NodeView>>,
    scheduler: Scheduler,
    _answers: mpsc::Sender<Answer>,
}

impl Fixture {
    async fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let repository =
            Repository::open(&format!("file://{}", dir.path().display()), SYSTEM, Encryption::Off).unwrap();
        for id in ["20200101T000000Z", "20200102T000000Z"] {
            repository.put_manifest(&manifest(id)).await.unwrap();
        }
        let views = watch::Sender::new(Arc::new(NodeView::starting(ME)));
        let (answers, received) = mpsc::channel(1);
        let (outgoing, fresh) = (watch::Sender::new(OutgoingHeartbeat::default()), watch::Sender::new(None));
        let clock = Arc::new(SystemClock);
        let scheduler = Scheduler {
            views: views.subscribe(),
            confirmer: Confirmer::spawn(ME, outgoing, received, fresh, clock, CancellationToken::new()),
            dialer: Dialer::default(),
            upstream: Arc::default(),
            problems: TaskProblems::default(),
            scrub_task: ScrubTask::new(watch::Sender::default()),
            repair: (Instant::now(), BACKOFF),
            expiry: Expiry::Unknown,
            checked_on: None,
            first_backup_at: None,
            state: watch::Sender::default(),
            next_at: Instant::now(),
            backoff: BACKOFF,
        };
        let fixture = Self { dir, repository, views, scheduler, _answers: answers };
        fixture.set_schedule("0 0 * * *");
        fixture
    }

    fn set_schedule(&self, schedule: &str) {
        let settings = Settings {
            archive_url: self.repository.url().to_owned(),
            backup_schedule: schedule.to_owned(),
            backup_keep: 1,
            ..Settings::default()
        };
        let cluster = Arc::new(ClusterState { system_id: SYSTEM, settings, ..ClusterState::default() });
        let primary_of = Some(TimelineId::FIRST);
        self.views.send_replace(Arc::new(NodeView { cluster, primary_of, ..NodeView::starting(ME) }));
    }

    /// From now on, this node is confirmed as the primary: it is the only voter.
    async fn confirm(&self) {
        let config = EngineConfig::new(self.dir.path().join("data"), SYSTEM);
        let (store, clock) = (Arc::new(MemoryStore::new()), Arc::new(SystemClock));
        let engine = Engine::open(config, Arc::new(RealFiles), store, clock).unwrap();
        let claim = Claim { timeline: TimelineId::FIRST, voters: BTreeSet::from([ME]), engine };
        self.scheduler.confirmer.claim(Some(claim)).await;
    }

    /// The present view, after this node has become a member and has begun its archive.
    fn view_with_archive(&self) -> NodeView {
        let mut view = NodeView::clone(&self.views.get());
        let name = "a".parse().unwrap();
        let me = Member { name, address: String::new(), voter: true, kind: MemberKind::Regular, tags: Tags::default() };
        Arc::make_mut(&mut view.cluster).members.insert(ME, me);

        let archive = own_archive(&view).unwrap().id();
        let progress = Some(ArchiveProgress { archive, reached: Position::default(), gap: None });
        view.archive = Some((self.repository.url().to_owned(), ArchiveStatus { progress, ..ArchiveStatus::default() }));
        view
    }

    async fn check(&mut self) -> Result<(), String> {
        let view = self.views.get();
        self.scheduler.check(&view).await.map_err(|problem| problem.text)
    }

    /// The number of backups after old ones were removed.
    async fn left(&mut self) -> usize {
        self.scheduler.expiry = Expiry::Due;
        self.scheduler.expire_if_due().await;
        self.repository.backups().await.unwrap().readable.len()
    }
}

fn manifest(id: &str) -> BackupManifest {
    BackupManifest {
        format_version: BackupManifest::FORMAT_VERSION,
        id: id.to_owned(),
        label: String::new(),
        access_revision: None,
        system_id: SYSTEM,
        segment_size: SegmentSize::MIN,
        node: "a".parse().unwrap(),
        started_us: 0,
        finished_us: 0,
        at: Position::new(TimelineId::FIRST, Lsn::new(1 << 20)),
        last_commit_us: 0,
        history: Vec::new(),
        settings: Settings::default(),
        generation: Default::default(),
        cluster_version: Default::default(),
        is_suspect: false,
        files: Vec::new(),
        wal_prefix: None,
    }
}

#[tokio::test]
async fn only_a_confirmed_primary_with_a_schedule_removes_old_backups() {
    let mut fixture = Fixture::new().await;
    assert_eq!(fixture.left().await, 2);
    fixture.confirm().await;
    fixture.set_schedule("");
    assert_eq!(fixture.left().await, 2);
    fixture.set_schedule("0 0 * * *");
    assert_eq!(fixture.left().await, 1);
}

#[tokio::test]
async fn a_new_primary_removes_the_files_that_an_earlier_expiry_has_left() {
    let mut fixture = Fixture::new().await;
    fixture.confirm().await;
    assert_eq!(fixture.left().await, 1);
    let garbage = fixture.dir.path().join(format!("{SYSTEM}/objects/00/{}.zst", "0".repeat(64)));
    std::fs::create_dir_all(garbage.parent().unwrap()).unwrap();
    std::fs::write(&garbage, "garbage").unwrap();

    fixture.scheduler.expiry = Expiry::Unknown;
    fixture.scheduler.expire_if_due().await;
    assert!(!garbage.exists());
}

#[tokio::test]
async fn only_a_confirmed_primary_makes_backups_even_if_another_one_is_damaged() {
    let mut fixture = Fixture::new().await;
    let damaged = fixture.dir.path().join(SYSTEM.to_string()).join("backups/20200102T000000Z.json");
    std::fs::write(damaged, "{").unwrap();
    assert_eq!(fixture.check().await, Ok(()));
    fixture.confirm().await;
    assert_eq!(
        fixture.check().await,
        Err("the scheduled backup has failed: no node with data is reachable".to_owned())
    );
}

#[tokio::test]
async fn a_primary_without_a_schedule_makes_only_the_first_backup() {
    let mut fixture = Fixture::new().await;
    fixture.confirm().await;
    fixture.set_schedule("");
    let repository = fixture.repository.clone();
    let view = fixture.view_with_archive();
    assert_eq!(fixture.scheduler.back_up_if_needed(&view, &repository, None).await, Ok(()));
    assert_eq!(fixture.scheduler.first_backup_at, None);

    for id in ["20200101T000000Z", "20200102T000000Z"] {
        repository.remove_manifest(id).await.unwrap();
    }
    assert_eq!(fixture.scheduler.back_up_if_needed(&view, &repository, None).await, Ok(()));
    assert!(fixture.scheduler.first_backup_at.is_some());

    fixture.scheduler.first_backup_at = Some(Instant::now());
    let problem = fixture.scheduler.back_up_if_needed(&view, &repository, None).await.unwrap_err();
    assert_eq!(problem.text, "the scheduled backup has failed: no node with data is reachable");
}

#[tokio::test]
async fn only_a_backup_without_a_schedule_must_leave_half_of_the_free_space() {
    assert_eq!(check_room(5 << 20, 10 << 20), Ok(()));
    assert_eq!(
        check_room(6 << 20, 10 << 20).unwrap_err(),
        "it may need 6 MiB, more than half of the 10 MiB that are free in the repository; make room, or run \"backup create\""
    );

    let fixture = Fixture::new().await;
    assert_eq!(fixture.scheduler.check_room_in(&fixture.repository).await, Ok(()));

    // The size of the store is unknown here, so no member is asked.
    fixture.set_schedule("");
    let created = fixture.scheduler.create(&fixture.repository, &[v1::MemberStatus::default()]).await;
    assert_eq!(created.unwrap_err(), "the data of the primary is not open");
}

#[tokio::test]
async fn an_expiry_stays_due_over_a_restart_and_a_failure_but_counts_no_later_backup() {
    let mut fixture = Fixture::new().await;
    fixture.confirm().await;
    for (id, hours) in [("20200103T000000Z", 25), ("20200104T000000Z", 26)] {
        let backup = BackupManifest { label: LABEL.to_owned(), started_us: hours * 3_600_000_000, ..manifest(id) };
        fixture.repository.put_manifest(&backup).await.unwrap();
    }
    let obstacle = fixture.dir.path().join(SYSTEM.to_string()).join("holds");
    std::fs::write(&obstacle, "").unwrap();
    for _ in 0..2 {
        fixture.scheduler.expire_if_due().await;
        assert!(fixture.scheduler.expiry.problem().unwrap().text.contains("holds"));
    }

    std::fs::remove_file(obstacle).unwrap();
    fixture.scheduler.expiry.hasten();
    fixture.scheduler.expire_if_due().await;
    assert_eq!(fixture.scheduler.expiry.problem(), None);
    assert_eq!(fixture.repository.manifest_names().await.unwrap(), ["20200103T000000Z.json", "20200104T000000Z.json"]);
}

#[tokio::test]
async fn only_the_backup_that_no_expiry_removes_counts_as_lost() {
    let mut fixture = Fixture::new().await;
    let (future, newest) = ("20990101T000000Z", "20200103T000000Z");
    let at = Position::new(TimelineId::FIRST, Lsn::new(2 << 20));
    for backup in [manifest(future), BackupManifest { at, ..manifest(newest) }] {
        fixture.repository.put_manifest(&backup).await.unwrap();
    }

    let view = fixture.views.get();
    let task = &mut fixture.scheduler.scrub_task;
    task.look(&view, &fixture.repository, None).await.unwrap();
    for (removed, is_lost) in [(future, false), (newest, true)] {
        fixture.repository.remove_manifest(removed).await.unwrap();
        task.look(&view, &fixture.repository, None).await.unwrap();
        let need = task.need_of_backup().unwrap_or_default();
        assert_eq!(need.contains(&format!("{removed}.json has disappeared")), is_lost, "{need}");
    }
}
