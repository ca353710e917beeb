//! Gives keys an earlier state back, unless they have changed since the caller has looked.
//!
//! A precondition on the present value would miss a key that was created and deleted again. The precondition here is that the
//! key has no later version at all, and a deletion is a version. The store keeps all of them above the GC horizon.

use bytes::Bytes;
use understudy_store::{Space, Store, Values};
use understudy_types::{LeaseId, Lsn};
use understudy_wal::{CommitRecord, Expiry, Op};

use crate::expiry::leases;
use crate::tables;
use crate::txn::TxnSize;
use crate::txn::locks::Locks;
use crate::write::draft::{Draft, Halt};
use crate::write::request::{Author, Refusal};

/// Each key is decided alone, so one that must stay does not stop the others.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Revert {
    /// A key that was written or deleted after this LSN stays as it is.
    pub checked: Lsn,
    /// Each key at most once.
    pub keys: Vec<OldState>,
    pub is_dry_run: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OldState {
    pub key: Bytes,
    /// `None` if the key did not exist.
    pub value: Option<(Bytes, Expiry)>,
}

/// What a [`Revert`] does to one key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reverted {
    Restored,
    Deleted,
    /// The deadline of the old value has passed, so the key is deleted.
    Expired,
    /// The same for a key that does not exist.
    AlreadyExpired,
    AlreadyAbsent,
    Changed,
    LeaseEnded,
    ForeignLease,
    Locked,
}

impl Reverted {
    pub fn writes(self) -> bool {
        matches!(self, Self::Restored | Self::Deleted | Self::Expired)
    }
}

impl OldState {
    pub fn bytes(&self) -> usize {
        self.key.len() + self.value.as_ref().map_or(0, |(value, _)| value.len())
    }

    /// For a key that is neither changed nor locked.
    fn decide(&self, draft: &mut Draft<'_>, exists: bool, author: &Author, now_ms: u64) -> Result<Reverted, Halt> {
        Ok(match self.value {
            None if exists => Reverted::Deleted,
            None => Reverted::AlreadyAbsent,
            Some((_, Expiry::At(deadline_ms))) if deadline_ms < now_ms && exists => Reverted::Expired,
            Some((_, Expiry::At(deadline_ms))) if deadline_ms < now_ms => Reverted::AlreadyExpired,
            Some((_, Expiry::Never | Expiry::At(_))) => Reverted::Restored,
            Some((_, Expiry::Lease(id))) => match leases::read(draft, id)?.filter(|lease| lease.ending.is_none()) {
                Some(lease) if author.may_use(&lease.user, lease.user_id) => Reverted::Restored,
                Some(_) => Reverted::ForeignLease,
                None => Reverted::LeaseEnded,
            },
        })
    }
}

impl Revert {
    pub fn size(&self) -> TxnSize {
        TxnSize { bytes: self.keys.iter().map(OldState::bytes).sum(), parts: self.keys.len() }
    }

    pub(crate) fn run(
        &self,
        draft: &mut Draft<'_>,
        store: &dyn Store,
        locks: &Locks,
        author: &Author,
        now_ms: u64,
    ) -> Result<Vec<Reverted>, Halt> {
        let mut outcomes = Vec::with_capacity(self.keys.len());
        for old in &self.keys {
            let present = draft.get(Space::User, &old.key, Values::Omit)?;
            let last_write = match &present {
                Some(present) => present.version.lsn,
                None => draft.last_write(&old.key)?,
            };
            let outcome = if last_write > self.checked {
                Reverted::Changed
            } else if locks.against_write(&old.key, draft).is_some() {
                Reverted::Locked
            } else {
                old.decide(draft, present.is_some(), author, now_ms)?
            };
            outcomes.push(outcome);
            if self.is_dry_run || !outcome.writes() {
                continue;
            }

            if let (Reverted::Restored, Some((value, expiry))) = (outcome, &old.value) {
                if let Expiry::At(_) = expiry {
                    draft.store_clock(now_ms)?;
                }
                draft.put(&old.key, present.as_ref(), value.clone(), *expiry);
            } else {
                draft.set(&old.key, present.map(|present| present.meta), None);
            }
        }

        // This comes after the reads, during which the store may have dropped deletions.
        if store.horizon().versions_below > self.checked {
            return Err(Refusal::HistoryGone(self.checked).into());
        }
        Ok(outcomes)
    }
}

/// The leases that a commit removes. Their ids can be granted again.
pub fn removed_leases(commit: &CommitRecord) -> impl Iterator<Item = LeaseId> {
    commit.system.iter().filter(|op| matches!(op, Op::Delete { .. })).filter_map(|op| tables::lease_of(op.key()))
}
