use bytes::Bytes;
use understudy_api::convert::timestamp_from_micros;
use understudy_api::v1;
use understudy_backup::repository::{access_text, placeholder};
use understudy_engine::{Action, EngineConfig, Write};
use understudy_rules::access::{Access, Caller};
use understudy_rules::settings::Settings;
use understudy_rules::state::{ClusterState, HistoryEntry, Member, MemberKind, Tags};
use understudy_store::{RocksConfig, RocksStore};
use understudy_types::{DurabilityLevel, Incarnation, NodeId, SystemId, TimelineId, TimelineSwitch};
use understudy_wal::{Op, RealFiles};

use super::*;
use crate::permit::tests::{stranger, with_access_control};

const ME: NodeId = NodeId::new(1);
const SYSTEM: SystemId = SystemId::new(7);

async fn open_primary(dir: &std::path::Path, history: &[HistoryEntry]) -> Engine {
    let store = RocksStore::open(&RocksConfig::new(dir.join("store"), SYSTEM)).unwrap();
    let config = EngineConfig::new(dir, SYSTEM);
    let engine = Engine::open(config, Arc::new(RealFiles), Arc::new(store), Arc::new(SystemClock)).unwrap();
    let timelines = understudy_rules::state::timeline_history(history).unwrap();
    engine.open_primary(&timelines, history[0].safe_lsn).unwrap();
    let never = Duration::from_secs(600);
    engine.set_confirmed_until(Some(SystemClock.boot_time() + never));
    let put = Op::put(Bytes::from_static(b"key"), Bytes::new());
    let write = Write::new(Action::commit(vec![put]), DurabilityLevel::Local);
    engine.submit([write]).remove(0).outcome(tokio::time::Instant::now() + never).await.unwrap();
    let end = engine.wal().flush().unwrap();
    engine.advance_safe(end);
    engine.visible().wait_for(|visible| visible.lsn >= end).await.unwrap();
    engine
}

/// The service of a node whose data and repository are in `dir`, and what reports the disk space and the view.
async fn service(dir: &std::path::Path) -> (Backups, watch::Sender<DiskSpace>, watch::Sender<Arc<NodeView>>) {
    let switch_lsn = EngineConfig::new(dir, SYSTEM).segment_size.log_start();
    let history = vec![HistoryEntry {
        switch: TimelineSwitch { timeline: TimelineId::FIRST, parent: TimelineId::NONE, switch_lsn },
        safe_lsn: switch_lsn,
        node: ME,
        incarnation: Incarnation::new(1),
        reason: "a test".to_owned(),
        time_ms: 0,
        rewind: None,
    }];
    let engine = open_primary(dir, &history).await;
    let tags = Tags::default();
    let me =
        Member { name: "a".parse().unwrap(), address: String::new(), voter: true, kind: MemberKind::Regular, tags };
    let settings = Settings { archive_url: format!("file://{}", dir.display()), ..Settings::default() };
    let cluster =
        ClusterState { system_id: SYSTEM, members: [(ME, me)].into(), history, settings, ..ClusterState::default() };
    let upstream = Arc::new(Upstream::default());
    upstream.set_data_source(Some(DataSource { engine, node: ME, wal_dir: dir.join("wal") }));
    let space = watch::Sender::new(DiskSpace::default());
    let (views, view) =
        watch::channel(Arc::new(NodeView { cluster: Arc::new(cluster), is_member: true, ..NodeView::starting(ME) }));
    let service = Backups {
        authorizer: Authorizer { view, applied: watch::channel(Arc::default()).1 },
        upstream,
        checkpoints: Arc::new(Checkpoints::new(dir)),
        space: space.subscribe(),
        slots: StreamLimit::new(|| 1),
        problems: TaskProblems::default(),
        facts: watch::Sender::default(),
        upload_bytes: 0,
        last_start: Arc::default(),
        drain: CancellationToken::new(),
        stop: CancellationToken::new(),
    };
    (service, space, views)
}

async fn last_of<M>(mut stream: Stream<M>) -> Result<M, Status> {
    let mut last = None;
    while let Some(message) = stream.recv().await {
        last = Some(message);
    }
    last.expect("a message")
}

async fn next_users(stream: &mut Stream<v1::ReceiveWalResponse>) -> Bytes {
    loop {
        let message = stream.recv().await.expect("a message").expect("no refusal yet");
        if let Some(v1::receive_wal_response::Event::Users(users)) = message.event {
            return users;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_has_the_start_time_of_the_request_and_an_id_of_its_own() {
    let dir = tempfile::tempdir().unwrap();
    let (service, _space, _views) = service(dir.path()).await;
    for id in ["20010909T014640Z", "20010909T014641Z"] {
        let start_time = Some(timestamp_from_micros(1_000_000_000_000_000));
        let request = v1::CreateBackupRequest { start_time, ..v1::CreateBackupRequest::default() };
        let answers = service.create_backup(&Caller::Server, request).await.unwrap();
        let last = last_of(answers).await.unwrap().event;
        let Some(v1::create_backup_response::Event::Finished(backup)) = last else { panic!("no backup: {last:?}") };
        assert_eq!((backup.id.as_str(), backup.start_time), (id, start_time));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_of_the_wal_learns_of_new_users_and_ends_and_frees_its_slot_when_the_caller_loses_the_right() {
    let dir = tempfile::tempdir().unwrap();
    let (service, _space, views) = service(dir.path()).await;
    let mut stream = service.receive_wal(&stranger(), v1::ReceiveWalRequest::default()).await.unwrap();
    stream.recv().await.expect("the beginning").unwrap();
    assert!(service.slots.take().is_err());

    let mut state = ClusterState::clone(&views.get().cluster);
    state.access = Arc::new(Access { revision: 1, removed_users: vec!["bob".parse().unwrap()], ..Access::default() });
    views.send_modify(|view| Arc::make_mut(view).cluster = Arc::new(state.clone()));
    assert_eq!(next_users(&mut stream).await, access_text(&placeholder(&state.access)));

    state.access = Arc::new(Access { revision: 2, ..Access::clone(&with_access_control(&state).access) });
    views.send_modify(|view| Arc::make_mut(view).cluster = Arc::new(state.clone()));
    assert_eq!(next_users(&mut stream).await, access_text(&state.access));
    assert_eq!(last_of(stream).await.unwrap_err().code(), tonic::Code::Unauthenticated);
    assert!(service.slots.take().is_ok());
    let again = service.fetch_backup(&stranger(), v1::FetchBackupRequest::default());
    assert_eq!(again.unwrap_err().code(), tonic::Code::Unauthenticated);
}
