//! The tables of the part `logical`.

use std::fmt;

use super::bounds::{BOUNDED, Bound, COMPARED, bounded, compared, invalid_after};
use super::{count, head};
use crate::applications::CLIENTS;
use crate::logical::{Backlog, Lag, Logical, WRITERS};

/// A subscriber that keeps up is never further behind.
const LAG_MS_MAX: u32 = 1_000;

impl fmt::Display for Logical {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(Lag { seconds, commits_per_second, median_ms, longest_ms, last_ms }) = self.lag {
            let load = format!("{} commits per second of {WRITERS} clients", count(commits_per_second));
            head(f, &format!("A subscriber of a source with {load}, for {seconds} s"), &BOUNDED)?;
            for (when, ms) in [("median", median_ms), ("longest", longest_ms), ("after the load", last_ms)] {
                bounded(f, format!("ms of lag, {when}"), ms, Bound::AtMost(LAG_MS_MAX))?;
            }
        }
        let Some(Backlog { commits, per_second, postgres }) = &self.backlog else {
            return invalid_after(f, self.failovers);
        };
        head(f, "Subscriptions and slots: rates per second, medians of alternating turns", &COMPARED)?;
        let backlog = format!("commits of a backlog of {}", count(*commits as f64));
        match postgres {
            Some((version, rates)) => compared(f, &backlog, &format!("PostgreSQL {version}"), Some(*rates), 2.0)?,
            None => writeln!(f, "| {backlog} | {} | PostgreSQL | not measured | | | 2 | |", count(*per_second))?,
        }
        let copy = format!("keys of a first copy of {}", count(self.copy_keys as f64));
        compared(f, &copy, "`understudy load`", self.first_copy, 0.7)?;
        for (slots, rates) in [("an idle slot of each kind", self.idle_slots), ("a consumed slot", self.consumed_slot)]
        {
            compared(f, &format!("commits of {CLIENTS} clients beside {slots}"), "no slots", rates, 0.98)?;
        }
        invalid_after(f, self.failovers)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::turns::Comparison;

    #[test]
    fn each_result_is_judged_by_its_own_bound() {
        let (ratio, ratio_min, ratio_max) = (0.9, 0.8, 1.0);
        let rates = Comparison { reference_per_second: 100.0, per_second: 90.0, ratio, ratio_min, ratio_max };
        let lag = Lag { seconds: 5, commits_per_second: 9.0, median_ms: 20.0, longest_ms: 1_500.0, last_ms: 3.0 };
        let backlog = |postgres| Some(Backlog { commits: 7, per_second: 90.0, postgres });
        let mut results = Logical {
            lag: Some(lag),
            backlog: backlog(Some(("18.1".to_owned(), rates))),
            first_copy: Some(rates),
            idle_slots: Some(rates),
            ..Logical::default()
        };
        let text = results.to_string();
        for line in [
            "median | 20 | at most 1,000 | yes |",
            "longest | 1,500 | at most 1,000 | NO |",
            "| PostgreSQL 18.1 | 100 | 0.90 | 0.80 to 1.00 | 2 | NO |",
            "| `understudy load` | 100 | 0.90 | 0.80 to 1.00 | 0.7 | yes |",
            "of each kind | 90 | no slots | 100 | 0.90 | 0.80 to 1.00 | 0.98 | NO |",
        ] {
            assert!(text.contains(line), "{line}:\n{text}");
        }
        assert!(!text.contains("consumed"), "{text}");
        results.backlog = backlog(None);
        assert!(results.to_string().contains("| 90 | PostgreSQL | not measured |"), "{results}");
    }
}
