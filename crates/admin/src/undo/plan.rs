//! Collects the history of each selected key from the WAL. It does no IO.
//!
//! A plan has only as many keys as fit into its memory. The next plan reads the same WAL for the keys that follow.
//!
//! A commit that must go back whole *ties* its selected keys. Those depend on each other, so they get one plan of their own, which
//! must fit. All other keys go back one by one, and may be any number.

use std::cell::LazyCell;
use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use aws_lc_rs::digest::{SHA256, digest};
use bytes::Bytes;
use understudy_api::v1;
use understudy_engine::{Writer, lock_keys};
use understudy_store::KeySet;
use understudy_types::lock_protocol::may_be_lock_key;
use understudy_types::{Lsn, RequestId};
use understudy_wal::{CommitRecord, DecodedRecord, Op, Record};

use super::bulk::is_bulk;
use super::key_history::{KeyHistory, KeyOutcome, Write};
use super::selection::{Selection, heading, is_in_series, keep_common};
use super::sources::Sources;

/// What a key costs in the map beyond its bytes, and each of its writes on average.
const ENTRY_BYTES: usize = 112;
const WRITE_BYTES: usize = 96;
/// So much of an undo's request ids depends only on where its selection begins.
const SCOPE_BYTES: usize = 7;

/// What an undo is asked to do.
#[derive(Default)]
pub(super) struct Order {
    pub selection: Selection,
    pub options: v1::UndoOptions,
    /// The keys to which other clusters subscribe.
    pub published: KeySet,
    /// `None` with `include_not_streaming`.
    pub sources: Option<Sources>,
}

impl Order {
    /// A copy has no lease, but a write to it may travel back to the source. There it frees a lock, or makes one that never ends.
    pub fn takes_copy_for_lock(&self, key: &[u8]) -> bool {
        !self.options.include_locks && self.published.contains(key) && may_be_lock_key(key)
    }
}

#[derive(Default)]
pub(super) struct Plan {
    pub order: Arc<Order>,
    pub keys: BTreeMap<Bytes, KeyHistory>,
    /// The keys before this one belong to earlier plans.
    start: Bytes,
    /// The first key that did not fit.
    pub next: Option<Bytes>,
    bytes: usize,
    bytes_max: usize,
    /// This and the following fields describe the whole selection.
    pub summary: v1::UndoPlan,
    pub common_prefix: Option<Bytes>,
    /// With `split_commits`: a selected commit would otherwise tie its keys.
    pub may_split: bool,
    tied: HashSet<Bytes>,
    tied_bytes: usize,
    /// This is the plan of [`Self::take_tied`], which knows `tied` from its start.
    is_of_tied: bool,
    /// Only in the plan of the tied keys: the commits that tie them, and those of them that must stay because they also have keys
    /// that are not selected.
    pub whole_commits: HashSet<Lsn>,
    pub cut: HashSet<Lsn>,
    /// `None` while nothing is selected.
    scope: Option<[u8; 16]>,
    first_request: Option<RequestId>,
}

impl Plan {
    pub fn new(order: Arc<Order>, start: Bytes, bytes_max: usize) -> Self {
        Self { order, start, bytes_max, ..Self::default() }
    }

    /// Whether the tied keys need more memory than one plan has.
    pub fn overflows(&self) -> bool {
        self.tied_bytes > self.bytes_max || (self.is_of_tied && (self.next.is_some() || self.bytes > self.bytes_max))
    }

    /// An empty plan for the tied keys, if there are any. It must see the same records as this one has. Call
    /// [`Self::take_key_outcomes`] first.
    pub fn take_tied(&mut self) -> Option<Self> {
        let tied = std::mem::take(&mut self.tied);
        let empty = Self::new(Arc::clone(&self.order), Bytes::new(), self.bytes_max);
        (!tied.is_empty()).then_some(Self { tied, is_of_tied: true, ..empty })
    }

    /// The series of the commits that undo the selection. It does not depend on how the bounds were given, so a call with
    /// positions continues one with times. A wider undo from the same commit is another series.
    pub fn own_series(&self) -> Option<RequestId> {
        let v1::UndoOptions { include_locks, include_subscribed, whole_commits, .. } = self.order.options;
        let is_single = self.order.selection.keys.as_single().is_some();
        let extent =
            format!("{} {is_single} {include_locks} {include_subscribed} {whole_commits}", self.summary.commits);
        let mut id = hash(extent.as_bytes());
        id[..SCOPE_BYTES].copy_from_slice(&self.scope?[..SCOPE_BYTES]);
        Some(RequestId::new(id))
    }

    /// Takes the keys that are not tied, each as a group of its own.
    pub fn take_key_outcomes(&mut self) -> impl Iterator<Item = KeyOutcome> + use<> {
        self.keys.retain(|key, _| !self.tied.contains(key));
        let keys = std::mem::take(&mut self.keys).into_iter().enumerate();
        keys.map(|(index, (key, history))| history.key_outcome(key, index, |_| false))
    }

    /// Must see every record from the beginning of the selection to the present, in order.
    pub fn note(&mut self, record: &DecodedRecord) {
        if let Record::Commit(commit) = &record.record
            && !commit.ops.is_empty()
        {
            self.note_commit(record, commit, &Writer::of(commit));
        }
    }

    fn note_commit(&mut self, record: &DecodedRecord, commit: &CommitRecord, writer: &Writer) {
        let order = Arc::clone(&self.order);
        let Order { selection, options, .. } = &*order;
        let is_own =
            commit.request_id.zip(self.scope).is_some_and(|(id, own)| id.as_bytes().starts_with(&own[..SCOPE_BYTES]));
        if is_own && is_in_series(commit, self.own_series()) {
            self.summary.begun.get_or_insert(record.position().into());
        }
        self.note_series(record.end, commit);

        let summary = selection.summarize(record).filter(|_| !is_own);
        let is_selected = summary.is_some();
        if let Some(summary) = summary {
            self.note_selected(record.end, commit, writer, summary);
        }

        let by = LazyCell::new(|| Arc::new(heading(record, commit, &selection.subscriptions)));
        let locks = LazyCell::new(|| lock_keys(commit));
        let is_copy = matches!(writer, Writer::Subscription(_));
        for (index, op) in commit.ops.iter().enumerate().filter(|(_, op)| selection.keys.contains(op.key())) {
            let key = op.key();
            if is_selected {
                self.add(op);
            }
            let Some(history) = self.keys.get_mut(key) else { continue };

            let run_start = || history.run_start(|_| false);
            let restored = match writer {
                Writer::Undo(befores) => befores.get(index).copied(),
                // Servers before 0.3.0 have not recorded it.
                Writer::Client if is_own => run_start(),
                Writer::Client | Writer::Expiry | Writer::Subscription(_) => None,
            };
            let write = match restored {
                Some(before) if !is_selected => Write::Undo(before),
                // A selected undo must count alike on all keys that it ties.
                Some(before) if !self.is_of_tied && run_start() == Some(before) => Write::Undo(before),
                None if !is_selected => Write::Other(Some(Arc::clone(&by))),
                None if is_copy && !options.include_subscribed => Write::Subscribed(Arc::clone(&by)),
                Some(_) | None => Write::Selected,
            };

            let is_copied_lock = is_copy && options.include_subscribed && order.takes_copy_for_lock(key);
            history.is_lock |= is_selected && !options.include_locks && (is_copied_lock || locks.contains(key));
            history.exists = matches!(op, Op::Put { .. });
            history.is_leased = matches!(op, Op::Put { meta, .. } if meta.lease().is_some());

            self.bytes -= bytes_of(key, history);
            history.push(record.end, write, self.is_of_tied);
            self.bytes += bytes_of(key, history);
            self.shrink();
        }
    }

    fn note_series(&mut self, lsn: Lsn, commit: &CommitRecord) {
        if let Some((id, first)) = commit.request_id.zip(self.first_request)
            && is_in_series(commit, Some(first))
        {
            let [id, first] = [id, first].map(|id| u128::from_be_bytes(*id.as_bytes()));
            self.summary.numbered_ids |= id.abs_diff(first) < RequestId::SERIES_STEP;
            self.summary.rest_of_series += u64::from(lsn > self.order.selection.until);
        }
    }

    fn note_selected(&mut self, lsn: Lsn, commit: &CommitRecord, writer: &Writer, summary: v1::CommitSummary) {
        let Order { selection, options, .. } = &*self.order;
        if self.summary.commits == 0 {
            self.summary.first = Some(summary.clone());
            self.first_request = commit.request_id;
            let head = format!("undo {lsn} {} ", selection.user);
            self.scope = Some(hash(&[head.as_bytes(), &selection.keys.start[..]].concat()));
        }

        let selected_keys = summary.puts + summary.deletes;
        let is_cut = *writer != Writer::Expiry && selected_keys < commit.ops.len() as u64;
        // The writes of a subscription stay on all their keys alike.
        let stays = matches!(writer, Writer::Subscription(_)) && !options.include_subscribed;
        let is_transaction = selected_keys > 1 && !stays && !is_bulk(commit, writer);
        let ties_keys = if options.whole_commits {
            is_cut || (selected_keys > 1 && *writer != Writer::Expiry)
        } else {
            is_transaction && !options.split_commits
        };

        if ties_keys && self.is_of_tied {
            self.whole_commits.insert(lsn);
            self.cut.extend((is_cut && options.whole_commits).then_some(lsn));
        } else if ties_keys {
            for key in commit.ops.iter().map(Op::key).filter(|key| selection.keys.contains(key)) {
                if self.tied.insert(Bytes::copy_from_slice(key)) {
                    self.tied_bytes += ENTRY_BYTES + key.len() + WRITE_BYTES;
                }
            }
        }

        self.may_split |= is_transaction && !ties_keys;
        self.summary.cut_commits += u64::from(is_cut);
        self.summary.commits += 1;
        self.summary.last = Some(summary);
        self.summary.begun = None;
    }

    fn add(&mut self, op: &Op) {
        let key = op.key();
        keep_common(self.common_prefix.get_or_insert_with(|| Bytes::copy_from_slice(key)), key);
        if self.is_of_tied && !self.tied.contains(key) {
            return;
        }
        if *key < self.start || self.next.as_ref().is_some_and(|next| key >= next) || self.keys.contains_key(key) {
            return;
        }

        // A copy does not keep the WAL in memory.
        let history = self.keys.entry(Bytes::copy_from_slice(key)).or_default();
        history.was_created = matches!(op, Op::Put { meta, .. } if !meta.created.is_valid());
        self.bytes += bytes_of(key, history);
    }

    fn shrink(&mut self) {
        while self.bytes > self.bytes_max
            && self.keys.len() > 1
            && let Some((last, history)) = self.keys.pop_last()
        {
            self.bytes -= bytes_of(&last, &history);
            self.next = Some(last);
        }
    }
}

fn bytes_of(key: &[u8], history: &KeyHistory) -> usize {
    ENTRY_BYTES + key.len() + history.write_count() * WRITE_BYTES
}

fn hash(bytes: &[u8]) -> [u8; 16] {
    *digest(&SHA256, bytes).as_ref().first_chunk().expect("32 bytes")
}

#[cfg(test)]
mod tests;
