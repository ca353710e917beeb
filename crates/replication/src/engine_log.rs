//! Connects the engine to this crate: as the log that a walsender reads, and as the log that a walreceiver appends to.
//!
//! A sealed engine receives WAL only for a fetch, after [`Engine::allow_fetch`].

use bytes::Bytes;
use tokio::sync::watch;
use understudy_engine::{Engine, Mark};
use understudy_types::{Lsn, NodeId, Position, SystemId, TimelineHistory, WatchExt};
use understudy_wal::segment::FORMAT_VERSION;

use crate::hooks::Source;
use crate::log::{LogError, LogSink};
use crate::message::WalFormat;
use crate::receiver::LogPositions;

impl WalFormat {
    pub fn of(engine: &Engine) -> Self {
        Self { version: FORMAT_VERSION, segment_size: engine.wal().segment_size() }
    }
}

impl Source {
    pub fn of(engine: &Engine, node: NodeId) -> Self {
        let system_id: SystemId = engine.wal().system_id();
        Self { system_id, format: WalFormat::of(engine), node, wal: engine.wal().clone(), safe: engine.safe() }
    }
}

impl LogSink for Engine {
    fn positions(&self) -> LogPositions {
        // The order of these reads ensures applied <= flushed <= written.
        let applied = self.visible().get().lsn;
        let flushed = self.wal().flushed().get();
        let written = self.wal().written().get();
        LogPositions { timeline: self.wal().history().latest(), end: self.wal().end().lsn, written, flushed, applied }
    }

    fn receive(&self, start: Lsn, bytes: Bytes) -> Result<Lsn, LogError> {
        Engine::receive(self, start, bytes).map_err(LogError::new)
    }

    fn mark(&self, marks: &[Mark]) {
        Engine::mark(self, marks);
    }

    fn begin_timeline(&self, history: &TimelineHistory) -> Result<(), LogError> {
        Engine::begin_timeline(self, history).map_err(LogError::new)
    }

    fn flush(&self) -> Result<Lsn, LogError> {
        self.wal().flush().map_err(LogError::new)
    }

    fn advance_safe(&self, lsn: Lsn) {
        Engine::advance_safe(self, lsn);
    }

    fn take_was_read(&self) -> bool {
        Engine::take_was_read(self)
    }

    fn written(&self) -> watch::Receiver<Lsn> {
        self.wal().written()
    }

    fn flushed(&self) -> watch::Receiver<Lsn> {
        self.wal().flushed()
    }

    fn visible(&self) -> watch::Receiver<Position> {
        Engine::visible(self)
    }
}
