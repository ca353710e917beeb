//! The consumer of a logical slot. It confirms, reconnects, and sometimes forgets its position as if it had crashed.

use std::time::Duration;

use tokio::time::{sleep, timeout};
use tonic::Status;
use understudy_api::error::Reason;
use understudy_api::v1;
use understudy_types::{Lsn, Position};

use super::watcher::{Last, MESSAGES, SILENCE_MAX, has_reached};
use super::{Client, is_final, position, request_id};
use crate::applications::generate::{COUNTER, key, prefix};
use crate::applications::slots::{Event, Slot};
use crate::applications::watches::{Message, Stream};
use crate::applications::{MODELLED, Rule};
use crate::node_client::{NodeClient, refusal};

const CONSUMER: &str = "consumer";
/// The possible pauses between two connections. During a long one, only the slot keeps the WAL.
const PAUSES_MS: [u64; 6] = [0, 0, 0, 0, 1_500, 8_000];

struct Consumer {
    name: String,
    slot: Slot,
    /// The index of the present stream in the events; `None` after a restart.
    stream: Option<usize>,
    /// The highest position that it has sent for confirmation.
    confirmed: Lsn,
}

impl Consumer {
    fn stream(&mut self) -> Option<&mut Stream> {
        match self.slot.events.get_mut(self.stream?)? {
            Event::Began(stream) => Some(stream),
            Event::Confirmed { .. } => None,
        }
    }

    fn position(&mut self) -> Option<Position> {
        self.stream().map(|stream| stream.end())
    }

    fn has_reached(&mut self, last: &Last) -> bool {
        self.stream().is_some_and(|stream| has_reached(stream, last))
    }

    fn receive(&mut self, node: &str, received: u64, response: v1::ConsumeResponse) {
        let end = position(response.position);
        let Some(stream) = self.stream() else {
            self.stream = Some(self.slot.events.len());
            return self.slot.events.push(Event::Began(Stream { start: end, ..Stream::default() }));
        };
        let change = |v1::SlotChange { key, value, info, .. }| v1::Change { key, value, info, ..v1::Change::default() };
        let commits = response.commits.into_iter();
        let commits =
            commits.map(|commit| (position(commit.position), commit.changes.into_iter().map(change).collect()));
        let message = |(position, changes)| Message { received, node: node.to_owned(), position, changes };
        stream.messages.extend(commits.chain([(end, Vec::new())]).map(message));
    }

    async fn confirm(&mut self, node: &NodeClient, is_lazy: bool) -> Result<(), Status> {
        let Some(confirmed) = self.position() else { return Ok(()) };
        self.confirmed = self.confirmed.max(confirmed.lsn);
        let request = v1::AdvanceSlotRequest {
            name: self.name.clone(),
            position: Some(confirmed.into()),
            consumer: if is_lazy { CONSUMER.to_owned() } else { String::new() },
            ..v1::AdvanceSlotRequest::default()
        };
        let outcome = node.advance_slot(request).await;
        let answer = outcome.as_ref().ok().map(|response| position(response.confirmed));
        self.slot.events.push(Event::Confirmed { position: confirmed, is_lazy, answer });
        outcome.map(drop)
    }
}

impl Client {
    pub(super) async fn consume_until(mut self, last: Last) {
        let mut has_lost = false;
        while let Some(mut consumer) = self.create_slot().await {
            self.consume(&mut consumer, &last).await;
            let Consumer { name, slot, .. } = consumer;
            let is_lost = slot.is_lost;
            self.session.recorder.with(|history| history.applications.slots.push(slot));
            let request = v1::DropSlotRequest {
                request_id: request_id(),
                name,
                consumer: CONSUMER.to_owned(),
                ..Default::default()
            };
            let dropped = self.insist(request, |node, request| async move { node.drop_slot(request).await }).await;
            has_lost |= is_lost;
            if !is_lost || dropped.is_err() {
                break;
            }
        }
        // All nodes know the settings by now, and nobody raises this one again.
        if has_lost && let Ok(reply) = self.insist((), |node, ()| async move { node.show_settings().await }).await {
            let keeps_none = |setting: &v1::Setting| setting.name == "max_slot_wal_keep_size" && setting.value == "0";
            let may_lose = reply.response.settings.iter().any(keeps_none);
            self.session.recorder.with(|history| history.applications.may_lose_slots |= may_lose);
        }
    }

    async fn create_slot(&mut self) -> Option<Consumer> {
        let name = format!("slot_{}", self.session.value().replace('-', "_"));
        // The counter matches twice, and must be sent once.
        let keys = vec![prefix(MODELLED), key(COUNTER)];
        let request =
            v1::CreateSlotRequest { request_id: request_id(), name: name.clone(), keys, ..Default::default() };
        let reply = self.insist(request, |node, request| async move { node.create_slot(request).await }).await.ok()?;
        let slot = Slot { created: position(reply.response.position), ..Slot::default() };
        Some(Consumer { name, confirmed: slot.created.lsn, slot, stream: None })
    }

    /// Returns at the last commit, when the slot is lost, or after a violation.
    async fn consume(&mut self, consumer: &mut Consumer, last: &Last) {
        while !consumer.has_reached(last) {
            let Err(status) = self.consume_at_one_node(consumer, last).await else {
                if self.session.should_run() {
                    sleep(Duration::from_millis(self.random.pick(&PAUSES_MS))).await;
                    consumer.stream = consumer.stream.filter(|_| self.random.pick(&[true, true, false]));
                }
                continue;
            };
            let refusal = refusal(&status);
            let is_overtaken = consumer.position().is_some_and(|position| position.lsn < consumer.confirmed);
            match refusal.as_ref().map(|error| error.reason) {
                Some(Reason::SlotLost) => {
                    consumer.slot.is_lost = true;
                    return;
                }
                // The primary has not noticed the end of the last stream yet, or an old request has reached it late.
                Some(Reason::SlotActive) => {}
                // A confirmation from before the restart has taken effect late.
                Some(Reason::PositionTooOld) if is_overtaken => consumer.stream = None,
                Some(reason) if is_final(reason) => {
                    let text = format!("the consumer at {:?} is refused: {:?}", consumer.position(), status.message());
                    return self.notice(Rule::Answered, text);
                }
                Some(_) | None => {}
            }
            // Failovers are the moments at which a slot could move.
            consumer.stream = consumer.stream.filter(|_| self.random.pick(&[true, true, true, false]));
            self.session.try_next_node(refusal.as_ref()).await;
        }
    }

    async fn consume_at_one_node(&mut self, consumer: &mut Consumer, last: &Last) -> Result<(), Status> {
        let (name, node) = self.session.nodes[self.session.believed].clone();
        if self.random.pick(&[true, false, false, false]) {
            consumer.confirm(&node, false).await?;
        }
        let (slot, after) = (consumer.name.clone(), consumer.position().map(Into::into));
        let request = v1::ConsumeRequest { name: slot, consumer: CONSUMER.to_owned(), after, ..Default::default() };
        let mut messages = node.consume(request).await?;
        let confirms = self.random.pick(&[true, true, false]);
        for _ in 0..self.random.pick(&MESSAGES) {
            let message = timeout(SILENCE_MAX, messages.message()).await;
            let message = message.map_err(|_| Status::unavailable("the node sends no progress"))??;
            consumer.receive(&name, self.now(), message.ok_or_else(|| Status::unavailable("the stream has ended"))?);
            if consumer.has_reached(last) {
                break;
            }
            if confirms && self.random.pick(&[true, false, false, false, false]) {
                consumer.confirm(&node, true).await?;
            }
        }
        Ok(())
    }
}
