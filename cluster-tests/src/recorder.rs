//! Records the operations of the workload's clients and counts their progress.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;
use understudy_api::v1;
use understudy_types::{Position, TimelineId};

use crate::history::{Acknowledgement, Consistency, Expected, History, Nanos, Read, Write, WriteOutcome};
use crate::node_client::{NodeClient, put_request, random_request_id, refusal};
use crate::pace;

/// The acknowledgements on one timeline, without repeated ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Acknowledged {
    pub first: Nanos,
    pub last: Nanos,
    pub count: u64,
}

#[derive(Debug, Clone, Default)]
pub struct Progress {
    pub acknowledged: BTreeMap<TimelineId, Acknowledged>,
    /// The number of successful linearizable reads.
    pub reads: u64,
    /// The number of successful eventual reads.
    pub eventual_reads: u64,
}

impl Progress {
    /// The number of acknowledged commits on all timelines.
    pub fn commits(&self) -> u64 {
        self.acknowledged.values().map(|on_timeline| on_timeline.count).sum()
    }

    /// The latest timeline with an acknowledgement.
    pub fn timeline(&self) -> TimelineId {
        self.acknowledged.keys().next_back().copied().unwrap_or_default()
    }
}

/// The recorder that all clients of a test share.
#[derive(Debug)]
pub struct Recorder {
    began: Instant,
    history: Mutex<History>,
    progress: watch::Sender<Progress>,
}

impl Recorder {
    pub(crate) fn new() -> Self {
        Self { began: Instant::now(), history: Mutex::default(), progress: watch::Sender::default() }
    }

    pub(crate) fn progress(&self) -> watch::Receiver<Progress> {
        self.progress.subscribe()
    }

    /// The time since the start of the recording.
    pub fn now(&self) -> Nanos {
        u64::try_from(self.began.elapsed().as_nanos()).expect("a test is shorter than 584 years")
    }

    pub(crate) fn with<T>(&self, change: impl FnOnce(&mut History) -> T) -> T {
        change(&mut self.history.lock())
    }

    pub(crate) fn count(&self, event: &'static str) {
        self.with(|history| *history.applications.events.entry(event).or_default() += 1);
    }

    pub(crate) fn write(&self, write: Write) {
        if let Some(acknowledgement) = write.acknowledgement() {
            let (position, returned) = (acknowledgement.position, write.returned);
            self.progress.send_modify(|progress| {
                if position.timeline > progress.timeline() {
                    pace::hurry();
                }
                if !acknowledgement.already_done {
                    let first = Acknowledged { first: returned, last: returned, count: 0 };
                    let seen = progress.acknowledged.entry(position.timeline).or_insert(first);
                    seen.last = seen.last.max(returned);
                    seen.first = seen.first.min(returned);
                    seen.count += 1;
                }
            });
        }
        self.with(|history| history.writes.push(write));
    }

    fn read(&self, read: Read) {
        self.progress.send_modify(|progress| match read.consistency {
            Consistency::Linearizable => progress.reads += 1,
            Consistency::Eventual => progress.eventual_reads += 1,
        });
        self.with(|history| history.reads.push(read));
    }

    /// Reads one key from one node and records the read if it succeeds.
    pub async fn read_at(
        &self,
        node: &str,
        client: &NodeClient,
        key: &str,
        consistency: Consistency,
    ) -> Result<Read, tonic::Status> {
        let read = read(self, node, client, key, consistency).await?;
        self.read(read.clone());
        Ok(read)
    }

    /// Sends one commit to one node, without retries, and records its outcome.
    pub async fn put_at(
        &self,
        client: &NodeClient,
        key: &str,
        value: &str,
    ) -> Result<v1::CommitResponse, tonic::Status> {
        let invoked = self.now();
        let answer = client.commit(put_request(random_request_id(), key.as_bytes(), value.as_bytes())).await;
        let outcome = match &answer {
            Ok(response) => acknowledged(response, invoked),
            Err(status) if refusal(status).is_some_and(|error| !error.reason.may_have_taken_effect()) => {
                WriteOutcome::Refused
            }
            Err(_) => WriteOutcome::Unknown,
        };
        let (key, value) = (key.to_owned(), value.to_owned());
        self.write(Write { invoked, returned: self.now(), key, value, expected: Expected::Anything, outcome });
        answer
    }
}

pub(crate) fn acknowledged(response: &v1::CommitResponse, sent: Nanos) -> WriteOutcome {
    let position = response.position.map(Position::from).unwrap_or_default();
    WriteOutcome::Acknowledged(Acknowledgement {
        node: response.node_id.clone(),
        position,
        already_done: response.already_done,
        sent,
    })
}

pub(crate) fn wire_consistency(consistency: Consistency) -> v1::Consistency {
    match consistency {
        Consistency::Linearizable => v1::Consistency::Linearizable,
        Consistency::Eventual => v1::Consistency::Eventual,
    }
}

/// Reads one key from one node without recording the read.
pub async fn read(
    recorder: &Recorder,
    node: &str,
    client: &NodeClient,
    key: &str,
    consistency: Consistency,
) -> Result<Read, tonic::Status> {
    let asked = wire_consistency(consistency);
    let invoked = recorder.now();
    let answer = client.get(key.as_bytes(), asked).await?;
    let returned = recorder.now();
    let version = answer.version.map(Position::from).unwrap_or_default();
    let seen = answer.value.map(|value| (String::from_utf8_lossy(&value).into_owned(), version));
    let read_position = answer.read_position.map(Position::from).unwrap_or_default();
    Ok(Read { invoked, returned, key: key.to_owned(), consistency, node: node.to_owned(), seen, read_position })
}

#[cfg(test)]
mod tests {
    use understudy_types::{Lsn, WatchExt};

    use super::*;

    #[test]
    fn progress_counts_per_timeline_and_ignores_repeated_outcomes() {
        let recorder = Recorder::new();
        let write = |timeline: u32, lsn: u64, returned: Nanos, already_done: bool| {
            let position = Position::new(TimelineId::new(timeline), Lsn::new(lsn));
            let acknowledgement = Acknowledgement { node: "a".to_owned(), position, already_done, sent: 0 };
            let outcome = WriteOutcome::Acknowledged(acknowledgement);
            Write {
                invoked: 0,
                returned,
                key: "k".to_owned(),
                value: lsn.to_string(),
                expected: Expected::Anything,
                outcome,
            }
        };
        recorder.write(write(1, 10, 5, false));
        recorder.write(write(1, 20, 9, false));
        recorder.write(write(2, 30, 12, false));
        recorder.write(write(1, 15, 14, true));
        let progress = recorder.progress.get();
        assert_eq!((progress.commits(), progress.timeline()), (3, TimelineId::new(2)));
        assert_eq!(progress.acknowledged[&TimelineId::FIRST], Acknowledged { first: 5, last: 9, count: 2 });
    }
}
