//! The tables of the part `applications`.

use std::fmt;

use super::bounds::{BOUNDED, Bound, COMPARED, bounded, compared, invalid_after};
use super::{count, head, ms};
use crate::applications::{Applications, CLIENTS, CatchUp, Expiry, Forwarding, IdleWatchers, WATCHERS};

impl Applications {
    fn comparisons(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let title = format!("Applications: commits per second of {CLIENTS} clients, medians of {} turns", self.turns);
        head(f, &title, &COMPARED)?;
        let watchers = count(WATCHERS as f64);
        for (what, reference, comparison, required) in [
            ("puts of new keys", "the baseline server", self.new_keys, 0.9),
            ("puts of existing keys", "the baseline server", self.overwrites, 0.9),
            ("increments of one key", "puts", self.increments, 0.8),
            (&format!("puts, {watchers} watchers of other keys"), "no watchers", self.unwatched_puts, 0.9),
            (&format!("puts that each reach one of {watchers} watchers"), "no watchers", self.watched_puts, 0.9),
        ] {
            compared(f, what, reference, comparison, required)?;
        }
        Ok(())
    }

    fn bounds(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        head(f, "Applications: watches, expiry and forwarding", &BOUNDED)?;
        if let Some(IdleWatchers { watchers, memory_bytes }) = self.idle_watchers {
            let what = format!("MiB of server memory for {} idle watchers", count(watchers as f64));
            bounded(f, what, memory_bytes as f64 / f64::from(1 << 20), Bound::AtMost(100))?;
        }
        for CatchUp { changes, changes_per_commit, changes_per_second } in &self.catch_ups {
            let changes = count(*changes as f64);
            let what = format!("changes per second of a watcher {changes} behind, {changes_per_commit} in each commit");
            bounded(f, what, *changes_per_second, Bound::AtLeast(100_000))?;
        }
        if let Some(Expiry { keys, gone_after_ms, longest_commit_ms, longest_commit_before_ms }) = self.expiry {
            let what = format!("ms until {} keys that expire together are gone", count(keys as f64));
            bounded(f, what, gone_after_ms, Bound::AtMost(5_000))?;
            let what = format!("ms of the longest commit meanwhile ({longest_commit_before_ms:.0} before)");
            bounded(f, what, longest_commit_ms, Bound::AtMost(100))?;
        }
        if let Some(Forwarding { direct_us, forwarded_us, round_trip_us, added_round_trips }) = self.forwarding {
            let [direct, forwarded, round_trip] = [direct_us, forwarded_us, round_trip_us].map(ms);
            let what =
                format!("round trips of {round_trip} ms that forwarding adds ({forwarded} instead of {direct} ms)");
            bounded(f, what, added_round_trips, Bound::AtMost(1))?;
        }
        Ok(())
    }
}

impl fmt::Display for Applications {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.comparisons(f)?;
        self.bounds(f)?;
        invalid_after(f, self.failovers)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::turns::Comparison;

    #[test]
    fn each_result_is_judged_by_its_own_bound() {
        let (ratio, ratio_min, ratio_max) = (0.85, 0.7, 1.0);
        let rates = Some(Comparison { reference_per_second: 100.0, per_second: 85.0, ratio, ratio_min, ratio_max });
        let expiry = Expiry { keys: 9, gone_after_ms: 900.0, longest_commit_ms: 101.0, longest_commit_before_ms: 7.0 };
        let catch_ups = vec![CatchUp { changes: 9, changes_per_commit: 1, changes_per_second: 99_000.0 }];
        let results =
            Applications { new_keys: rates, increments: rates, expiry: Some(expiry), catch_ups, ..Default::default() };
        let text = results.to_string();
        for line in [
            "| puts of new keys | 85 | the baseline server | 100 | 0.85 | 0.70 to 1.00 | 0.9 | NO |",
            "| increments of one key | 85 | puts | 100 | 0.85 | 0.70 to 1.00 | 0.8 | yes |",
            "1 in each commit | 99,000 | at least 100,000 | NO |",
            "are gone | 900 | at most 5,000 | yes |",
            "meanwhile (7 before) | 101 | at most 100 | NO |",
        ] {
            assert!(text.contains(line), "{line}:\n{text}");
        }
        assert!(!text.contains("existing keys") && !text.contains("not valid"), "{text}");
    }
}
