//! A mutation fuzzer for ordinary tests. It needs no instrumented build, so it reaches private parsers in large crates.
//!
//! In place of coverage, a target describes the outcome of each input, and an input with a new outcome is mutated further. Some
//! mutations repeat a part many thousand times, because faults of memory show only in large inputs.

use std::collections::HashSet;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, Instant};

use crate::random::Random;

/// The number of inputs if no time is given.
const SHORT_RUN: usize = 1_000;
const INPUT_BYTES_MAX: usize = 2 << 20;
const CORPUS_MAX: usize = 4_096;
const CORPUS_INPUT_BYTES_MAX: usize = 2 << 10;

/// Calls `target` with mutations of `examples`, into which it also inserts `words`. The target panics on a fault, and otherwise
/// returns its outcome, such as an error message. The same seed gives the same inputs.
pub fn run(examples: &[Vec<u8>], words: &[&[u8]], mut target: impl FnMut(&[u8]) -> String) {
    let time = variable("UNDERSTUDY_FUZZ_SECONDS").map(Duration::from_secs);
    let seed = variable("UNDERSTUDY_FUZZ_SEED").unwrap_or(0);
    println!("fuzzing with seed {seed}");

    let mut random = Random::new(seed);
    let mut corpus = examples.to_vec();
    let mut outcomes = HashSet::new();
    let began = Instant::now();
    let mut inputs = 0;
    while time.map_or(inputs < SHORT_RUN, |time| began.elapsed() < time) {
        // Most of the corpus is malformed, and reaches less of a parser than the examples do.
        let parents = if random.below(2) == 0 { examples } else { &corpus[..] };
        let input = examples.get(inputs).cloned().unwrap_or_else(|| mutation(&mut random, parents, words));

        let Ok(mut outcome) = catch_unwind(AssertUnwindSafe(|| target(&input))) else {
            let file = std::env::temp_dir().join(format!("understudy-fuzz-{}-{inputs}", std::process::id()));
            std::fs::write(&file, &input).expect("the temporary directory is writable");
            panic!("input {inputs} of seed {seed} has failed; it is in {}", file.display());
        };

        // Positions and sizes do not make an outcome new.
        outcome.retain(|character| character.is_ascii_alphabetic());
        if input.len() <= CORPUS_INPUT_BYTES_MAX && corpus.len() < CORPUS_MAX && outcomes.insert(outcome) {
            corpus.push(input);
        }
        inputs += 1;
    }
    println!("{inputs} inputs, {} outcomes, {:.0?}", outcomes.len(), began.elapsed());
}

fn variable(name: &str) -> Option<u64> {
    Some(std::env::var(name).ok()?.parse().unwrap_or_else(|_| panic!("{name} must be a number")))
}

fn mutation(random: &mut Random, parents: &[Vec<u8>], words: &[&[u8]]) -> Vec<u8> {
    let mut input = random.pick(parents);
    for _ in 0..=random.below(3) {
        let part = random_part(random, input.len());
        let before = part.start..part.start;
        let (replaced, bytes) = match random.below(7) {
            0 => (part, Vec::new()),
            1 => (part.start..input.len().min(part.start + 1), vec![random.below(256) as u8]),
            2 => (part, random.pick(words).to_vec()),
            3 => (before, random.pick(words).to_vec()),
            4 => {
                let other = random.pick(parents);
                (part, other[random_part(random, other.len())].to_vec())
            }
            5 => (before, repeat(random, &input[part])),
            _ => {
                let word = random.pick(words);
                (before, repeat(random, word))
            }
        };
        input = [&input[..replaced.start], &bytes[..], &input[replaced.end..]].concat();
        input.truncate(INPUT_BYTES_MAX);
    }
    input
}

/// A part of `0..length`, usually a short one.
fn random_part(random: &mut Random, length: usize) -> Range<usize> {
    let start = random.below(length + 1);
    let longest = 2 << random.below(8);
    start..length.min(start + random.below(longest))
}

/// Large results are rare, because they are slow to parse.
fn repeat(random: &mut Random, bytes: &[u8]) -> Vec<u8> {
    let doublings_max = if random.below(8) == 0 { 21 } else { 7 };
    let times: usize = 1 << random.below(doublings_max);
    bytes.repeat(times.min(INPUT_BYTES_MAX / 2 / bytes.len().max(1)))
}
