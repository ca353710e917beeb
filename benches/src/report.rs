//! Prints the results as Markdown tables: figures, ratios, costs, tasks, and long turns over time.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Formatter};
use std::time::Duration;

use crate::rows::{Call, Row, Work};
use crate::sample::{Sample, Turn, median, quantiles};
use crate::systems::System;
use crate::worker::batch_keys;

const COSTS: [&str; 11] = [
    "calls",
    "a second",
    "p50 ms",
    "p99 ms",
    "max ms",
    "servers µs",
    "primary µs",
    "clients µs",
    "peak MiB",
    "failed",
    "failovers",
];
const BESIDE: [&str; 9] =
    ["files MiB", "read and hash ms", "commits", "p50 ms", "p99 ms", "max ms", "peak MiB", "failed", "failovers"];

pub struct Report {
    systems: Vec<&'static System>,
    rows: Vec<Row>,
    /// By the names of the row and the system.
    turns: BTreeMap<(&'static str, &'static str), Vec<Turn>>,
    failures: BTreeSet<(&'static str, &'static str)>,
}

impl Report {
    pub fn new(systems: Vec<&'static System>) -> Self {
        Self { systems, rows: Vec::new(), turns: BTreeMap::new(), failures: BTreeSet::new() }
    }

    pub fn add(&mut self, row: &Row, system: &System, turn: Turn) {
        self.list(row);
        self.turns.entry((row.name, system.name)).or_default().push(turn);
    }

    pub fn add_failure(&mut self, row: &Row, system: &System) {
        self.list(row);
        self.failures.insert((row.name, system.name));
    }

    pub fn has_failures(&self) -> bool {
        !self.failures.is_empty()
    }

    fn list(&mut self, row: &Row) {
        if self.rows.last().is_none_or(|last| last.name != row.name) {
            self.rows.push(*row);
        }
    }

    /// One sample for each turn.
    fn totals(&self, row: &Row, system: &'static str) -> Vec<Sample> {
        self.turns.get(&(row.name, system)).into_iter().flatten().map(|turn| Sample::total(turn)).collect()
    }

    fn figures(&self, row: &Row) -> Vec<String> {
        let what = match row.work {
            Work::Load(load) if load.job.is_some() => format!("{}, of {} a second", row.what, load.rate),
            Work::Load(load) if load.rate > 0 => format!("{}, {} a second, p99 ms", row.what, load.rate),
            Work::Load(load) if is_rate(row) => format!("{}, {} in flight, a second", row.what, load.clients),
            Work::Load(_) => format!("{}, one client, median ms", row.what),
            Work::Event(_) | Work::Task(_) | Work::Command(_) => format!("{}, ms", row.what),
        };

        let mut cells = vec![row.name.to_owned(), what];
        for system in &self.systems {
            let turns = self.totals(row, system.name);
            let mut cell = number(median(turns.iter().map(|turn| figure(row, turn))));
            if turns.iter().any(|turn| turn.failed > 0 || turn.failovers > 0) {
                cell.push_str(" (disturbed)");
            }
            if self.failures.contains(&(row.name, system.name)) {
                cell.push_str(" (failed)");
            }
            cells.push(cell);
        }
        cells
    }

    /// Each turn is divided by the other system's turn of the same number, which ran at about the same time.
    fn ratios(&self, row: &Row, system: &'static str, other: &'static str) -> Option<Vec<String>> {
        let pairs: Vec<_> = self.totals(row, system).into_iter().zip(self.totals(row, other)).collect();
        if pairs.is_empty() {
            return None;
        }

        let cpu = |turn: &Sample| turn.us_per_call(turn.servers_cpu);
        Some(vec![
            row.name.to_owned(),
            format!("{system} / {other}"),
            if is_rate(row) { "rate" } else { "time" }.to_owned(),
            median_and_range(pairs.iter().map(|(ours, theirs)| figure(row, ours) / figure(row, theirs))),
            median_and_range(pairs.iter().map(|(ours, theirs)| cpu(ours) / cpu(theirs))),
        ])
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let names = self.systems.iter().map(|system| system.name);
        let figures = self.rows.iter().map(|row| self.figures(row)).collect();
        table(f, "Medians of the turns", ["row", "what"].into_iter().chain(names), figures)?;

        let mut ratios = Vec::new();
        let mut totals = Vec::new();
        let mut tasks = Vec::new();
        for row in &self.rows {
            for system in &self.systems {
                ratios.extend(system.versus.iter().filter_map(|other| self.ratios(row, system.name, other)));
                let turns = self.totals(row, system.name);
                if matches!(row.work, Work::Load(_)) && !turns.is_empty() {
                    totals.push(costs(&[row.name, system.name], &Sample::total(&turns)));
                }
                if matches!(row.work, Work::Task(_)) {
                    for turn in self.turns.get(&(row.name, system.name)).into_iter().flatten().flatten() {
                        tasks.push(beside(&[row.name, system.name, &number(figure(row, turn))], turn));
                    }
                }
            }
        }
        table(f, "Ratios, turn by turn", ["row", "systems", "of", "ratio", "servers' CPU time a call"], ratios)?;
        table(f, "All turns together, with CPU time a call", ["row", "system"].into_iter().chain(COSTS), totals)?;
        table(f, "Tasks, and the commits beside them", ["row", "system", "ms"].into_iter().chain(BESIDE), tasks)?;

        for ((row, system), turns) in &self.turns {
            let mut elapsed = Duration::ZERO;
            let mut lines = Vec::new();
            for interval in turns.iter().filter(|turn| turn.len() > 1).flatten() {
                elapsed += interval.elapsed;
                lines.push(costs(&[&elapsed.as_secs().to_string()], interval));
            }
            table(f, &format!("Over time: {row} on {system}"), ["until s"].into_iter().chain(COSTS), lines)?;
        }
        Ok(())
    }
}

/// All figures of a turn in one line, so that a run that is killed loses nothing.
pub fn turn_text(row: &Row, turn: &[Sample]) -> String {
    let total = Sample::total(turn);
    let details: Vec<(&str, String)> = match row.work {
        Work::Load(_) => COSTS.into_iter().zip(costs(&[], &total)).collect(),
        Work::Task(_) => BESIDE.into_iter().zip(turn.iter().flat_map(|sample| beside(&[], sample))).collect(),
        Work::Event(_) | Work::Command(_) => Vec::new(),
    };

    let mut parts = vec![format!("{} {}", number(figure(row, &total)), if is_rate(row) { "a second" } else { "ms" })];
    parts.extend(details.iter().map(|(name, cell)| format!("{name} {cell}")));
    parts.join("; ")
}

/// Beside a batch job, both turns may have the whole rate, so the median decides.
pub fn is_better(row: &Row, turn: &[Sample], other: &[Sample]) -> bool {
    let [turn, other] = [turn, other].map(Sample::total);
    if matches!(row.work, Work::Load(load) if load.job.is_some()) {
        return turn.median_ms < other.median_ms;
    }
    if is_rate(row) { turn.rate() > other.rate() } else { figure(row, &turn) < figure(row, &other) }
}

/// All other figures are times.
fn is_rate(row: &Row) -> bool {
    matches!(row.work, Work::Load(load) if load.job.is_some() || (load.clients > 1 && load.rate == 0))
}

fn figure(row: &Row, turn: &Sample) -> f64 {
    match row.work {
        Work::Load(load) if is_rate(row) && matches!(load.call, Call::Batch | Call::NewBatch) => {
            turn.rate() * batch_keys(row.dataset) as f64
        }
        Work::Load(_) if is_rate(row) => turn.rate(),
        Work::Load(load) if load.rate > 0 => turn.p99_ms,
        Work::Load(_) => turn.median_ms,
        Work::Event(_) | Work::Task(_) | Work::Command(_) => turn.elapsed.as_secs_f64() * 1e3,
    }
}

/// The labels, and then the columns of [`BESIDE`].
fn beside(labels: &[&str], sample: &Sample) -> Vec<String> {
    let mut cells: Vec<String> = labels.iter().map(|label| (*label).to_owned()).collect();
    cells.push((sample.file_bytes >> 20).to_string());
    cells.push(number(sample.hash_time.as_secs_f64() * 1e3));
    cells.push(sample.calls.to_string());
    cells.extend([sample.median_ms, sample.p99_ms, sample.longest_ms].map(number));
    cells.extend([sample.memory_mib, sample.failed, sample.failovers].map(|count| count.to_string()));
    cells
}

/// The labels, and then the columns of [`COSTS`].
fn costs(labels: &[&str], sample: &Sample) -> Vec<String> {
    let mut cells: Vec<String> = labels.iter().map(|label| (*label).to_owned()).collect();
    cells.push(sample.calls.to_string());
    cells.extend([sample.rate(), sample.median_ms, sample.p99_ms, sample.longest_ms].map(number));
    cells.extend(
        [sample.servers_cpu, sample.primary_cpu, sample.clients_cpu].map(|cpu| number(sample.us_per_call(cpu))),
    );
    cells.extend([sample.memory_mib, sample.failed, sample.failovers].map(|count| count.to_string()));
    cells
}

/// Empty for what was not measured.
fn number(value: f64) -> String {
    let decimals = usize::from(value < 100.0) + usize::from(value < 10.0) + usize::from(value > 0.0 && value < 0.2);
    if value.is_finite() { format!("{value:.decimals$}") } else { String::new() }
}

fn median_and_range(values: impl Iterator<Item = f64>) -> String {
    let [least, middle, most] = quantiles(values, [0.0, 0.5, 1.0]).map(number);
    if least == most { middle } else { format!("{middle} ({least} to {most})") }
}

/// Prints nothing without lines.
fn table<'a>(
    f: &mut Formatter<'_>,
    title: &str,
    head: impl IntoIterator<Item = &'a str>,
    mut lines: Vec<Vec<String>>,
) -> fmt::Result {
    let Some(columns) = lines.first().map(Vec::len) else { return Ok(()) };
    lines.insert(0, head.into_iter().map(str::to_owned).collect());
    let width = |column: usize| lines.iter().map(|line| line[column].chars().count()).max().unwrap_or(0);
    let widths: Vec<usize> = (0..columns).map(width).collect();
    lines.insert(1, widths.iter().map(|width| "-".repeat(*width)).collect());

    writeln!(f, "\n## {title}\n")?;
    for line in lines {
        for (cell, &width) in line.iter().zip(&widths) {
            write!(f, "| {cell:width$} ")?;
        }
        writeln!(f, "|")?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rows::ROWS;
    use crate::systems::SYSTEMS;

    fn second_with(calls: u64) -> Sample {
        let second = Duration::from_secs(1);
        Sample { calls, elapsed: second, servers_cpu: second, ..Sample::default() }
    }

    #[test]
    fn ratios_are_paired_by_turn_so_that_drift_cancels() {
        let mut report = Report::new(SYSTEMS.iter().collect());
        for (ours, theirs) in [(200, 100), (300, 300), (800, 400)] {
            report.add(&ROWS[0], &SYSTEMS[0], vec![second_with(ours)]);
            report.add(&ROWS[0], &SYSTEMS[1], vec![second_with(theirs)]);
        }

        let text = report.to_string();
        assert!(text.contains("understudy / baseline | rate | 2.00 (1.00 to 2.00) | 0.50 (0.50 to 1.00)"), "{text}");
        assert!(!text.contains("Over time"), "{text}");
    }

    #[test]
    fn a_task_shows_the_hash_and_the_commits_although_another_system_has_failed() {
        let row = ROWS.iter().find(|row| row.name == "verify").unwrap();
        let hash_time = Duration::from_millis(250);
        let mut report = Report::new(vec![&SYSTEMS[0], &SYSTEMS[1]]);
        report.add_failure(row, &SYSTEMS[1]);
        report.add(row, &SYSTEMS[0], vec![Sample { file_bytes: 7 << 20, hash_time, p99_ms: 3.0, ..second_with(200) }]);

        let text = report.to_string().replace(' ', "");
        assert!(text.contains("|1000|(failed)|"), "{text}");
        assert!(text.contains("|verify|understudy|1000|7|250|200|0.00|3.00|"), "{text}");
    }

    #[test]
    fn a_failover_marks_the_figure_and_shows_in_its_interval() {
        let mut report = Report::new(vec![&SYSTEMS[0]]);
        report.add(&ROWS[0], &SYSTEMS[0], vec![second_with(900), Sample { failovers: 1, ..second_with(100) }]);

        let text = report.to_string().replace(' ', "");
        assert!(text.contains("|500(disturbed)|"), "{text}");
        assert!(text.ends_with("|2|100|100|0.00|0.00|0.00|10000|0.00|0.00|0|0|1|\n"), "{text}");
    }
}
