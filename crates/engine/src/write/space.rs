//! What a commit does to a full disk (INV-WAY-OUT). Its writes decide that, not the call that has asked for them, so every
//! API gets the same answer, and only the branch that a transaction takes counts.

use understudy_rules::resources::disk::SpaceUse;
use understudy_wal::{CommitRecord, Op};

use crate::tables::{self, StoredPrepared};
use crate::write::request::Action;

/// `action` is `None` for a plain commit.
pub(crate) fn use_of(record: &CommitRecord, action: Option<&Action>) -> SpaceUse {
    match action {
        None | Some(Action::Txn(_) | Action::Merge(_)) => use_of_writes(&record.ops),
        Some(Action::Prepare { .. }) => use_of_writes(&prepared_writes(record)),
        Some(action) if action.needs_space() => SpaceUse::Adds,
        Some(_) => SpaceUse::Upkeep,
    }
}

fn use_of_writes(writes: &[Op]) -> SpaceUse {
    if writes.is_empty() {
        SpaceUse::Neutral
    } else if writes.iter().all(|op| matches!(op, Op::Delete { .. })) {
        SpaceUse::Frees
    } else {
        SpaceUse::Adds
    }
}

fn prepared_writes(record: &CommitRecord) -> Vec<Op> {
    match record.system.iter().find(|op| tables::global_id_of(op.key()).is_some()) {
        Some(Op::Put { value, .. }) => StoredPrepared::decode(value.clone()).expect("it was just encoded").writes,
        Some(Op::Delete { .. }) | None => Vec::new(),
    }
}
