//! A client that lists the keys and then follows their changes, from one node after the other.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tonic::Status;
use understudy_api::error::Reason;
use understudy_api::v1;
use understudy_types::{Lsn, WatchExt};

use super::{Client, is_final, position};
use crate::applications::generate::{COUNTER, key, prefix};
use crate::applications::watches::{Message, Stream};
use crate::applications::{EXPIRING, MODELLED, Rule};
use crate::history::Consistency;
use crate::node_client::refusal;
use crate::workload::RETRY_PAUSE;

/// A watcher leaves a node that is silent for this time.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(2);
/// The possible numbers of messages after which a watcher moves to the next node.
pub(super) const MESSAGES: [usize; 4] = [2, 10, 30, 100];
/// The possible pauses before that. After a long one, the watcher must catch up from the WAL.
const PAUSES_MS: [u64; 4] = [0, 0, 0, 1_500];

pub(super) type Last = watch::Receiver<Option<Lsn>>;

pub(super) fn has_reached(stream: &Stream, last: &Last) -> bool {
    last.get().is_some_and(|last| stream.end().lsn >= last)
}

impl Client {
    pub(super) async fn watch_until(mut self, last: Last, return_previous: bool) {
        while let Some((start, expiring)) = self.list(Consistency::Eventual).await {
            let mut stream = Stream { start, expiring, return_previous, ..Stream::default() };
            let is_over = self.follow(&mut stream, &last).await;
            // The last LSN is invalid if the final reads have failed.
            stream.is_complete = is_over && last.get() != Some(Lsn::INVALID);
            self.session.recorder.with(|history| history.applications.streams.push(stream));
            if is_over {
                return;
            }
            self.count("watch position gone");
        }
    }

    /// Returns `false` if the position of the stream is gone. That is legitimate with a short `history_retention`.
    async fn follow(&mut self, stream: &mut Stream, last: &Last) -> bool {
        let mut refusals = 0;
        while !has_reached(stream, last) {
            self.session.move_on();
            let received = stream.messages.len();
            let outcome = self.follow_one_node(stream, last).await;
            if stream.messages.len() > received {
                self.count("watch resumed");
            }
            if stream.messages[received..].iter().any(|message| !message.changes.is_empty()) {
                refusals = 0;
            }
            let Err(status) = outcome else {
                let pause = Duration::from_millis(self.random.pick(&PAUSES_MS));
                sleep(if self.session.should_run() { pause } else { RETRY_PAUSE }).await;
                continue;
            };
            match refusal(&status).map(|error| error.reason) {
                // Another node may have kept more.
                Some(Reason::PositionTooOld) if refusals + 1 < self.session.nodes.len() => {
                    refusals += 1;
                }
                Some(Reason::PositionTooOld) => return false,
                Some(reason) if is_final(reason) => {
                    let text = format!("a watch after {} is refused: {:?}", stream.end(), status.message());
                    self.notice(Rule::Answered, text);
                    return false;
                }
                Some(_) | None => {}
            }
            sleep(self.session.pause / 2).await;
        }
        true
    }

    async fn follow_one_node(&mut self, stream: &mut Stream, last: &Last) -> Result<(), Status> {
        let (name, node) = self.session.nodes[self.session.believed].clone();
        // The counter matches twice, and must be sent once.
        let keys = vec![prefix(MODELLED), key(COUNTER), prefix(EXPIRING)];
        let after = Some(stream.end().into());
        let mut messages =
            node.watch(v1::WatchRequest { keys, after, return_previous: stream.return_previous }).await?;
        for _ in 0..self.random.pick(&MESSAGES) {
            let Ok(message) = timeout(SILENCE_MAX, messages.message()).await else { break };
            let message = message?.ok_or_else(|| Status::unavailable("the watch has ended"))?;
            let (received, position) = (self.now(), position(message.position));
            stream.messages.push(Message { received, node: name.clone(), position, changes: message.changes });
            if has_reached(stream, last) {
                break;
            }
        }
        Ok(())
    }
}
