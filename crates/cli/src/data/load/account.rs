//! Counts the results of all records of a load.

use std::time::Duration;

use serde::Serialize;
use understudy_types::Position;

use crate::data::kv::outcome::span_text;
use crate::data::load::LoadError;
use crate::data::load::key_hash::{KeyHash, KeySet};
use crate::data::undo::advice::UndoAdvice;
use crate::output::JsonPosition;

/// The number of distinct keys that are remembered to detect duplicates. With more keys, the count of duplicates is a
/// lower bound.
const KEYS_MAX: usize = 4_000_000;

/// The summary of a load. Every record is counted as exactly one of acknowledged, skipped, unknown, failed or not sent.
#[derive(Debug, Default)]
pub struct LoadSummary {
    pub read: u64,
    /// Records in successful commits.
    pub acknowledged: u64,
    /// Records whose key existed already, with `--if-absent`.
    pub skipped: u64,
    /// Records in commits with an unknown outcome.
    pub unknown: u64,
    /// Records in commits that were refused or not accepted.
    pub failed: u64,
    /// Records that were read but not sent, because the load ended early.
    pub not_sent: u64,
    /// Acknowledged records whose commit had already been made by an earlier attempt.
    pub already_done: u64,
    /// Records with a key that occurred earlier in the input.
    pub duplicates: u64,
    /// Acknowledged commits.
    pub commits: u64,
    /// The size of acknowledged keys and values in bytes.
    pub bytes: u64,
    /// The time from the start of the load to the last answer.
    pub elapsed: Duration,
    /// The first and the last acknowledged commit.
    span: Option<(Position, Position)>,
    keys: KeySet,
    /// What all written keys begin with. A user with grants for some keys needs it for an undo.
    prefix: Option<Vec<u8>>,
    pub advice: Option<UndoAdvice>,
}

impl LoadSummary {
    /// Counts a record that was read.
    pub fn note_key(&mut self, key: KeyHash) {
        self.read += 1;
        let is_new = if self.is_lower_bound() { !self.keys.contains(&key) } else { self.keys.insert(key) };
        self.duplicates += u64::from(!is_new);
    }

    /// For a record that is written, or may be.
    pub fn note_written(&mut self, key: &[u8]) {
        let prefix = self.prefix.get_or_insert_with(|| key.to_vec());
        prefix.truncate(prefix.iter().zip(key).take_while(|(one, other)| one == other).count());
    }

    /// Counts an acknowledged commit. The answers arrive in any order.
    pub fn note_commit(&mut self, position: Position) {
        self.commits += 1;
        let (first, last) = self.span.unwrap_or((position, position));
        self.span = Some((first.min(position), last.max(position)));
    }

    /// Whether there may be more duplicates than counted.
    fn is_lower_bound(&self) -> bool {
        self.keys.len() >= KEYS_MAX
    }

    /// Ends the count. Panics if a record was counted twice or not at all.
    pub fn close(&mut self, elapsed: Duration) {
        self.elapsed = elapsed;
        assert_eq!(
            self.read,
            self.acknowledged + self.skipped + self.unknown + self.failed + self.not_sent,
            "every record is in one class"
        );
    }

    fn rate(&self) -> f64 {
        let seconds = self.elapsed.as_secs_f64();
        // A count of records is far below 2^52.
        if seconds > 0.0 { self.acknowledged as f64 / seconds } else { 0.0 }
    }

    fn undo_command(&self) -> Option<String> {
        Some(self.advice.as_ref()?.series_command(self.span?.0, self.prefix.as_ref()?))
    }

    pub fn table(&self) -> String {
        let at_least = if self.is_lower_bound() { "at least " } else { "" };
        let rows = [
            ("records read", self.read.to_string()),
            ("acknowledged", self.acknowledged.to_string()),
            ("  of these already done", self.already_done.to_string()),
            ("skipped, key exists", self.skipped.to_string()),
            ("unknown", self.unknown.to_string()),
            ("failed", self.failed.to_string()),
            ("not sent", self.not_sent.to_string()),
            ("duplicate keys in the input", format!("{at_least}{}", self.duplicates)),
            ("commits", self.commits.to_string()),
            ("seconds", format!("{:.3}", self.elapsed.as_secs_f64())),
            ("records per second", format!("{:.0}", self.rate())),
        ];
        let width = rows.iter().map(|(_, value)| value.len()).max().unwrap_or(0);
        let span = self.span.map(|(first, last)| format!("committed {}\n", span_text(first, last)));
        let undo = self.advice.as_ref().zip(self.undo_command()).map(|(advice, command)| advice.text(&command));
        rows.iter().map(|(name, value)| format!("{name:<28}{value:>width$}\n")).chain(span).chain(undo).collect()
    }

    pub fn json(&self, problem: Option<&LoadError>) -> impl Serialize + use<> {
        JsonAccount {
            records_read: self.read,
            acknowledged: self.acknowledged,
            already_done: self.already_done,
            skipped: self.skipped,
            unknown: self.unknown,
            failed: self.failed,
            not_sent: self.not_sent,
            duplicates: self.duplicates,
            duplicates_is_lower_bound: self.is_lower_bound(),
            commits: self.commits,
            first_position: self.span.map(|(first, _)| first.into()),
            position: self.span.map(|(_, last)| last.into()),
            undo_command: self.undo_command(),
            bytes: self.bytes,
            seconds: self.elapsed.as_secs_f64(),
            error: problem.map(ToString::to_string),
        }
    }
}

#[derive(Serialize)]
struct JsonAccount {
    records_read: u64,
    acknowledged: u64,
    already_done: u64,
    skipped: u64,
    unknown: u64,
    failed: u64,
    not_sent: u64,
    duplicates: u64,
    duplicates_is_lower_bound: bool,
    commits: u64,
    first_position: Option<JsonPosition>,
    position: Option<JsonPosition>,
    undo_command: Option<String>,
    bytes: u64,
    seconds: f64,
    error: Option<String>,
}

#[cfg(test)]
mod tests {
    use understudy_types::{Lsn, TimelineId};

    use super::*;

    #[test]
    fn the_summary_is_printed_as_a_table_or_json() {
        let mut account = LoadSummary::default();
        for key in ["a", "b", "a", "c"] {
            account.note_key(KeyHash::of(key.as_bytes()));
        }
        (account.acknowledged, account.already_done) = (2, 1);
        for lsn in [0x20, 0x10] {
            account.note_commit(Position::new(TimelineId::FIRST, Lsn::new(lsn)));
        }
        (account.unknown, account.failed) = (1, 1);
        account.close(Duration::from_millis(500));
        let expected = "\
records read                    4
acknowledged                    2
  of these already done         1
skipped, key exists             0
unknown                         1
failed                          1
not sent                        0
duplicate keys in the input     1
commits                         2
seconds                     0.500
records per second              4
committed from 0/00000010@1 to 0/00000020@1
";
        assert_eq!(account.table(), expected);
        let json = serde_json::to_value(account.json(Some(&LoadError::Interrupted))).expect("json");
        assert_eq!(json["records_read"], 4);
        assert_eq!(json["duplicates"], 1);
        assert!(json["error"].as_str().is_some_and(|text| text.contains("signal")));
    }

    #[test]
    #[should_panic(expected = "every record is in one class")]
    fn a_record_that_was_not_counted_is_detected() {
        let mut account = LoadSummary::default();
        account.note_key(KeyHash::of(b"a"));
        account.close(Duration::ZERO);
    }
}
