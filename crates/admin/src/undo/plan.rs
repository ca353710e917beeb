//! Decides from the WAL what becomes of each selected key. It does no IO.
//!
//! A key goes back to its state before the unbroken run of selected writes with which its history ends. With `S` for a selected
//! write, and `o` for any other:
//!
//! ```text
//! o S S      gets the state that o has left
//! S o S      the same: o is later work, and stays
//! S o        is left alone, even if o has written what S did
//! ```
//!
//! A plan has only as many keys as fit into its memory. The next plan reads the same WAL for the keys that follow.

use std::collections::BTreeMap;

use aws_lc_rs::digest::{SHA256, digest};
use bytes::Bytes;
use understudy_api::v1;
use understudy_types::{Lsn, RequestId};
use understudy_wal::{CommitRecord, DecodedRecord, Record};

use super::selection::{Selection, is_in_series, keep_common};

/// What a key costs in the map beyond its bytes.
const ENTRY_BYTES: usize = 112;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fate {
    /// The key gets its state from before the commit at this LSN.
    RevertBefore(Lsn),
    Changed,
    /// By an earlier call.
    Undone,
}

pub(super) struct Plan {
    pub selection: Selection,
    pub keys: BTreeMap<Bytes, Fate>,
    /// The keys before this one belong to earlier plans.
    start: Bytes,
    /// The first key that did not fit.
    pub next: Option<Bytes>,
    bytes: usize,
    bytes_max: usize,
    /// This and the following fields describe the whole selection.
    pub summary: v1::UndoPlan,
    pub common_prefix: Option<Bytes>,
    /// The series of the commits that undo the selection. `None` while nothing is selected.
    pub own_series: Option<RequestId>,
    first_request: Option<RequestId>,
}

impl Plan {
    pub fn new(selection: Selection, start: Bytes, bytes_max: usize) -> Self {
        Self {
            selection,
            keys: BTreeMap::new(),
            start,
            next: None,
            bytes: 0,
            bytes_max,
            summary: v1::UndoPlan::default(),
            common_prefix: None,
            own_series: None,
            first_request: None,
        }
    }

    /// Must see every record from the beginning of the selection to the present, in order.
    pub fn note(&mut self, record: &DecodedRecord) {
        let Record::Commit(commit) = &record.record else { return };
        let is_own = is_in_series(commit, self.own_series);
        if is_own {
            self.summary.begun.get_or_insert(record.position().into());
        } else if let Some(summary) = self.selection.summarize(record) {
            return self.note_selected(record.end, commit, summary);
        } else if record.end > self.selection.until
            && !commit.ops.is_empty()
            && is_in_series(commit, self.first_request)
        {
            self.summary.rest_of_series += 1;
        }

        for op in &commit.ops {
            if let Some(fate) = self.keys.get_mut(op.key()) {
                *fate = if is_own && *fate != Fate::Changed { Fate::Undone } else { Fate::Changed };
            }
        }
    }

    fn note_selected(&mut self, lsn: Lsn, commit: &CommitRecord, summary: v1::CommitSummary) {
        if self.summary.commits == 0 {
            self.summary.first = Some(summary.clone());
            self.first_request = commit.request_id;
            self.own_series = Some(series_of(&self.selection, lsn));
        }
        self.summary.commits += 1;
        self.summary.last = Some(summary);

        for op in &commit.ops {
            let key = op.key();
            if !key.starts_with(&self.selection.prefix) {
                continue;
            }
            keep_common(self.common_prefix.get_or_insert_with(|| Bytes::copy_from_slice(key)), key);
            match self.keys.get_mut(key) {
                Some(Fate::RevertBefore(_)) => {}
                Some(fate) => *fate = Fate::RevertBefore(lsn),
                None => self.add(key, lsn),
            }
        }
    }

    fn add(&mut self, key: &Bytes, lsn: Lsn) {
        if *key < self.start || self.next.as_ref().is_some_and(|next| key >= next) {
            return;
        }
        // A copy does not keep the WAL in memory.
        self.keys.insert(Bytes::copy_from_slice(key), Fate::RevertBefore(lsn));
        self.bytes += ENTRY_BYTES + key.len();

        while self.bytes > self.bytes_max
            && self.keys.len() > 1
            && let Some((last, _)) = self.keys.pop_last()
        {
            self.bytes -= ENTRY_BYTES + last.len();
            self.next = Some(last);
        }
    }
}

/// It does not depend on how the bounds were given, so a call with positions continues one with times.
fn series_of(selection: &Selection, first: Lsn) -> RequestId {
    let head = format!("undo {first} {} ", selection.user);
    let hash = digest(&SHA256, &[head.as_bytes(), &selection.prefix[..]].concat());
    RequestId::new(*hash.as_ref().first_chunk().expect("32 bytes"))
}

#[cfg(test)]
mod tests;
