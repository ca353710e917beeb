//! Prints the results as Markdown tables, which are also used in `docs/reference/performance.md`.
//!
//! The tables compare the results with the raw speed of the machine. Latencies are divided by the *floor*: the latency
//! of a null call, plus that of an `fdatasync` if the durability level needs one. The floor is the lower value of the
//! first and the last probes. Rates are divided by the rate of null calls with the same number of clients, averaged
//! over both probes.
//!
//! If a run ended early, the report contains the results so far and the error.

mod applications;
mod bounds;
mod compare;
mod cost;
mod growth;
mod lasting;
mod logical;

use std::fmt;

use serde::Serialize;

use crate::applications::Applications;
use crate::archive::Archiving;
use crate::compare::Compared;
use crate::figures::Figures;
use crate::growth::Growth;
use crate::lasting::Lasting;
use crate::logical::Logical;
use crate::planned::{Joining, Pauses, Planned};
use crate::probes::Probes;
use crate::profile::{CLIENTS, Profile};
use crate::recovery::{CatchUp, Seeding};
use crate::security::{self, SecurityCost};
use crate::workloads::{BATCH_COMMITS, Case, VALUE_BYTES};

/// The results of a run. Missing parts were not measured.
#[derive(Debug, Clone, Default, Serialize)]
pub struct Report {
    pub processors: usize,
    /// The duration of each measurement.
    pub seconds: u64,
    /// The probes at the beginning.
    pub first: Option<Probes>,
    /// The probes at the end.
    pub last: Option<Probes>,
    /// One case per durability level and number of clients.
    pub puts: Vec<Case>,
    /// One case per kind of read and number of clients.
    pub reads: Vec<Case>,
    /// One case per number of clients; each call is a batch.
    pub batches: Vec<Case>,
    pub profile: Option<Profile>,
    pub archiving: Option<Archiving>,
    pub catch_up: Option<CatchUp>,
    pub seeding: Option<Seeding>,
    pub planned: Option<Planned>,
    pub security: Option<SecurityCost>,
    pub applications: Option<Applications>,
    pub logical: Option<Logical>,
    pub lasting: Option<Lasting>,
    pub compared: Option<Compared>,
    pub growth: Option<Growth>,
    /// The error that ended the run early.
    pub error: Option<String>,
}

/// Marks a case with a failover.
const FAILOVER: &str = " (failover)";

fn ms(us: f64) -> String {
    format!("{:.2}", us / 1e3)
}

fn mib(bytes: u64) -> String {
    count(bytes as f64 / f64::from(1 << 20))
}

/// Formats a number with a comma between thousands.
fn count(number: f64) -> String {
    let digits = format!("{number:.0}");
    let mut text = String::new();
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// Returns an empty text if there is no value to compare with.
fn ratio(figure: f64, raw: Option<f64>) -> String {
    raw.filter(|raw| *raw > 0.0).map_or_else(String::new, |raw| format!("{:.2}", figure / raw))
}

fn row(f: &mut fmt::Formatter<'_>, cells: &[String]) -> fmt::Result {
    writeln!(f, "| {} |", cells.join(" | "))
}

fn head(f: &mut fmt::Formatter<'_>, title: &str, columns: &[&str]) -> fmt::Result {
    writeln!(f, "\n### {title}\n")?;
    row(f, &columns.iter().map(|column| (*column).to_owned()).collect::<Vec<_>>())?;
    writeln!(f, "|{}", "---|".repeat(columns.len()))
}

impl Report {
    fn probes_taken(&self) -> impl Iterator<Item = &Probes> {
        self.first.iter().chain(&self.last)
    }

    /// Returns `None` if there are no probes.
    fn floor_us(&self, flushed: bool) -> Option<f64> {
        self.probes_taken().map(|probes| probes.floor_us(flushed)).reduce(f64::min)
    }

    fn calls_per_second(&self, clients: usize) -> Option<f64> {
        let rates: Vec<f64> = self.probes_taken().filter_map(|probes| probes.calls_per_second(clients)).collect();
        (!rates.is_empty()).then(|| rates.iter().sum::<f64>() / rates.len() as f64)
    }

    fn failovers(&self) -> usize {
        let cases = self.puts.iter().chain(&self.reads).chain(&self.batches);
        let profile = self.profile.iter().filter(|profile| profile.had_failover);
        cases.filter(|case| case.had_failover()).count() + profile.count()
    }

    /// Prints the rows of a table. Each call of a case counts as `per_call` operations.
    fn cases(
        &self,
        f: &mut fmt::Formatter<'_>,
        cases: &[Case],
        per_call: usize,
        flushed: fn(&str) -> bool,
    ) -> fmt::Result {
        for case in cases {
            let Case { name, clients, figures: Figures { per_second, p50_us, p99_us, .. }, .. } = case;
            let mark = if case.had_failover() { FAILOVER } else { "" };
            let rate = per_second * per_call as f64;
            row(
                f,
                &[
                    format!("{name}{mark}"),
                    clients.to_string(),
                    count(rate),
                    ms(*p50_us),
                    ms(*p99_us),
                    ratio(*p50_us, self.floor_us(flushed(name))),
                    ratio(rate, self.calls_per_second(*clients)),
                ],
            )?;
        }
        Ok(())
    }

    fn probes(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let columns = [
            "probe",
            "first p50, ms",
            "first p99, ms",
            "first, per second",
            "last p50, ms",
            "last p99, ms",
            "last, per second",
        ];
        let Some(first) = &self.first else { return Ok(()) };
        head(f, "Raw probes", &columns)?;
        for (index, first) in first.all.iter().enumerate() {
            let of = |figures: &Figures| [ms(figures.p50_us), ms(figures.p99_us), count(figures.per_second)];
            let last = self.last.as_ref().and_then(|last| last.all.get(index));
            let last = last.map_or_else(|| [const { String::new() }; 3], |last| of(&last.figures));
            row(f, &[vec![first.name.clone()], of(&first.figures).to_vec(), last.to_vec()].concat())?;
        }
        writeln!(
            f,
            "\nFloor: {} ms (a null call), or {} ms for commits that wait for a flush (with the fastest fdatasync).",
            self.floor_us(false).map_or_else(String::new, ms),
            self.floor_us(true).map_or_else(String::new, ms)
        )
    }

    fn workloads(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let columns = |name, rate| [name, "clients", rate, "p50, ms", "p99, ms", "p50 / floor", "rate / null calls"];
        if !self.puts.is_empty() {
            head(f, &format!("Puts of {VALUE_BYTES} bytes"), &columns("level", "commits per second"))?;
            self.cases(f, &self.puts, 1, |level| level != "off")?;
        }
        if !self.batches.is_empty() {
            let title = format!("Batches of {BATCH_COMMITS} puts; the latency is that of the whole batch");
            head(f, &title, &columns("level", "commits per second"))?;
            self.cases(f, &self.batches, BATCH_COMMITS, |_| true)?;
        }
        if !self.reads.is_empty() {
            head(f, "Reads of one key", &columns("kind", "reads per second"))?;
            self.cases(f, &self.reads, 1, |_| false)?;
        }
        Ok(())
    }

    fn archiving(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(Archiving { off_per_second, on_per_second, ratio, segments }) = &self.archiving else { return Ok(()) };
        let title = format!("Archiving: batches of {BATCH_COMMITS} puts in turns, medians");
        head(f, &title, &["commits per second without", "with an archive", "ratio", "archived segments"])?;
        let rates = [off_per_second, on_per_second].map(|rate| count(rate * BATCH_COMMITS as f64));
        row(f, &[rates.to_vec(), vec![format!("{ratio:.3}"), segments.to_string()]].concat())
    }

    fn security(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(cost) = &self.security else { return Ok(()) };
        let title = format!("TLS and tokens: medians of {} turns", cost.turns);
        head(f, &title, &["measurement", "open", "protected", "comparison"])?;
        let what = format!("commits per second, {} clients", security::CLIENTS);
        row(
            f,
            &[what, count(cost.open_per_second), count(cost.protected_per_second), format!("{:.2} times", cost.ratio)],
        )?;
        let (open, protected) = (cost.open_failover_ms, cost.protected_failover_ms);
        row(f, &["failover, ms".to_owned(), count(open), count(protected), format!("{:+.0} ms", protected - open)])
    }

    fn profile(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(Profile { seen, had_failover, commits, stages, cpu }) = &self.profile else { return Ok(()) };
        let (commits, mark) = (count(*commits as f64), if *had_failover { FAILOVER } else { "" });
        let title = format!("Latency of a commit by stage: level on, {CLIENTS} clients, {commits} commits{mark}");
        head(f, &title, &["node", "stage", "p50, ms", "p99, ms", "mean, ms", "recorded"])?;
        for line in stages {
            let (node, time) = (format!("{} {}", line.role, line.node), line.time);
            let times = [time.p50_us, time.p99_us, time.mean_us].map(ms);
            row(f, &[vec![node, line.stage.to_owned()], times.to_vec(), vec![count(time.count as f64)]].concat())?;
        }
        let seen_times = [ms(seen.p50_us), ms(seen.p99_us), String::new(), count(seen.count as f64)];
        row(f, &[vec!["client".to_owned(), "total, measured by the client".to_owned()], seen_times.to_vec()].concat())?;
        head(f, "CPU time of 1,000 commits by thread", &["node", "threads", "CPU, s"])?;
        for line in cpu {
            let node = format!("{} {}", line.role, line.node);
            row(f, &[node, line.threads.clone(), format!("{:.3}", line.seconds_per_1000)])?;
        }
        Ok(())
    }

    fn planned(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(Planned { pauses, joining }) = &self.planned else { return Ok(()) };
        let columns = [
            "change",
            "runs",
            "median pause, ms",
            "longest pause, ms",
            "failed requests",
            "longest sync of the disk meanwhile, ms",
        ];
        head(f, "Pauses of one writing client during planned changes", &columns)?;
        for Pauses { change, runs, median_ms, max_ms, failed, disk_ms } in pauses {
            let [median, max, disk] = [median_ms, max_ms, disk_ms].map(|ms| format!("{ms:.0}"));
            let cells = [runs.to_string(), median, max, failed.to_string(), disk];
            row(f, &[vec![change.clone()], cells.to_vec()].concat())?;
        }
        let Some(Joining { runs, mib, join_s, copy_s }) = joining else { return Ok(()) };
        writeln!(
            f,
            "\nA new member of a cluster with {mib:.0} MiB votes after {join_s:.1} s; copying the files takes {copy_s:.1} s (medians of \
             {runs} runs)."
        )
    }

    fn recovery(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.catch_up.is_none() && self.seeding.is_none() {
            return Ok(());
        }
        let columns =
            ["method", "MiB", "sent, MiB", "MiB per second", "until connected, ms", "transfer, ms", "afterwards, ms"];
        head(f, "Recovery of a standby", &columns)?;
        if let Some(CatchUp { wal_mib, until_connected_ms, until_streaming_ms, until_applied_ms, mib_per_second }) =
            self.catch_up
        {
            let caught = [wal_mib, wal_mib, mib_per_second, until_connected_ms, until_streaming_ms, until_applied_ms];
            let caught = caught.map(|it| format!("{it:.0}"));
            row(f, &std::iter::once("catch-up".to_owned()).chain(caught).collect::<Vec<_>>())?;
        }
        if let Some(seeding) = self.seeding {
            let cells = [seeding.total_mib, seeding.received_mib, seeding.mib_per_second].map(|it| format!("{it:.0}"));
            let transfer = format!("{:.0}", seeding.transfer_ms);
            let whole = format!("{:.0} from start to streaming", seeding.until_streaming_ms);
            row(f, &[vec!["seeding".to_owned()], cells.to_vec(), vec![String::new(), transfer, whole]].concat())?;
        }
        writeln!(
            f,
            "\nAfterwards: for a catch-up the time until everything was applied; for a seed the total time from the start."
        )
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Report { processors, seconds, .. } = self;
        writeln!(
            f,
            "The servers and the clients on one machine with {processors} processors; {seconds} s per measurement."
        )?;
        match self.failovers() {
            0 => {}
            n => writeln!(f, "\nMeasurements with a failover, marked{FAILOVER}, are not valid: {n}.")?,
        }
        self.probes(f)?;
        self.workloads(f)?;
        self.archiving(f)?;
        self.profile(f)?;
        self.recovery(f)?;
        self.planned(f)?;
        self.security(f)?;
        self.applications.iter().try_for_each(|applications| write!(f, "{applications}"))?;
        self.logical.iter().try_for_each(|logical| write!(f, "{logical}"))?;
        self.lasting.iter().try_for_each(|lasting| write!(f, "{lasting}"))?;
        self.compared.iter().try_for_each(|compared| write!(f, "{compared}"))?;
        self.growth.iter().try_for_each(|growth| write!(f, "{growth}"))?;
        match &self.error {
            Some(error) => writeln!(f, "\nThe run ended early: {error}."),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_grouped_and_ratios_need_a_second_value() {
        assert_eq!((count(7.4), count(999.6), count(1_234_567.0)), ("7".into(), "1,000".into(), "1,234,567".into()));
        assert_eq!(
            (ratio(3.0, Some(2.0)), ratio(3.0, None), ratio(3.0, Some(0.0))),
            ("1.50".into(), "".into(), "".into())
        );
    }

    fn case(name: &str, timelines: (u32, u32)) -> Case {
        let figures = Figures { count: 2, per_second: 1_000.0, p50_us: 500.0, p99_us: 900.0, failed: 0 };
        Case { name: name.to_owned(), clients: 1, figures, timelines }
    }

    #[test]
    fn a_case_with_a_failover_is_marked() {
        let mut report = Report { puts: vec![case("on", (3, 3))], ..Report::default() };
        assert!(!report.to_string().contains("failover"), "{report}");
        report.puts.push(case("local", (3, 4)));
        let text = report.to_string();
        assert!(text.contains("marked (failover), are not valid: 1."), "{text}");
        assert!(text.contains("| local (failover) | 1 | 1,000 |") && text.contains("| on | 1 | 1,000 |"), "{text}");
    }

    #[test]
    fn results_before_an_error_are_printed() {
        let reads = vec![case("eventual, standbys", (1, 1))];
        let report = Report { reads, error: Some("no node answers".to_owned()), ..Report::default() };
        let text = report.to_string();
        assert!(text.contains("| eventual, standbys | 1 | 1,000 |"), "{text}");
        assert!(text.ends_with("The run ended early: no node answers.\n"), "{text}");
        assert!(!text.contains("Recovery of a standby") && !text.contains("Puts of"), "{text}");
    }
}
