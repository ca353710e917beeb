//! The options of one watch, and the translation of its events.

use std::time::Duration;

use prost::Message;
use tokio::time::Instant;
use understudy_database::watch::{Change, Event, Previous};
use understudy_engine::Item;
use understudy_etcd_api::etcdserverpb::watch_create_request::FilterType;
use understudy_etcd_api::etcdserverpb::{WatchCreateRequest, WatchResponse};
use understudy_etcd_api::mvccpb::event::EventType;
use understudy_etcd_api::mvccpb::{self, KeyValue};
use understudy_types::Position;
use understudy_wal::Op;

use crate::backend::{Revisions, key_value};

/// How long a watch that asks for progress stays silent. It is far below `history_retention`, so the watch can always resume.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// The events of a fragment, unless a single one is larger. It is etcd's default size of a request.
const FRAGMENT_BYTES_MAX: usize = 1536 << 10;
/// The tag and the length of an event in its answer, at most.
const FRAMING_BYTES: usize = 5;

pub(super) struct Watcher {
    /// The [`Revisions::base`] with which the watch began.
    pub base: i64,
    /// 0 if the watch began at the revision of its creation.
    start_revision: i64,
    wants_puts: bool,
    wants_deletes: bool,
    wants_fragments: bool,
    /// `None` if the watch does not ask for progress.
    progress_due: Option<Instant>,
}

impl Watcher {
    pub fn new(request: &WatchCreateRequest, base: i64) -> Self {
        let wants = |filter: FilterType| !request.filters.contains(&filter.into());
        Self {
            base,
            start_revision: request.start_revision,
            wants_puts: wants(FilterType::Noput),
            wants_deletes: wants(FilterType::Nodelete),
            wants_fragments: request.fragment,
            progress_due: request.progress_notify.then(|| Instant::now() + PROGRESS_INTERVAL),
        }
    }

    pub fn has_begun(&self, revision: i64) -> bool {
        revision >= self.start_revision
    }

    /// Removes the first commit from `batch` that lacks previous values which the client wants, and all after it. Returns its
    /// revision. etcd's API cannot say that they are missing.
    pub fn cut_incomplete(&self, revisions: &Revisions, batch: &mut Vec<Event>) -> Option<i64> {
        let is_incomplete = |event: &Event| {
            let Event::Commit { position, changes, .. } = event else { return false };
            let lacks = |change: &Change| matches!(change.previous, Previous::Omitted) && self.wants(&change.op);
            changes.iter().any(lacks) && self.has_begun(revisions.revision(position.lsn))
        };
        let first = batch.iter().position(is_incomplete)?;
        let revision = revisions.revision(batch[first].position().lsn);
        batch.truncate(first);
        Some(revision)
    }

    /// The revision and the events of the next answer. `None` if the client gets none.
    pub fn translate(&mut self, revisions: &Revisions, batch: Vec<Event>) -> Option<(i64, Vec<mvccpb::Event>)> {
        let revision = revisions.revision(batch.last()?.position().lsn);
        let mut events = Vec::new();
        for event in batch {
            if let Event::Commit { position, changes, .. } = event
                && self.has_begun(revisions.revision(position.lsn))
            {
                let wanted = changes.into_iter().filter(|change| self.wants(&change.op));
                events.extend(wanted.map(|change| event_of(revisions, position, change)));
            }
        }
        let now = Instant::now();
        let is_progress_due = self.has_begun(revision) && self.progress_due.is_some_and(|due| due <= now);
        if events.is_empty() && !is_progress_due {
            return None;
        }
        self.progress_due = self.progress_due.map(|_| now + PROGRESS_INTERVAL);
        Some((revision, events))
    }

    fn wants(&self, op: &Op) -> bool {
        match op {
            Op::Put { .. } => self.wants_puts,
            Op::Delete { .. } => self.wants_deletes,
        }
    }

    /// Splits a large answer, if the client has allowed that.
    pub fn fragments(&self, mut answer: WatchResponse) -> Vec<WatchResponse> {
        if !self.wants_fragments {
            return vec![answer];
        }
        let (mut fragments, mut events, mut bytes) = (Vec::new(), Vec::new(), 0);
        for event in std::mem::take(&mut answer.events) {
            let event_bytes = FRAMING_BYTES + event.encoded_len();
            if bytes > 0 && bytes + event_bytes > FRAGMENT_BYTES_MAX {
                fragments.push(WatchResponse { events: std::mem::take(&mut events), fragment: true, ..answer.clone() });
                bytes = 0;
            }
            bytes += event_bytes;
            events.push(event);
        }
        fragments.push(WatchResponse { events, ..answer });
        fragments
    }
}

/// A change by the commit that ends at `position`.
pub(crate) fn event_of(revisions: &Revisions, position: Position, change: Change) -> mvccpb::Event {
    let (kind, kv) = match change.op {
        Op::Put { key, value, meta } => {
            let item = Item { key, value, version: position, meta: meta.written_at(position.lsn), ttl: None };
            (EventType::Put, key_value(revisions, item))
        }
        Op::Delete { key } => {
            (EventType::Delete, KeyValue { key, mod_revision: revisions.revision(position.lsn), ..KeyValue::default() })
        }
    };
    let prev_kv = match change.previous {
        Previous::Entry(item) => Some(key_value(revisions, *item)),
        Previous::None | Previous::Omitted => None,
    };
    mvccpb::Event { r#type: kind.into(), kv: Some(kv), prev_kv }
}

#[cfg(test)]
mod tests {
    use understudy_types::{Lsn, TimelineId};

    use super::*;

    fn at(lsn: u64) -> Position {
        Position::new(TimelineId::new(1), Lsn::new(lsn))
    }

    /// A commit that puts one key and deletes another.
    fn commit(lsn: u64) -> Event {
        let ops = [Op::put("put".into(), "v".into()), Op::Delete { key: "deleted".into() }];
        let changes = ops.map(|op| Change { op, previous: Previous::None }).into();
        Event::Commit { position: at(lsn), time_us: 0, changes }
    }

    /// The revision of the answer, and the type and the revision of each event.
    fn answer(watcher: &mut Watcher, batch: Vec<Event>) -> Option<(i64, Vec<(EventType, i64)>)> {
        let (revision, events) = watcher.translate(&Revisions::default(), batch)?;
        Some((revision, events.into_iter().map(|event| (event.r#type(), event.kv.unwrap().mod_revision)).collect()))
    }

    #[test]
    fn filters_and_the_start_revision_select_the_events() {
        let watcher = |filters: &[i32]| {
            Watcher::new(&WatchCreateRequest { start_revision: 20, filters: filters.into(), ..Default::default() }, 0)
        };
        let select = |filters: &[i32]| answer(&mut watcher(filters), vec![commit(19), commit(20)]);
        let [put, delete] = [(EventType::Put, 20), (EventType::Delete, 20)];
        assert_eq!(select(&[7]), Some((20, vec![put, delete])));
        assert_eq!(select(&[FilterType::Noput.into()]), Some((20, vec![delete])));
        assert_eq!(select(&[FilterType::Nodelete.into()]), Some((20, vec![put])));
        assert_eq!(select(&[FilterType::Noput.into(), FilterType::Nodelete.into()]), None);
    }

    #[tokio::test(start_paused = true)]
    async fn progress_is_sent_after_a_silence_and_never_before_the_start() {
        let request = WatchCreateRequest { start_revision: 20, progress_notify: true, ..Default::default() };
        let (mut asking, mut other) = (Watcher::new(&request, 0), Watcher::new(&WatchCreateRequest::default(), 0));
        let progress = |watcher: &mut Watcher, lsn| answer(watcher, vec![Event::Progress(at(lsn))]);
        tokio::time::advance(PROGRESS_INTERVAL).await;
        assert_eq!([progress(&mut asking, 19), progress(&mut other, 20)], [None, None]);
        assert_eq!([progress(&mut asking, 20), progress(&mut asking, 21)], [Some((20, Vec::new())), None]);

        tokio::time::advance(PROGRESS_INTERVAL).await;
        assert!(answer(&mut asking, vec![commit(22)]).is_some());
        assert_eq!(progress(&mut asking, 23), None);
    }

    #[test]
    fn an_answer_is_split_between_events_and_only_on_request() {
        let split = |fragment: bool, kilobytes: &[usize]| {
            let kv = |size: &usize| KeyValue { value: vec![0; size << 10].into(), ..KeyValue::default() };
            let events = kilobytes.iter().map(|size| mvccpb::Event { kv: Some(kv(size)), ..Default::default() });
            let answer = WatchResponse { watch_id: 3, events: events.collect(), ..Default::default() };
            let parts = Watcher::new(&WatchCreateRequest { fragment, ..Default::default() }, 0).fragments(answer);
            assert!(parts.iter().all(|part| part.watch_id == 3));
            parts.iter().map(|part| (part.events.len(), part.fragment)).collect::<Vec<_>>()
        };
        assert_eq!(split(true, &[2_000, 700, 700, 700]), [(1, true), (2, true), (1, false)]);
        assert_eq!(split(false, &[2_000, 700, 700, 700]), [(4, false)]);
        assert_eq!(split(true, &[]), [(0, false)]);
    }
}
