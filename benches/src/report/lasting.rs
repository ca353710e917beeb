//! The tables of the part `lasting`.

use std::fmt;

use super::{count, head, mib, ms, row};
use crate::lasting::{CLIENTS, Lasting, Pair, Point, WRITERS};

/// Compares `later` with `first`, of which it must reach the share `required`.
fn compare(f: &mut fmt::Formatter<'_>, what: &str, Pair { first, later }: Pair, required: f64) -> fmt::Result {
    let ratio = later.per_second / first.per_second;
    let holds = if ratio >= required { "yes" } else { "NO" };
    let rates = [count(first.per_second), count(later.per_second), format!("{ratio:.2}"), required.to_string()];
    row(
        f,
        &[&[what.to_owned()], &rates[..], &[holds.to_owned(), mib(later.memory_bytes), mib(later.disk_bytes)]].concat(),
    )
}

impl fmt::Display for Lasting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let columns = ["per second", "at first", "later", "ratio", "must be", "holds", "peak memory, MiB", "disk, MiB"];
        head(f, "Lasting load; memory and disk are those of the largest server", &columns)?;
        if let Some(pair) = self.last_minute {
            let last = self.minutes.len() + 1;
            compare(
                f,
                &format!("commits, {WRITERS} clients: minute 1 of another cluster, and minute {last}"),
                pair,
                0.8,
            )?;
        }
        let states =
            [("just after the load", self.just_loaded, 0.4, 0.4), ("after compaction", self.compacted, 0.7, 0.8)];
        for (when, rates, reads_min, commits_min) in states {
            let Some(rates) = rates else { continue };
            let [few, many] = rates.keys.map(|keys| count(keys as f64));
            let what = |calls| format!("{calls}, {CLIENTS} clients: {few} keys, and {many} {when}");
            compare(f, &what("linearizable reads"), rates.reads, reads_min)?;
            compare(f, &what("commits"), rates.commits, commits_min)?;
        }
        let rates = [self.just_loaded, self.compacted].into_iter().flatten();
        let pairs = rates.flat_map(|rates| [rates.reads, rates.commits]).chain(self.last_minute);
        let points = pairs.flat_map(|pair| [pair.first, pair.later]).chain(self.minutes.iter().copied());
        let failed: u64 = points.map(|point| point.failed).sum();
        if failed > 0 || self.failovers > 0 {
            writeln!(f, "\nThe results are not valid: {failed} failed calls, {} failovers.", self.failovers)?;
        }
        head(f, "Commits by minute", &["minute", "commits per second", "p99, ms", "peak memory, MiB", "disk, MiB"])?;
        for (minute, point) in (1..).zip(self.minutes.iter().copied().chain(self.last_minute.map(|pair| pair.later))) {
            let Point { per_second, p99_us, memory_bytes, disk_bytes, .. } = point;
            row(f, &[format!("{minute}"), count(per_second), ms(p99_us), mib(memory_bytes), mib(disk_bytes)])?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lasting::Rates;

    #[test]
    fn each_ratio_is_judged_by_its_own_bound() {
        let point = |per_second| Point { per_second, memory_bytes: 3 << 20, ..Point::default() };
        let pair = |later| Pair { first: point(100.0), later: point(later) };
        let lasting = Lasting {
            minutes: vec![point(200.0), point(10.0)],
            last_minute: Some(pair(80.0)),
            compacted: Some(Rates { keys: [2, 20], reads: pair(75.0), commits: pair(75.0) }),
            ..Lasting::default()
        };
        let text = lasting.to_string();
        for line in [
            "\n| 1 | 200 |",
            "\n| 3 | 80 |",
            "another cluster, and minute 3 | 100 | 80 | 0.80 | 0.8 | yes | 3 | 0 |",
            "reads, 64 clients: 2 keys, and 20 after compaction | 100 | 75 | 0.75 | 0.7 | yes |",
            "commits, 64 clients: 2 keys, and 20 after compaction | 100 | 75 | 0.75 | 0.8 | NO |",
        ] {
            assert!(text.contains(line), "{line}:\n{text}");
        }
        assert!(!text.contains("just after") && !text.contains("not valid"), "{text}");
    }
}
