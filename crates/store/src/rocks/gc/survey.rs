//! Estimates from the [samples](super::samples) where the garbage is, and rewrites those parts.
//!
//! When the horizon passes a sample, one lookup tells how much garbage the entry has left. The results add up until they
//! reach the share of a part at which it is rewritten. A load that leaves no garbage therefore costs only these lookups.
//! Scans also report the garbage that they step over.
//!
//! The estimate only chooses the parts: [`Part::examine`] decides.

use std::sync::atomic::Ordering;
use std::time::Instant;

use rocksdb::{DB, ReadTier};

use crate::key;
use crate::rocks::gc::findings::Findings;
use crate::rocks::gc::parts::{Part, has_room, join, parts};
use crate::rocks::gc::samples::{Kind, Sample};
use crate::rocks::shared::Shared;
use crate::rocks::tuning::{
    COMPACTION_BYTES_PER_STEP, GARBAGE_BYTES_MIN, GARBAGE_ENTRIES_MIN, GARBAGE_SHARE, REQUESTS_GARBAGE_SHARE,
    SURVEY_PAUSE_MAX, SURVEY_PAUSE_MIN, SWEEPER_PAUSE_FACTOR,
};
use crate::rocks::{META_HORIZON, decode_horizon, options, requests, writable};

#[derive(Debug)]
pub(crate) struct Survey {
    /// The index is the number of the [`Trigger`].
    findings: [Findings; 4],
    resume_at: Instant,
}

/// A reason to rewrite a part, and the unit of its findings.
#[derive(Debug, Clone, Copy)]
enum Trigger {
    /// Steps of scans over garbage. The part is rewritten when they have cost as much as the rewrite will.
    ScanSteps,
    VersionBytes,
    /// They slow scans down, however little space they take.
    DeletedKeys,
    RequestBytes,
}

impl Survey {
    pub(crate) fn new(now: Instant) -> Self {
        Self { findings: Default::default(), resume_at: now }
    }

    /// Does nothing during the pause after the last work.
    pub(crate) fn step(&mut self, db: &DB, shared: &Shared) -> Result<(), rocksdb::Error> {
        let began = Instant::now();
        if began < self.resume_at {
            return Ok(());
        }

        let scan_steps = std::mem::take(&mut *shared.scan_steps());
        self.of(Trigger::ScanSteps).add_all(scan_steps);
        let horizon = shared.applied.get();
        let samples =
            [Kind::Put, Kind::Deletion, Kind::Request].map(|kind| shared.samples().take_passed(kind, horizon));
        let has_findings = Trigger::ALL.into_iter().any(|trigger| self.of(trigger).total() >= trigger.amount_min());
        if !has_findings && samples.iter().all(Vec::is_empty) {
            return Ok(());
        }

        let done = self
            .add_samples(db, shared, samples)
            .and_then(|()| Trigger::ALL.into_iter().try_for_each(|trigger| self.collect(db, shared, trigger)));

        let garbage_bytes = self.of(Trigger::VersionBytes).total() + self.of(Trigger::RequestBytes).total();
        shared.garbage_bytes.store(garbage_bytes, Ordering::Relaxed);
        self.resume_at =
            Instant::now() + (began.elapsed() * SWEEPER_PAUSE_FACTOR).clamp(SURVEY_PAUSE_MIN, SURVEY_PAUSE_MAX);
        done
    }

    fn of(&mut self, trigger: Trigger) -> &mut Findings {
        &mut self.findings[trigger as usize]
    }

    fn add_samples(&mut self, db: &DB, shared: &Shared, samples: [Vec<Sample>; 3]) -> Result<(), rocksdb::Error> {
        let [puts, deletions, ids] = samples;
        let id_bytes = ids.iter().map(|id| id.weight() * (id.encoded.len() + requests::STORED_BYTES) as u64).sum();
        self.of(Trigger::RequestBytes).add(Vec::new(), id_bytes);

        for deletion in &deletions {
            self.of(Trigger::DeletedKeys).add(deletion.encoded.clone(), deletion.weight());
        }
        for (key, bytes) in look_up(db, shared, puts.into_iter().chain(deletions))? {
            self.of(Trigger::VersionBytes).add(key, bytes);
        }
        Ok(())
    }

    /// Rewrites the suspects that do contain garbage. The findings of a part stay if there is an error or no room.
    fn collect(&mut self, db: &DB, shared: &Shared, trigger: Trigger) -> Result<(), rocksdb::Error> {
        if self.of(trigger).total() < trigger.amount_min() {
            return Ok(());
        }
        let suspects = trigger.suspects(self.of(trigger), parts(db.path(), trigger.family(), &db.live_files()?));
        if suspects.is_empty() {
            return Ok(());
        }
        persist_horizon(db, shared)?;

        // Scans have paid for the rewrite already, so any garbage is enough.
        let share = if matches!(trigger, Trigger::ScanSteps) { u64::MAX } else { GARBAGE_SHARE };
        let mut worthwhile = Vec::new();
        for mut part in suspects.into_iter().take_while(|_| !shared.stopping()) {
            if part.examine(db, shared, share, |_, _| {})? {
                worthwhile.push(part);
            } else {
                self.of(trigger).forget(&part);
            }
        }

        for part in join(worthwhile, |bytes| has_room(db, bytes)).iter().take_while(|_| !shared.stopping()) {
            if part.rewrite(db, shared)? {
                self.forget(shared, part);
            }
        }
        Ok(())
    }

    /// Drops all findings in a part that was rewritten, also those that scans have made meanwhile.
    fn forget(&mut self, shared: &Shared, part: &Part) {
        let scan_steps = std::mem::take(&mut *shared.scan_steps());
        self.of(Trigger::ScanSteps).add_all(scan_steps);
        for trigger in Trigger::ALL.into_iter().filter(|trigger| trigger.family() == part.family) {
            self.of(trigger).forget(part);
        }
    }
}

impl Trigger {
    const ALL: [Self; 4] = [Self::ScanSteps, Self::VersionBytes, Self::DeletedKeys, Self::RequestBytes];

    fn family(self) -> &'static str {
        match self {
            Self::ScanSteps | Self::VersionBytes | Self::DeletedKeys => options::DATA,
            Self::RequestBytes => options::REQUESTS,
        }
    }

    fn amount_min(self) -> u64 {
        match self {
            Self::ScanSteps | Self::DeletedKeys => GARBAGE_ENTRIES_MIN,
            Self::VersionBytes | Self::RequestBytes => GARBAGE_BYTES_MIN,
        }
    }

    /// The amount that makes a part a suspect.
    fn threshold(self, part: &Part) -> u64 {
        match self {
            Self::ScanSteps => (part.file_bytes / COMPACTION_BYTES_PER_STEP).max(GARBAGE_ENTRIES_MIN),
            Self::DeletedKeys => (part.entries / GARBAGE_SHARE).max(GARBAGE_ENTRIES_MIN),
            Self::VersionBytes => part.file_bytes / GARBAGE_SHARE,
            Self::RequestBytes => part.file_bytes / REQUESTS_GARBAGE_SHARE,
        }
    }

    /// If samples reach the threshold of the whole column family, all parts are suspects, because a large one has too few
    /// samples for each part.
    fn suspects(self, findings: &Findings, mut parts: Vec<Part>) -> Vec<Part> {
        let family_threshold: u64 = parts.iter().map(|part| self.threshold(part)).sum();
        if matches!(self, Self::ScanSteps) || findings.total() < family_threshold {
            parts.retain(|part| findings.total_in(part) >= self.threshold(part));
        }
        parts
    }
}

/// The garbage that each sample stands for: the next older version of its key, and the entry itself if it is a deletion.
fn look_up(
    db: &DB,
    shared: &Shared,
    samples: impl Iterator<Item = Sample>,
) -> Result<Vec<(Vec<u8>, u64)>, rocksdb::Error> {
    let family = db.cf_handle(options::DATA).expect("every column family is opened with the store");
    let mut found = Vec::new();
    for sample in samples.take_while(|_| !shared.stopping()) {
        let Some((prefix, _)) = key::split_version(&sample.encoded) else { continue };
        let mut iterator = db.raw_iterator_cf_opt(&family, options::no_fill_cache());
        iterator.seek(&sample.encoded);
        let mut bytes = 0;
        if let Some((encoded, stored)) = iterator.item().filter(|(encoded, _)| *encoded == sample.encoded) {
            bytes += if Kind::of_version(stored) == Kind::Deletion { encoded.len() + stored.len() } else { 0 };
            iterator.next();
        }
        let older = iterator.item().filter(|(encoded, _)| encoded.starts_with(prefix));
        bytes += older.map_or(0, |(encoded, stored)| encoded.len() + stored.len());
        iterator.status()?;
        found.push((prefix.to_vec(), bytes as u64 * sample.weight()));
    }
    Ok(found)
}

/// Makes the applied horizon durable, because a quiet store may not be flushed for a long time.
pub(crate) fn persist_horizon(db: &DB, shared: &Shared) -> Result<(), rocksdb::Error> {
    if shared.durable.get() == shared.applied.get() {
        return Ok(());
    }
    writable::flush(db)?;
    let meta = db.cf_handle(options::META).expect("every column family is opened with the store");
    let stored = db.get_cf_opt(&meta, META_HORIZON, &options::from_tier(ReadTier::Persisted))?;
    // The store reports a malformed horizon at its next flush.
    shared.raise_durable(stored.and_then(|stored| decode_horizon(&stored)).unwrap_or_default());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parts of 1,000 bytes that begin at the keys 0 to 9.
    fn ten_parts() -> Vec<Part> {
        let part = |number: u8| {
            let mut part = Part::whole(options::DATA);
            (part.start, part.end, part.file_bytes) = (vec![number], Some(vec![number + 1]), 1_000);
            part
        };
        (0..10).map(part).collect()
    }

    #[test]
    fn findings_add_up_until_a_part_is_a_suspect() {
        let mut findings = Findings::default();
        let mut suspects_after = |key: [u8; 2], bytes| {
            findings.add(key.to_vec(), bytes);
            Trigger::VersionBytes.suspects(&findings, ten_parts()).iter().map(|part| part.start[0]).collect::<Vec<u8>>()
        };
        assert_eq!(suspects_after([3, 1], 99), [0_u8; 0]);
        assert_eq!(suspects_after([4, 0], 99), [0_u8; 0]);
        assert_eq!(suspects_after([3, 0], 1), [3]);
        assert_eq!(suspects_after([7, 0], 801).len(), 10, "a tenth of everything");
    }
}
