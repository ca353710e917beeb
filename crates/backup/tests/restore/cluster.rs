//! A cluster of one node with an archive and backups, and a record of everything that it committed.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tempfile::TempDir;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use understudy_backup::repository::{BackupManifest, Encryption, Repository};
use understudy_backup::restore::Request;
use understudy_backup::seed::digest::{Algorithm, hash_file};
use understudy_backup::seed::manifest::FileEntry;
use understudy_backup::wal_copy::{WalReceiver, begin, send_wal};
use understudy_engine::{Action, Clock, Engine, EngineConfig, Hold, SystemClock, Write};
use understudy_rules::replacement::Intent;
use understudy_rules::settings::Settings;
use understudy_rules::state::{HistoryEntry, timeline_history};
use understudy_store::{KeyRange, PageLimit, RocksConfig, RocksStore, checkpoint_files};
use understudy_testkit::clock::TestClock;
use understudy_types::{
    ClusterVersion, DurabilityLevel, Incarnation, Lsn, NodeId, Position, RequestId, SegmentSize, SystemId,
    TimelineHistory, TimelineId, TimelineSwitch, WatchExt, WatchReceiverExt,
};
use understudy_wal::segment::segment_file_name_at;
use understudy_wal::{Chunk, Op, RealFiles};

pub const SYSTEM: SystemId = SystemId::new(0xabc);
pub const SIZE: SegmentSize = SegmentSize::MIN;
/// Longer than any test runs.
const NEVER: Duration = Duration::from_secs(600);

/// A commit or a restore point.
#[derive(Debug, Clone)]
pub struct Made {
    pub position: Position,
    pub time_us: i64,
    pub request_id: Option<RequestId>,
    /// `None` for a restore point.
    pub change: Option<(String, Option<String>)>,
    pub name: Option<String>,
}

pub struct Cluster {
    dir: TempDir,
    repository_dir: TempDir,
    pub repository: Repository,
    pub engine: Engine,
    _hold: Hold,
    clock: Arc<TestClock>,
    last_time_us: i64,
    /// Of the next backup.
    pub settings: Settings,
    /// Of the next backup.
    pub access_revision: Option<u64>,
    /// The cluster version in the next backups.
    pub version: ClusterVersion,
    pub history: Vec<HistoryEntry>,
    /// In the order in which they were made, also those that a failover has lost.
    pub made: Vec<Made>,
    pub backups: Vec<BackupManifest>,
    /// The end of the archive along the latest timeline.
    pub archived: Lsn,
}

pub fn open(dir: &Path, system_id: SystemId, clock: Arc<dyn Clock>) -> Engine {
    let store = RocksStore::open(&RocksConfig::new(dir.join("store"), system_id)).unwrap();
    let config = EngineConfig { segment_size: SIZE, ..EngineConfig::new(dir, system_id) };
    Engine::open(config, Arc::new(RealFiles), Arc::new(store), clock).unwrap()
}

/// The settings of the cluster.
pub fn settings() -> Settings {
    Settings { wal_keep_size_bytes: 12 << 20, archive_command: "cp %p /mnt/%f".to_owned(), ..Settings::default() }
}

fn promotion(timeline: TimelineId, switch_lsn: Lsn) -> HistoryEntry {
    HistoryEntry {
        switch: TimelineSwitch { timeline, parent: TimelineId::new(timeline.get() - 1), switch_lsn },
        safe_lsn: switch_lsn,
        node: NodeId::new(7),
        incarnation: Incarnation::new(8),
        reason: "a test".to_owned(),
        time_ms: 0,
        rewind: None,
    }
}

impl Cluster {
    pub async fn start() -> Self {
        Self::start_with(Encryption::Off).await
    }

    pub async fn start_with(encryption: Encryption) -> Self {
        let (dir, repository_dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let clock = TestClock::new(SystemClock);
        clock.set_now_us(1_000_000);
        let engine = open(dir.path(), SYSTEM, clock.clone());
        let repository = Repository::open(&url_of(repository_dir.path()), SYSTEM, encryption).unwrap();
        let mut cluster = Self {
            access_revision: None,
            version: ClusterVersion::default(),
            _hold: engine.hold_wal("a test", SIZE.log_start()),
            dir,
            repository_dir,
            repository,
            engine,
            clock,
            last_time_us: 0,
            settings: settings(),
            history: Vec::new(),
            made: Vec::new(),
            backups: Vec::new(),
            archived: SIZE.log_start(),
        };
        cluster.open_timeline(SIZE.log_start()).await;
        cluster
    }

    pub fn url(&self) -> String {
        url_of(self.repository_dir.path())
    }

    pub fn timelines(&self) -> TimelineHistory {
        timeline_history(&self.history).unwrap()
    }

    /// Opens the next timeline at `switch`, and truncates the WAL after it.
    async fn open_timeline(&mut self, switch: Lsn) {
        let timeline = TimelineId::new(u32::try_from(self.history.len()).unwrap() + 1);
        self.history.push(promotion(timeline, switch));
        let (engine, history) = (self.engine.clone(), self.timelines());
        let opened = tokio::task::spawn_blocking(move || {
            engine.seal().unwrap();
            engine.rejoin(&history).unwrap();
            engine.open_primary(&history, switch).unwrap();
        });
        opened.await.unwrap();
        self.engine.set_confirmed_until(Some(SystemClock.boot_time() + NEVER));
        self.note_time();
        self.repository.put_history(&self.history).await.unwrap();
    }

    /// Follows the time of the last record.
    fn note_time(&mut self) {
        self.last_time_us = self.engine.wal().last_time_us().unwrap();
    }

    /// A file or directory of the cluster in the repository.
    pub fn stored(&self, path: &str) -> PathBuf {
        self.repository_dir.path().join(SYSTEM.to_string()).join(path)
    }

    /// Moves the clock, which may go back.
    pub fn move_clock(&mut self, by_us: i64) {
        self.clock.shift_now_us(by_us);
    }

    /// Commits, but another primary may still lose it. `None` deletes the key.
    pub async fn commit(&mut self, key: &str, value: Option<String>, request_id: Option<RequestId>) {
        let name = Bytes::from(key.to_owned());
        let op = match &value {
            Some(value) => Op::put(name, value.clone().into()),
            None => Op::Delete { key: name },
        };
        let write = Write { request_id, ..Write::new(Action::commit(vec![op]), DurabilityLevel::Local) };
        let made =
            self.engine.submit([write]).remove(0).outcome(tokio::time::Instant::now() + NEVER).await.unwrap().committed;
        self.note_time();
        let (position, time_us) = (made.position, self.last_time_us);
        self.made.push(Made { position, time_us, request_id, change: Some((key.to_owned(), value)), name: None });
    }

    /// Everything is safe as soon as it is flushed, until `work` is done.
    async fn while_safe<T>(&self, work: impl Future<Output = T>) -> T {
        let mut flushed = self.engine.wal().flushed();
        let following = async {
            loop {
                let lsn = flushed.get_and_update();
                self.engine.advance_safe(lsn);
                flushed.changed().await.unwrap();
            }
        };
        tokio::select! {
            done = work => done,
            () = following => unreachable!("it never ends"),
        }
    }

    pub async fn restore_point(&mut self, name: &str) {
        let deadline = tokio::time::Instant::now() + NEVER;
        let made = self.while_safe(self.engine.restore_point(name.parse().unwrap(), deadline)).await.unwrap();
        self.last_time_us = made.time_us;
        let (position, time_us, name) = (made.position, made.time_us, Some(name.to_owned()));
        self.made.push(Made { position, time_us, request_id: None, change: None, name });
    }

    /// Completes the present segment, so that it can be archived.
    pub async fn switch_segment(&mut self) {
        let deadline = tokio::time::Instant::now() + NEVER;
        self.while_safe(self.engine.switch_segment(deadline)).await.unwrap();
        self.note_time();
    }

    /// From now on, no failover loses what was committed so far.
    pub async fn make_safe(&self) -> Lsn {
        let engine = self.engine.clone();
        let end = tokio::task::spawn_blocking(move || engine.wal().flush().unwrap()).await.unwrap();
        self.engine.advance_safe(end);
        self.engine.visible().wait_for(|visible| visible.lsn >= end).await.unwrap();
        end
    }

    /// Another node becomes primary. It lacks everything that is not safe.
    pub async fn fail_over(&mut self) {
        let switch = self.engine.safe().get();
        self.archived = self.archived.min(SIZE.start_of(SIZE.segment_of(switch)));
        self.open_timeline(switch).await;
    }

    /// Archives all complete segments. In mode `async`, this may include commits that are lost later.
    pub async fn archive(&mut self) {
        let end = self.make_flushed().await;
        while SIZE.start_of(SIZE.segment_of(self.archived).next()) <= end {
            let name = segment_file_name_at(&self.timelines(), self.archived, SIZE);
            let content = fs::read(self.dir.path().join("wal").join(&name)).unwrap();
            let timeline = TimelineId::new(u32::from_str_radix(&name[..8], 16).unwrap());
            self.repository.put_segment(timeline, &name, content.into()).await.unwrap();
            self.archived = SIZE.start_of(SIZE.segment_of(self.archived).next());
        }
    }

    /// A copy of the node's WAL as it is now.
    pub async fn copy_wal(&self) -> TempDir {
        self.make_flushed().await;
        let copy = tempfile::tempdir().unwrap();
        for entry in fs::read_dir(self.dir.path().join("wal")).unwrap().map(Result::unwrap) {
            // Spares come and go in the background.
            if entry.path().is_file() && entry.path().extension().is_none_or(|extension| extension == "history") {
                fs::copy(entry.path(), copy.path().join(entry.file_name())).unwrap();
            }
        }
        copy
    }

    /// The directory of [`Self::move_wal`].
    pub fn moved_wal(&self) -> PathBuf {
        self.dir.path().join("moved")
    }

    /// Moves the archived WAL out of the repository, to where an `archive_command` could have copied it. Returns a command
    /// that reads it there.
    pub async fn move_wal(&self) -> String {
        let (wal, moved) = (self.stored("wal"), self.moved_wal());
        fs::create_dir(&moved).unwrap();
        for timeline in self.history.iter().map(|entry| entry.switch.timeline) {
            for name in self.repository.segments(timeline, None).await.unwrap() {
                let content = self.repository.get_segment(timeline, &name).await.unwrap().unwrap();
                fs::write(moved.join(name), content).unwrap();
            }
            let name = format!("{:08X}.history", timeline.get());
            fs::copy(wal.join(&name), moved.join(&name)).unwrap();
        }
        fs::remove_dir_all(wal).unwrap();
        format!("cp {}/%f %p", moved.display())
    }

    /// Copies the WAL into the repository up to its end, as `understudy wal receive` does.
    pub async fn receive_wal(&self) {
        let end = self.make_safe().await;
        self.receive_wal_until(end).await;
    }

    /// Copies the timeline history, and the WAL that the copy lacks up to `end`.
    pub async fn receive_wal_until(&self, end: Lsn) {
        let mut receiver = WalReceiver::open(self.repository.clone()).await.unwrap();
        let beginning = begin(self.engine.wal(), receiver.end(), Lsn::INVALID, &self.history).await.unwrap();
        receiver.begin(beginning.clone()).await.unwrap();
        let hold = self.engine.hold_wal("a copy", SIZE.log_start());
        let (messages, mut received) = mpsc::channel::<Result<_, _>>(1);
        let receiving = async {
            while receiver.end().is_none_or(|at| at.lsn < end) {
                let Chunk { start, bytes, .. } = received.recv().await.unwrap().unwrap();
                receiver.receive(start, bytes).await.unwrap();
            }
        };
        tokio::select! {
            sent = send_wal(&self.engine, &beginning, hold, &messages, |chunk| chunk) => panic!("{sent:?}"),
            () = receiving => {}
        }
        receiver.close().await.unwrap();
    }

    async fn make_flushed(&self) -> Lsn {
        let engine = self.engine.clone();
        tokio::task::spawn_blocking(move || engine.wal().flush().unwrap()).await.unwrap()
    }

    pub async fn back_up(&mut self) -> String {
        self.make_safe().await;
        let id = format!("20260101T{:06}Z", self.backups.len());
        let (engine, dir) = (self.engine.clone(), self.dir.path().join(&id));
        let to = dir.clone();
        let at = tokio::task::spawn_blocking(move || engine.store().checkpoint(&to).unwrap()).await.unwrap();
        let mut files = Vec::new();
        for file in checkpoint_files(&dir).unwrap() {
            files.push(self.store(&dir.join(&file.name), file.name.clone()).await);
        }
        let wal_prefix = match SIZE.offset_of(at.lsn) {
            0 => None,
            offset => {
                let name = segment_file_name_at(&self.timelines(), at.lsn, SIZE);
                let mut content = Vec::new();
                let segment = File::open(self.dir.path().join("wal").join(&name)).unwrap();
                segment.take(offset).read_to_end(&mut content).unwrap();
                let path = dir.join("prefix");
                fs::write(&path, content).unwrap();
                Some(self.store(&path, name).await)
            }
        };
        let manifest = BackupManifest {
            format_version: BackupManifest::FORMAT_VERSION,
            generation: Default::default(),
            cluster_version: self.version,
            is_suspect: false,
            id: id.clone(),
            label: String::new(),
            system_id: SYSTEM,
            segment_size: SIZE,
            node: "a".parse().unwrap(),
            started_us: 0,
            finished_us: 0,
            at,
            last_commit_us: self.last_time_us,
            history: self.history.clone(),
            settings: self.settings.clone(),
            access_revision: self.access_revision,
            files,
            wal_prefix,
        };
        self.repository.put_manifest(&manifest).await.unwrap();
        self.backups.push(manifest);
        id
    }

    async fn store(&self, path: &Path, name: String) -> FileEntry {
        let digest = hash_file(path, Algorithm::Sha256, &CancellationToken::new()).unwrap().finish();
        self.repository.put_object(digest, path).await.unwrap();
        FileEntry { name, size: path.metadata().unwrap().len(), digest }
    }

    /// What a cluster on `timelines` contains after the records that `includes` selects.
    pub fn content(&self, timelines: &TimelineHistory, includes: impl Fn(&Made) -> bool) -> Content {
        let mut content = Content::new();
        for made in self.made.iter().filter(|made| is_on(timelines, made.position) && includes(made)) {
            match made.change.clone() {
                Some((key, Some(value))) => drop(content.insert(key, (value, made.position))),
                Some((key, None)) => drop(content.remove(&key)),
                None => {}
            }
        }
        content
    }
}

/// The values and their versions.
pub type Content = BTreeMap<String, (String, Position)>;

pub fn is_on(timelines: &TimelineHistory, position: Position) -> bool {
    position.timeline <= timelines.latest() && timelines.position(position) == position.lsn
}

pub fn url_of(dir: &Path) -> String {
    format!("file://{}", dir.display())
}

/// Starts the new cluster in `dir` as its first server does, and returns its content.
pub async fn content_of(dir: PathBuf, system_id: SystemId, history: Vec<HistoryEntry>) -> Content {
    let engine = tokio::task::spawn_blocking(move || {
        let engine = open(&dir, system_id, Arc::new(SystemClock));
        let end = engine.wal().end();
        let mut history = history;
        history.push(promotion(TimelineId::new(end.timeline.get() + 1), end.lsn));
        engine.open_primary(&timeline_history(&history).unwrap(), end.lsn).unwrap();
        engine
    });
    read(&engine.await.unwrap())
}

/// Everything that is visible.
pub fn read(engine: &Engine) -> Content {
    let at = engine.visible().get().lsn;
    let (mut range, mut content) = (KeyRange::default(), Content::new());
    loop {
        let page = engine
            .scan(
                &understudy_store::Scan::new(range.clone(), PageLimit { entries_max: 1_000, bytes_max: 16 << 20 }),
                at,
            )
            .unwrap();
        for entry in page.entries {
            let text = |bytes: &Bytes| String::from_utf8(bytes.to_vec()).unwrap();
            content.insert(text(&entry.key), (text(&entry.value), entry.version));
        }
        match page.next {
            Some(next) => range.start = next,
            None => return content,
        }
    }
}

/// Restores everything at `url` as a copy, which waits for nobody.
pub fn copy_of(url: String) -> Request {
    Request { intent: Some(Intent::Copy), ..Request::everything(url) }
}
