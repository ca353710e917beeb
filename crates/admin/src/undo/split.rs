//! Finds a commit that an undo would split: some of its selected keys would go back, while a later write keeps others. It does
//! no IO.
//!
//! It needs only the keys that do not go back all the way, so a selection of any size can be checked while they are few.

use std::collections::HashMap;

use bytes::Bytes;
use understudy_engine::Writer;
use understudy_types::Lsn;
use understudy_types::text::shown;
use understudy_wal::{DecodedRecord, Record};

use super::key_history::KeyOutcome;
use super::selection::Selection;

const BYTES_MAX: usize = 32 << 20;
/// What a key costs in the map beyond its bytes.
const ENTRY_BYTES: usize = 80;

/// What becomes of the selected writes to one key.
struct Fate {
    kept_below: Lsn,
    back_from: Lsn,
}

#[derive(Default)]
pub(super) struct SplitFinder {
    /// All selected writes to other keys go back.
    fates: HashMap<Bytes, Fate>,
    bytes: usize,
    keeps_any: bool,
}

impl SplitFinder {
    /// Must see all selected keys, before the first call of [`Self::check`].
    pub fn note(&mut self, key_outcome: &KeyOutcome) {
        let KeyOutcome { key, before, outcome, kept_below, .. } = key_outcome;
        if outcome.is_none() && !kept_below.is_valid() {
            return;
        }

        self.keeps_any |= kept_below.is_valid();
        self.bytes += ENTRY_BYTES + key.len();
        if self.bytes <= BYTES_MAX {
            let back_from = if outcome.is_none() { *before } else { Lsn::MAX };
            self.fates.insert(key.clone(), Fate { kept_below: *kept_below, back_from });
        }
    }

    pub fn keeps_any(&self) -> bool {
        self.keeps_any
    }

    /// The error says how `record` would be split.
    pub fn check(&self, selection: &Selection, record: &DecodedRecord) -> Result<(), String> {
        let Record::Commit(commit) = &record.record else { return Ok(()) };
        // The keys that expire in one commit have nothing to do with each other.
        if commit.ops.len() < 2 || !selection.includes(record.end, commit) || Writer::of(commit) == Writer::Expiry {
            return Ok(());
        }
        if self.bytes > BYTES_MAX {
            return Err("too many keys were written since to tell whether it would split a commit".to_owned());
        }

        let keys = commit.ops.iter().map(|op| op.key()).filter(|key| selection.keys.contains(key));
        let kept = keys.clone().find(|key| self.fates.get(*key).is_some_and(|fate| record.end < fate.kept_below));
        let back = keys.clone().find(|key| self.fates.get(*key).is_none_or(|fate| record.end >= fate.back_from));
        let Some((kept, back)) = kept.zip(back) else { return Ok(()) };
        Err(format!(
            "it would split the commit at {}: {} would go back, while a later write keeps {}",
            record.position(),
            shown(&String::from_utf8_lossy(back)),
            shown(&String::from_utf8_lossy(kept))
        ))
    }
}
