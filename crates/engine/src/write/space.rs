//! What a commit does to a full disk (INV-WAY-OUT). Its writes decide that, not the call that has asked for them, so every
//! API gets the same answer, and only the branch that a transaction takes counts.

use understudy_rules::resources::disk::SpaceUse;
use understudy_wal::{CommitRecord, Op};

use crate::tables::{self, StoredPrepared};
use crate::write::request::Action;

pub(crate) fn use_of(record: &CommitRecord, action: &Action) -> SpaceUse {
    if let Action::Commit(_) | Action::Txn(_) | Action::Merge(_) | Action::Revert(_) = action {
        use_of_writes(&record.ops)
    } else if let Action::Prepare { .. } = action {
        use_of_writes(&prepared_writes(record))
    } else if action.needs_space() {
        SpaceUse::Adds
    } else {
        SpaceUse::Upkeep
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
