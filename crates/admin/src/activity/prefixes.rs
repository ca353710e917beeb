//! Finds the busiest prefixes in a sample of keys: the hierarchical heavy hitters.
//!
//! No fixed depth suits both `users/17/name` and `registry/pods/default/web`. So a key counts for the longest of its prefixes that
//! has a large share of the sample, not counting the keys of longer listed prefixes. A hot key is listed itself.

use std::collections::BTreeMap;

use bytes::Bytes;
use understudy_api::v1;
use understudy_database::activity::Sample;

const SEPARATORS: &[u8] = b"/:.-_|#\0";
/// Fewer samples with the same prefix may be chance.
const SAMPLES_MIN: usize = 3;
/// A number after so many letters begins a new part, as in `user1234`.
const WORD_LETTERS_MIN: usize = 3;

pub(super) struct BusyPrefix {
    pub keys: v1::ActiveKeys,
    pub reads: usize,
    pub writes: usize,
}

#[derive(Default)]
struct Tally {
    samples: usize,
    reads: usize,
    writes: usize,
}

/// Ordered so that each comes after its parent.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Candidate<'a> {
    key: &'a [u8],
    is_whole_key: bool,
}

/// Lists the prefixes that have at least one in `parts` of the keys. The empty prefix gets the rest.
pub(super) fn busiest(samples: &[&Sample], parts: usize) -> Vec<BusyPrefix> {
    let weight_min = samples.iter().map(|sample| sample.weight).sum::<usize>() / parts;
    let mut candidates = BTreeMap::<Candidate<'_>, Tally>::new();
    for sample in samples {
        let candidate = Candidate { key: sample.key.as_bytes(), is_whole_key: !sample.key.is_prefix };
        let tally = candidates.entry(candidate).or_default();
        tally.samples += 1;
        let counter = if sample.is_write { &mut tally.writes } else { &mut tally.reads };
        *counter += sample.weight;
    }

    let mut listed = Vec::new();
    while let Some((Candidate { key, is_whole_key }, tally)) = candidates.pop_last() {
        let Tally { reads, writes, .. } = tally;
        let is_heavy = reads + writes >= weight_min && tally.samples >= SAMPLES_MIN.min(samples.len());
        if is_heavy || key.is_empty() {
            listed.push(BusyPrefix { keys: active_keys(key, !is_whole_key), reads, writes });
            continue;
        }

        let parent = candidates.entry(Candidate { key: parent_of(key), is_whole_key: false }).or_default();
        parent.samples += tally.samples;
        parent.reads += reads;
        parent.writes += writes;
    }
    listed
}

fn parent_of(key: &[u8]) -> &[u8] {
    let begins_part = |at: &usize| {
        let follows_word =
            key[..*at].last_chunk::<WORD_LETTERS_MIN>().is_some_and(|it| it.iter().all(u8::is_ascii_alphabetic));
        SEPARATORS.contains(&key[at - 1]) || (follows_word && key[*at].is_ascii_digit())
    };
    &key[..(1..key.len()).rfind(begins_part).unwrap_or(0)]
}

pub(super) fn active_keys(key: &[u8], is_prefix: bool) -> v1::ActiveKeys {
    v1::ActiveKeys { key: Bytes::copy_from_slice(key), is_prefix, ..v1::ActiveKeys::default() }
}

#[cfg(test)]
mod tests {
    use understudy_database::activity::{ConnectionId, ShortKey};
    use understudy_rules::access::KeyUse;

    use super::*;

    #[test]
    fn each_key_counts_for_its_longest_busy_prefix() {
        let from = ConnectionId { client: Default::default(), address: "127.0.0.1:1".parse().unwrap() };
        let keys = (0..100).flat_map(|n| {
            [
                format!("users/{n}/name"),
                format!("shop/orders/{n}"),
                "shop/orders/next".to_owned(),
                format!("key{n}"),
                format!("{n}"),
            ]
        });
        let samples: Vec<_> = keys
            .map(|key| Sample {
                key: ShortKey::of(KeyUse::Write(key.as_bytes())),
                is_write: true,
                weight: 2,
                from: from.clone(),
            })
            .collect();

        let listed = busiest(&Vec::from_iter(&samples), 20);
        let found: Vec<_> =
            listed.iter().map(|it| (str::from_utf8(&it.keys.key).unwrap(), it.keys.is_prefix)).collect();
        assert_eq!(
            found,
            [("users/", true), ("shop/orders/next", false), ("shop/orders/", true), ("key", true), ("", true)]
        );
        assert!(listed.iter().all(|prefix| prefix.writes == 200));
    }
}
