//! Who has which slot, and since when a slot is idle. This is only in the primary's memory, and begins anew with each
//! timeline.
//!
//! Calls that change a slot or its consumer take turns, so no stream begins between the check of a call and its commit.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{OwnedMutexGuard, oneshot};
use tokio::time::Instant;
use understudy_api::error::{Reason, RpcError};
use understudy_engine::Catalog;
use understudy_types::{ReplicationName, TimelineId};

const CONSUMER_BYTES_MAX: usize = 64;

/// The text by which a consumer is known over its reconnections. Whoever knows it can act as that consumer, so no answer
/// to others and no log has it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConsumerId(String);

impl FromStr for ConsumerId {
    type Err = RpcError;

    fn from_str(text: &str) -> Result<Self, RpcError> {
        let is_allowed = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_');
        if (1..=CONSUMER_BYTES_MAX).contains(&text.len()) && text.bytes().all(is_allowed) {
            return Ok(Self(text.to_owned()));
        }
        let why = format!("the consumer is not valid; give 1 to {CONSUMER_BYTES_MAX} characters of a-z, 0-9 and _");
        Err(RpcError::invalid_argument(why))
    }
}

impl fmt::Display for ConsumerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Usage {
    /// The user and the address of the consumer.
    Active(String),
    Idle(Duration),
}

/// Clones share the state.
#[derive(Debug, Clone, Default)]
pub struct Consumers(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    timeline: TimelineId,
    streams: BTreeMap<ReplicationName, OpenStream>,
    /// The last use of each slot, or the time at which it was first seen.
    used: BTreeMap<ReplicationName, Instant>,
    /// The outages of this primary that `used` was corrected for.
    outage_time: Duration,
    turns: BTreeMap<ReplicationName, Weak<tokio::sync::Mutex<()>>>,
    streams_begun: u64,
}

/// Dropping it ends the stream with an error that may be retried.
#[derive(Debug)]
pub(super) struct OpenStream {
    number: u64,
    consumer: ConsumerId,
    by: String,
    end: oneshot::Sender<RpcError>,
}

impl OpenStream {
    pub fn end(self, error: RpcError) {
        // The stream may have ended for another reason.
        drop(self.end.send(error));
    }
}

impl Consumers {
    fn lock(&self, timeline: TimelineId) -> MutexGuard<'_, State> {
        let mut state = self.0.lock();
        if timeline > state.timeline {
            state.timeline = timeline;
            state.streams.clear();
            state.used.clear();
            state.outage_time = Duration::ZERO;
        }
        state
    }

    /// Waits until the earlier calls for this slot have ended.
    pub(super) async fn turn(
        &self,
        operation: &str,
        name: &ReplicationName,
        timeline: TimelineId,
        deadline: Instant,
    ) -> Result<SlotLock, RpcError> {
        let queue = {
            let turns = &mut self.lock(timeline).turns;
            turns.retain(|_, queue| queue.strong_count() > 0);
            let queue = turns.get(name).and_then(Weak::upgrade).unwrap_or_default();
            turns.insert(name.clone(), Arc::downgrade(&queue));
            queue
        };
        let busy = |_| RpcError::not_ready(operation, &format!("an earlier call for slot {name} has not ended"));
        let guard = tokio::time::timeout_at(deadline, queue.lock_owned()).await.map_err(busy)?;
        Ok(SlotLock { consumers: self.clone(), name: name.clone(), timeline, _guard: guard })
    }

    /// The slot must exist.
    pub(super) fn touch(&self, name: &ReplicationName, timeline: TimelineId) {
        self.lock(timeline).used.insert(name.clone(), Instant::now());
    }

    /// The slot must exist.
    pub(super) fn usage(&self, name: &ReplicationName, timeline: TimelineId) -> Usage {
        let mut state = self.lock(timeline);
        match state.streams.get(name) {
            Some(stream) => Usage::Active(stream.by.clone()),
            None => Usage::Idle(state.used.entry(name.clone()).or_insert_with(Instant::now).elapsed()),
        }
    }

    pub(super) fn forget_dropped(&self, catalog: &Catalog, timeline: TimelineId) {
        self.lock(timeline).used.retain(|name, _| catalog.slots.contains_key(name));
    }

    /// Takes new outages out of the idle times (INV-NO-COST). `outage_time` is the sum of all outages on this timeline.
    pub(super) fn discount_outages(&self, outage_time: Duration, timeline: TimelineId) {
        let mut state = self.lock(timeline);
        let new = outage_time.saturating_sub(state.outage_time);
        state.outage_time += new;

        let now = Instant::now();
        for used in state.used.values_mut() {
            *used = now.min(*used + new);
        }
    }

    pub(super) fn restart_idle_times(&self, timeline: TimelineId) {
        self.lock(timeline).used.clear();
    }
}

/// The exclusive right to change a slot or its consumer.
pub(super) struct SlotLock {
    consumers: Consumers,
    pub name: ReplicationName,
    timeline: TimelineId,
    _guard: OwnedMutexGuard<()>,
}

impl SlotLock {
    pub fn check_free_for(&self, consumer: Option<&ConsumerId>) -> Result<(), RpcError> {
        let state = self.consumers.lock(self.timeline);
        let other = state.streams.get(&self.name).filter(|stream| Some(&stream.consumer) != consumer);
        other.map_or(Ok(()), |stream| Err(RpcError::slot_active(&self.name, &stream.by)))
    }

    /// Makes `consumer` the consumer, in place of its earlier stream. The receiver tells why the new stream must end.
    pub fn hold(&self, consumer: ConsumerId, by: String) -> (Hold, oneshot::Receiver<RpcError>) {
        let (end, ended) = oneshot::channel();
        let mut state = self.consumers.lock(self.timeline);
        state.streams_begun += 1;
        let (number, name) = (state.streams_begun, self.name.clone());
        // An error that may be retried would let two processes with one text replace each other for ever.
        let message = format!("the stream of slot {name} was replaced by one of {by} with the same consumer");
        if let Some(earlier) = state.streams.insert(name.clone(), OpenStream { number, consumer, by, end }) {
            earlier.end(RpcError::new(Reason::SlotActive, message).with("name", &name));
        }
        (Hold { consumers: self.consumers.clone(), name, timeline: self.timeline, number }, ended)
    }

    pub fn release(&self, consumer: &ConsumerId) {
        let mut state = self.consumers.lock(self.timeline);
        if state.streams.get(&self.name).is_some_and(|stream| stream.consumer == *consumer) {
            state.streams.remove(&self.name);
            state.used.insert(self.name.clone(), Instant::now());
        }
    }

    /// Removes all that is known of the slot, and returns its stream.
    pub fn forget(&self) -> Option<OpenStream> {
        let mut state = self.consumers.lock(self.timeline);
        state.used.remove(&self.name);
        state.streams.remove(&self.name)
    }
}

/// Dropping it frees the slot.
pub(super) struct Hold {
    consumers: Consumers,
    name: ReplicationName,
    timeline: TimelineId,
    number: u64,
}

impl Drop for Hold {
    fn drop(&mut self) {
        let mut state = self.consumers.lock(self.timeline);
        if state.streams.get(&self.name).is_some_and(|stream| stream.number == self.number) {
            state.streams.remove(&self.name);
            state.used.insert(self.name.clone(), Instant::now());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_outage_is_taken_out_of_the_idle_time_once() {
        let consumers = Consumers::default();
        let name: ReplicationName = "s".parse().unwrap();
        consumers.touch(&name, TimelineId::FIRST);
        tokio::time::advance(Duration::from_secs(10)).await;

        for (outage_s, idle_s) in [(0, 10), (7, 3), (7, 3), (20, 0)] {
            consumers.discount_outages(Duration::from_secs(outage_s), TimelineId::FIRST);
            assert_eq!(consumers.usage(&name, TimelineId::FIRST), Usage::Idle(Duration::from_secs(idle_s)));
        }
    }
}
