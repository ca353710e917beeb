//! Estimates from the [samples](super::samples) where the garbage is, and rewrites those parts.
//!
//! When the horizon passes a sample, one lookup tells how much garbage the entry has left. The results add up until they
//! reach the share of a part at which it is rewritten. A load that leaves no garbage therefore costs only these lookups.
//! The estimate only chooses the parts: [`Part::examine`] decides.

use std::time::Instant;

use rocksdb::{DB, ReadTier};

use crate::key;
use crate::rocks::gc::parts::{Part, has_room, join, parts};
use crate::rocks::gc::samples::{Kind, Sample};
use crate::rocks::shared::Shared;
use crate::rocks::tuning::{
    FINDINGS_BYTES_MAX, GARBAGE_BYTES_MIN, GARBAGE_SHARE, REQUESTS_GARBAGE_SHARE, SURVEY_PAUSE_MAX, SURVEY_PAUSE_MIN,
    SWEEPER_PAUSE_FACTOR,
};
use crate::rocks::{META_HORIZON, decode_horizon, options, requests, writable};

const FINDING_OVERHEAD_BYTES: usize = 64;

#[derive(Debug)]
pub(crate) struct Survey {
    versions: Findings,
    requests: Findings,
    resume_at: Instant,
}

/// Estimated bytes of garbage, by the key at which it was found. Sorted by key.
#[derive(Debug, Default)]
struct Findings(Vec<(Vec<u8>, u64)>);

impl Survey {
    pub(crate) fn new(now: Instant) -> Self {
        Self { versions: Findings::default(), requests: Findings::default(), resume_at: now }
    }

    /// Does nothing during the pause after the last work.
    pub(crate) fn step(&mut self, db: &DB, shared: &Shared) -> Result<(), rocksdb::Error> {
        let began = Instant::now();
        if began < self.resume_at {
            return Ok(());
        }
        let horizon = shared.applied.get();
        let [puts, deletions, ids] =
            [Kind::Put, Kind::Deletion, Kind::Request].map(|kind| shared.samples().take_passed(kind, horizon));
        let has_samples = !(puts.is_empty() && deletions.is_empty() && ids.is_empty());
        if !has_samples && self.versions.bytes().max(self.requests.bytes()) < GARBAGE_BYTES_MIN {
            return Ok(());
        }
        let id_bytes = ids.iter().map(|id| id.weight() * (id.encoded.len() + requests::STORED_BYTES) as u64).sum();
        self.requests.add(vec![(Vec::new(), id_bytes)]);
        let done = look_up(db, shared, puts.into_iter().chain(deletions)).and_then(|found| {
            self.versions.add(found);
            self.versions.collect(db, shared, options::DATA, GARBAGE_SHARE)?;
            self.requests.collect(db, shared, options::REQUESTS, REQUESTS_GARBAGE_SHARE)
        });
        self.resume_at =
            Instant::now() + (began.elapsed() * SWEEPER_PAUSE_FACTOR).clamp(SURVEY_PAUSE_MIN, SURVEY_PAUSE_MAX);
        done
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

impl Findings {
    fn bytes(&self) -> u64 {
        self.0.iter().map(|(_, bytes)| bytes).sum()
    }

    fn add(&mut self, found: Vec<(Vec<u8>, u64)>) {
        self.0.extend(found.into_iter().filter(|(_, bytes)| *bytes > 0));
        self.0.sort_unstable();
        while self.0.iter().map(|(key, _)| key.len() + FINDING_OVERHEAD_BYTES).sum::<usize>() > FINDINGS_BYTES_MAX {
            // Neighbours are usually in the same part.
            let merged = self.0.chunks(2).map(|pair| (pair[0].0.clone(), pair.iter().map(|(_, bytes)| bytes).sum()));
            self.0 = merged.collect();
        }
    }

    /// The indexes of the findings in `part`.
    fn within(&self, part: &Part) -> std::ops::Range<usize> {
        let index = |bound: &Vec<u8>| self.0.partition_point(|(key, _)| key < bound);
        index(&part.start)..part.end.as_ref().map_or(self.0.len(), index)
    }

    /// The parts of which at least one in `share` bytes seems to be garbage. If that holds for the whole column family,
    /// all parts are suspects, because a large one has too few samples for each part.
    fn suspects(&self, mut parts: Vec<Part>, share: u64) -> Vec<Part> {
        if self.bytes().saturating_mul(share) < parts.iter().map(|part| part.file_bytes).sum() {
            parts.retain(|part| {
                let bytes: u64 = self.0[self.within(part)].iter().map(|(_, bytes)| bytes).sum();
                bytes.saturating_mul(share) >= part.file_bytes
            });
        }
        parts
    }

    /// Rewrites the suspects that do contain garbage. The findings of a part stay if there is an error or no room.
    fn collect(&mut self, db: &DB, shared: &Shared, family: &'static str, share: u64) -> Result<(), rocksdb::Error> {
        if self.bytes() < GARBAGE_BYTES_MIN {
            return Ok(());
        }
        let suspects = self.suspects(parts(db.path(), family, &db.live_files()?), share);
        if suspects.is_empty() {
            return Ok(());
        }
        persist_horizon(db, shared)?;
        let mut worthwhile = Vec::new();
        for mut part in suspects.into_iter().take_while(|_| !shared.stopping()) {
            if part.examine(db, shared, GARBAGE_SHARE, |_, _| {})? {
                worthwhile.push(part);
            } else {
                self.0.drain(self.within(&part));
            }
        }
        for part in join(worthwhile, |bytes| has_room(db, bytes)).iter().take_while(|_| !shared.stopping()) {
            if part.rewrite(db, shared)? {
                self.0.drain(self.within(part));
            }
        }
        Ok(())
    }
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
            findings.add(vec![(key.to_vec(), bytes)]);
            findings.suspects(ten_parts(), 10).iter().map(|part| part.start[0]).collect::<Vec<u8>>()
        };
        assert_eq!(suspects_after([3, 1], 99), []);
        assert_eq!(suspects_after([4, 0], 99), []);
        assert_eq!(suspects_after([3, 0], 1), [3]);
        assert_eq!(suspects_after([7, 0], 801).len(), 10, "a tenth of everything");
    }

    #[test]
    fn findings_are_bounded_and_keep_their_sum() {
        let mut findings = Findings::default();
        findings.add((0..1_000_u32).map(|number| (number.to_be_bytes().repeat(4_096), 3)).collect());
        assert!(findings.0.len() * (16 << 10) <= FINDINGS_BYTES_MAX, "{}", findings.0.len());
        assert_eq!(findings.bytes(), 3_000);
    }
}
