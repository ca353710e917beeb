//! The writes to one key since its first selected one, and how far the key goes back.
//!
//! It goes back to its state before the unbroken run of selected writes with which its history ends. With `S` for a selected
//! write, `o` for any other, and `u` for the undo of the write before it:
//!
//! ```text
//! o S S      gets the state that o has left
//! S o S      the same: o is later work, and stays. So does the effect of the first S
//! S o        is left alone, even if o has written what S did
//! S o u      gets the state before S: a write and its undo cancel out
//! ```

use std::sync::Arc;

use bytes::Bytes;
use understudy_api::v1::{self, UndoOutcome};
use understudy_types::Lsn;

/// Of a longer history, the older half is forgotten. Only an undo that has reached back into it could have used it.
const WRITES_MAX: usize = 256;

#[derive(Debug, Clone)]
pub(super) enum Write {
    Selected,
    /// Selected, but it stays because a subscription has made it.
    Subscribed(Arc<v1::CommitSummary>),
    /// `None` stands for forgotten writes.
    Other(Option<Arc<v1::CommitSummary>>),
    /// It has restored the state before the commit at this LSN.
    Undo(Lsn),
}

#[derive(Debug, Default)]
pub(super) struct KeyHistory {
    /// The oldest first.
    writes: Vec<(Lsn, Write)>,
    pub is_lock: bool,
    /// By the first write.
    pub was_created: bool,
    /// After the last write.
    pub exists: bool,
    pub is_leased: bool,
}

/// What becomes of one key.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct KeyOutcome {
    pub key: Bytes,
    /// The key goes back to its state before the commit at this LSN, unless it has an outcome already.
    pub before: Lsn,
    /// `None` until the sequencer has decided.
    pub outcome: Option<UndoOutcome>,
    /// See [`understudy_engine::OldState::group`].
    pub group: usize,
    pub changed_by: Option<Arc<v1::CommitSummary>>,
    pub effect_remains: bool,
    pub is_leased: bool,
}

impl Write {
    fn is_selected(&self) -> bool {
        matches!(self, Self::Selected | Self::Subscribed(_))
    }
}

impl KeyHistory {
    /// The first of consecutive writes of one kind stands for all, except for the selected ones with `keeps_all`.
    pub fn push(&mut self, lsn: Lsn, write: Write, keeps_all: bool) {
        match (self.writes.last(), &write) {
            (Some((_, Write::Selected)), Write::Selected) if !keeps_all => return,
            (Some((_, Write::Other(_))), Write::Other(_)) | (Some((_, Write::Subscribed(_))), Write::Subscribed(_)) => {
                return;
            }
            // Most keys have one write.
            (None, _) => self.writes.reserve_exact(1),
            (Some(_), _) => {}
        }

        if self.writes.len() >= WRITES_MAX && !keeps_all {
            self.writes.drain(2..WRITES_MAX / 2);
            self.writes[1].1 = Write::Other(None);
        }
        self.writes.push((lsn, write));
    }

    pub fn write_count(&self) -> usize {
        self.writes.len()
    }

    /// The writes that no undo has taken back, the newest first.
    pub fn effective(&self) -> impl Iterator<Item = &(Lsn, Write)> {
        let mut end = Lsn::MAX;
        self.writes.iter().rev().filter(move |(lsn, write)| {
            if *lsn >= end {
                return false;
            }
            let Write::Undo(before) = write else { return true };
            end = *before;
            false
        })
    }

    /// The first commit of the run that can be taken back.
    pub fn run_start(&self, is_kept: impl Fn(Lsn) -> bool) -> Option<Lsn> {
        let run = self.effective().take_while(|(lsn, write)| matches!(write, Write::Selected) && !is_kept(*lsn));
        run.last().map(|(lsn, _)| *lsn)
    }

    /// A lock that was taken and released has left nothing to undo.
    pub fn is_past_lock(&self) -> bool {
        self.is_lock && self.was_created && !self.exists
    }

    /// `is_kept` names the selected commits that must stay.
    pub fn key_outcome(&self, key: Bytes, group: usize, is_kept: impl Fn(Lsn) -> bool) -> KeyOutcome {
        let start = self.run_start(is_kept).filter(|_| !self.is_lock);
        let mut changed_by = None;
        let outcome = match self.effective().next().map(|(_, write)| write) {
            _ if start.is_some() => None,
            _ if self.is_past_lock() || self.ends_undone() => Some(UndoOutcome::AlreadyDone),
            None | Some(Write::Undo(_)) => Some(UndoOutcome::AlreadyDone),
            Some(Write::Selected) if self.is_lock => Some(UndoOutcome::LockKey),
            Some(Write::Selected) => Some(UndoOutcome::CommitKept),
            Some(Write::Subscribed(commit)) => {
                changed_by = Some(Arc::clone(commit));
                Some(UndoOutcome::Subscribed)
            }
            Some(Write::Other(commit)) => {
                changed_by.clone_from(commit);
                Some(UndoOutcome::Changed)
            }
        };

        let remains = |(lsn, write): &(Lsn, Write)| write.is_selected() && start.is_none_or(|start| *lsn < start);
        KeyOutcome {
            key,
            before: start.unwrap_or(self.writes[0].0),
            outcome,
            group,
            changed_by,
            effect_remains: !self.is_past_lock() && self.effective().any(remains),
            is_leased: self.is_leased,
        }
    }

    /// Whether the last write has taken back a selected one.
    fn ends_undone(&self) -> bool {
        let Some((_, Write::Undo(before))) = self.writes.last() else { return false };
        self.writes.iter().any(|(lsn, write)| lsn == before && write.is_selected())
    }
}

impl KeyOutcome {
    pub fn leave(&mut self, why: UndoOutcome) {
        self.outcome = Some(why);
        self.effect_remains = true;
    }
}
