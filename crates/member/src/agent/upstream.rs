//! What this node sends to other nodes: WAL and copies of its data.
//!
//! The agent sets when WAL is available and which timeline is served, and the walsenders read it here. Acknowledgements
//! go directly to the sync list of the timeline that is served. Connections of an earlier timeline are unknown there
//! and ignored. A standby serves the timeline that it follows, and the acknowledgements that it gets count for nothing.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use understudy_backup::base_backup::create::TransferProgress;
use understudy_backup::checkpoint::DataSource;
use understudy_backup::seed::SeedHooks;
use understudy_engine::Mark;
use understudy_replication::{SenderSettings, ServingTimeline, Source, StandbyInfo, UpstreamHooks};
use understudy_rules::health::observation::StreamState;
use understudy_rules::state::MemberKind;
use understudy_rules::sync::{AckPosition, ConnectionId};
use understudy_types::{Incarnation, Lsn, NodeId, NodeName, TimelineHistory, TimelineId, WatchExt};

use crate::agent::sync_list::SyncListHandle;
use crate::mesh::admission::PeerFilter;

struct ServedTimeline {
    timeline: ServingTimeline,
    /// `None` on a standby.
    sync: Option<SyncListHandle>,
}

#[derive(Default)]
struct State {
    source: Option<Source>,
    data_source: Option<DataSource>,
    /// The timeline for which this node is completely sealed; zero without a seal.
    sealed_for: TimelineId,
    served: Option<ServedTimeline>,
    /// Only members may connect.
    members: BTreeMap<NodeId, (NodeName, MemberKind)>,
    next_connection: u64,
    /// A backup has ended when its sender is dropped.
    backups: Vec<(BackupDestination, watch::Receiver<TransferProgress>)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BackupDestination {
    /// That of `archive_url`.
    Repository,
    Client,
}

/// Called before a piece of WAL is sent to a standby, with the time at which reading it began. Returns the traced
/// commits in it.
pub type SendObserver = Box<dyn Fn(NodeId, Range<Lsn>, Instant) -> Vec<Mark> + Send + Sync>;

/// After this time, the next attempt of the standby ends a damaged segment.
const SWITCH_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(5);

pub struct Upstream {
    state: Mutex<State>,
    serving_begins: watch::Sender<()>,
    history: watch::Sender<Arc<TimelineHistory>>,
    sender_settings: watch::Sender<SenderSettings>,
    on_send: SendObserver,
    /// Without one, every process of a member may stream.
    gate: Option<Arc<PeerFilter>>,
}

impl Default for Upstream {
    fn default() -> Self {
        Self::new(Box::new(|_, _, _| Vec::new()), None)
    }
}

impl Upstream {
    pub fn new(on_send: SendObserver, gate: Option<Arc<PeerFilter>>) -> Self {
        Self {
            state: Mutex::default(),
            serving_begins: watch::Sender::default(),
            history: watch::Sender::default(),
            sender_settings: watch::Sender::new(SenderSettings::default()),
            on_send,
            gate,
        }
    }

    /// Called when the engine is open.
    pub fn set_source(&self, source: Source) {
        self.state.lock().source = Some(source);
    }

    /// Sets the data that other nodes and backups can copy; `None` if there is none.
    pub fn set_data_source(&self, source: Option<DataSource>) {
        self.state.lock().data_source = source;
    }

    /// Returns the progress of a new base backup, which this node reports until the sender is dropped.
    pub fn track_backup(&self, destination: BackupDestination) -> watch::Sender<TransferProgress> {
        let (sender, progress) = watch::channel(TransferProgress::default());
        self.state.lock().backups.push((destination, progress));
        sender
    }

    /// The base backups that are running.
    pub fn backups(&self) -> Vec<(BackupDestination, TransferProgress)> {
        let mut state = self.state.lock();
        state.backups.retain(|(_, progress)| progress.has_changed().is_ok());
        state.backups.iter().map(|(destination, progress)| (*destination, progress.get())).collect()
    }

    /// Called before the engine is closed.
    pub fn clear_source(&self) {
        let mut state = self.state.lock();
        (state.source, state.data_source) = (None, None);
    }

    /// Called with every new cluster state.
    pub fn learn(&self, history: TimelineHistory, members: BTreeMap<NodeId, (NodeName, MemberKind)>) {
        self.state.lock().members = members;
        self.history.send_if_modified(|known| {
            let changed = **known != history;
            *known = Arc::new(history);
            changed
        });
    }

    pub fn history_watch(&self) -> watch::Receiver<Arc<TimelineHistory>> {
        self.history.subscribe()
    }

    /// The new settings apply to walsenders that start after this call.
    pub fn set_sender_settings(&self, settings: SenderSettings) {
        self.sender_settings.send_if_modified(|present| std::mem::replace(present, settings) != settings);
    }

    pub fn sender_settings_watch(&self) -> watch::Receiver<SenderSettings> {
        self.sender_settings.subscribe()
    }

    /// Starts to serve the latest timeline of `history`, which this node has opened, or follows without a sync list.
    pub fn serve(&self, history: TimelineHistory, sync: Option<SyncListHandle>) {
        self.stop_serving();
        let timeline = ServingTimeline { history, ended: CancellationToken::new() };
        self.state.lock().served = Some(ServedTimeline { timeline, sync });
        self.serving_begins.send_replace(());
    }

    /// Stops serving the timeline and ends all its streams.
    pub fn stop_serving(&self) {
        if let Some(served) = self.state.lock().served.take() {
            served.timeline.ended.cancel();
        }
    }

    /// Sets the timeline for which this node is completely sealed; zero without a seal.
    pub fn set_sealed_for(&self, timeline: TimelineId) {
        self.state.lock().sealed_for = timeline;
    }

    /// The sync list of the served timeline; `None` if this node is not its primary.
    pub fn sync(&self) -> Option<SyncListHandle> {
        self.state.lock().served.as_ref().and_then(|served| served.sync.clone())
    }
}

impl UpstreamHooks for Upstream {
    fn source(&self) -> Option<Source> {
        self.state.lock().source.clone()
    }

    fn serving(&self) -> Option<ServingTimeline> {
        self.state.lock().served.as_ref().map(|served| served.timeline.clone())
    }

    fn serving_begins(&self) -> watch::Receiver<()> {
        self.serving_begins.subscribe()
    }

    fn sealed_for(&self) -> TimelineId {
        self.state.lock().sealed_for
    }

    fn history(&self) -> TimelineHistory {
        TimelineHistory::clone(&self.history.get())
    }

    fn is_member(&self, node: NodeId) -> bool {
        self.state.lock().members.contains_key(&node)
    }

    fn is_non_voter(&self, node: NodeId) -> bool {
        self.state.lock().members.get(&node).is_some_and(|(_, kind)| !kind.gets_vote())
    }

    fn has_rival(&self, node: NodeId, incarnation: Incarnation) -> bool {
        self.gate.as_ref().is_some_and(|gate| gate.has_rival(node, incarnation))
    }

    fn name_of(&self, node: NodeId) -> String {
        self.state.lock().members.get(&node).map_or_else(|| node.to_string(), |(name, _)| name.to_string())
    }

    fn on_damaged_wal(&self, standby: NodeId, at: Lsn) -> bool {
        let (source, sync) = {
            let state = self.state.lock();
            (state.data_source.clone(), state.served.as_ref().and_then(|served| served.sync.clone()))
        };
        let Some(DataSource { engine, .. }) = source else { return false };
        if sync.is_none_or(|sync| sync.status().counts_on(standby)) {
            engine.note_unreadable_wal(&format!("a standby needs WAL that is damaged at {at}"));
            return false;
        }
        // A seed contains WAL only from the segment of its own position on, so the damaged segment must end first.
        let (size, visible) = (engine.wal().segment_size(), engine.visible().get().lsn);
        if size.segment_of(at) >= size.segment_of(visible) {
            if size.segment_of(at) == size.segment_of(engine.wal().end().lsn) {
                let deadline = tokio::time::Instant::now() + SWITCH_TIMEOUT;
                tokio::spawn(async move { engine.switch_segment(deadline).await });
            }
            return false;
        }
        // After a flush of the store, the next recovery does not need the damaged WAL either.
        tokio::task::spawn_blocking(move || {
            if let Err(error) = engine.store().flush() {
                tracing::error!(
                    error = &error as &dyn std::error::Error,
                    "cannot flush the store: the next start may need damaged wal"
                );
            }
        });
        true
    }

    fn connected(&self, standby: StandbyInfo) -> Option<ConnectionId> {
        let mut state = self.state.lock();
        let served = state.served.as_ref().filter(|served| served.timeline.history.latest() == standby.timeline)?;
        let sync = served.sync.clone();
        state.next_connection += 1;
        let id = ConnectionId::new(state.next_connection);
        drop(state);
        if let Some(sync) = sync {
            sync.on_connected(id, standby);
        }
        Some(id)
    }

    fn state(&self, connection: ConnectionId, state: StreamState) {
        if let Some(sync) = self.sync() {
            sync.on_stream_state(connection, state);
        }
    }

    fn sent(&self, connection: ConnectionId, sent: Lsn) {
        if let Some(sync) = self.sync() {
            sync.on_sent(connection, sent);
        }
    }

    fn sending(&self, standby: NodeId, piece: Range<Lsn>, read_began: Instant) -> Vec<Mark> {
        (self.on_send)(standby, piece, read_began)
    }

    fn is_only_flush_awaited(&self) -> bool {
        self.sync().is_some_and(|sync| sync.is_only_flush_awaited())
    }

    fn ack(&self, connection: ConnectionId, position: AckPosition) {
        if let Some(sync) = self.sync() {
            sync.on_ack(connection, position);
        }
    }

    fn disconnected(&self, connection: ConnectionId) {
        if let Some(sync) = self.sync() {
            sync.on_disconnected(connection);
        }
    }
}

impl SeedHooks for Upstream {
    fn data_source(&self) -> Option<DataSource> {
        self.state.lock().data_source.clone()
    }

    fn is_member(&self, node: NodeId) -> bool {
        UpstreamHooks::is_member(self, node)
    }

    fn is_non_voter(&self, node: NodeId) -> bool {
        UpstreamHooks::is_non_voter(self, node)
    }
}
