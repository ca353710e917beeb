//! The tables of `cargo xtask compare`. Each figure is the median of the rounds, and so is each ratio.

use std::collections::BTreeMap;
use std::fmt;

use super::bounds::verdict;
use super::cost::{self, note_if_invalid};
use super::{count, head, row};
use crate::compare::Compared;
use crate::compare::rows::{Goal, Row, System};
use crate::figures::median;
use crate::meter::Measurement;

/// Threads that cost less are left out.
const THREAD_US_MIN: f64 = 0.5;

type Rounds = BTreeMap<System, Vec<Measurement>>;

fn figures(of: Row, rounds: &Rounds, system: System) -> Option<Vec<f64>> {
    Some(rounds.get(&system)?.iter().map(|measurement| of.figure(measurement)).collect())
}

/// Understudy's figure divided by that of `other`, in each round.
fn ratios(of: Row, rounds: &Rounds, other: System) -> Option<Vec<f64>> {
    let (ours, theirs) = figures(of, rounds, System::Understudy).zip(figures(of, rounds, other))?;
    Some(ours.iter().zip(theirs).map(|(ours, theirs)| ours / theirs).collect())
}

fn shown(figure: f64) -> String {
    if figure < 100.0 { format!("{figure:.2}") } else { count(figure) }
}

/// The median with the lowest and the highest value.
fn with_range(values: &[f64]) -> String {
    let (low, high) = values.iter().fold((f64::INFINITY, 0.0), |(low, high), one| (one.min(low), one.max(high)));
    format!("{} ({} to {})", shown(median(values.to_vec())), shown(low), shown(high))
}

/// What was reached, and whether the goal holds. `None` if a system that the goal needs was not measured.
fn judged(of: Row, rounds: &Rounds) -> Option<[String; 2]> {
    let (reached, bound) = match of.goal() {
        Goal::Rate(factor, other) | Goal::Time(factor, other) => (ratios(of, rounds, other)?, factor),
        Goal::Milliseconds(most) => (figures(of, rounds, System::Understudy)?, most),
    };
    let middle = median(reached.clone());
    let holds = if matches!(of.goal(), Goal::Rate(..)) { middle >= bound } else { middle <= bound };
    Some([with_range(&reached), verdict(holds)])
}

impl Compared {
    fn goals(&self, f: &mut fmt::Formatter<'_>, title: &str, uses_etcd_api: bool) -> fmt::Result {
        let rows: Vec<_> = self.rows.iter().filter(|(of, _)| of.uses_etcd_api() == uses_etcd_api).collect();
        let took_part = |system: &&System| rows.iter().any(|(_, rounds)| rounds.contains_key(system));
        let systems: Vec<System> = self.versions.keys().filter(took_part).copied().collect();
        if systems.is_empty() {
            return Ok(());
        }
        let has_baseline = systems.contains(&System::Baseline);
        let names: Vec<String> = systems.iter().map(System::to_string).collect();
        let mut columns = vec!["measurement"];
        columns.extend(names.iter().map(String::as_str).chain(has_baseline.then_some("Understudy / baseline")));
        columns.extend(["goal", "reached (in all rounds)", "holds"]);
        head(f, title, &columns)?;
        for (of, rounds) in rows {
            let mut cells = vec![of.what().to_owned()];
            let figure = |system: &System| figures(*of, rounds, *system).map(median).map(shown).unwrap_or_default();
            cells.extend(systems.iter().map(figure));
            if has_baseline {
                cells.push(ratios(*of, rounds, System::Baseline).map(|all| with_range(&all)).unwrap_or_default());
            }
            cells.push(of.goal().to_string());
            cells.extend(judged(*of, rounds).unwrap_or_default());
            row(f, &cells)?;
        }
        Ok(())
    }

    fn costs(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut lines = Vec::new();
        for (of, system, rounds) in self.all() {
            let mut sorted: Vec<&Measurement> = rounds.iter().collect();
            sorted.sort_by(|one, other| of.figure(one).total_cmp(&of.figure(other)));
            let middle = sorted[sorted.len() / 2];
            let Some(cost) = &middle.cost else { continue };
            let threads = cost.primary_threads_us.iter().filter(|(_, us)| *us >= THREAD_US_MIN);
            let threads: Vec<String> = threads.map(|(name, us)| format!("{name} {us:.1}")).collect();
            let what = if of.uses_etcd_api() { format!("etcd's API: {}", of.what()) } else { of.what().to_owned() };
            lines.push([vec![what, system.to_string()], cost::cells(middle), vec![threads.join(", ")]].concat());
        }
        if !lines.is_empty() {
            let columns = [&["measurement", "system"], &cost::COLUMNS[..], &["threads of the primary, µs"]].concat();
            head(f, "Latency, and CPU time for each call, in the median round", &columns)?;
        }
        lines.iter().try_for_each(|cells| row(f, cells))
    }

    fn all(&self) -> impl Iterator<Item = (Row, System, &Vec<Measurement>)> {
        self.rows.iter().flat_map(|(of, systems)| systems.iter().map(|(system, rounds)| (*of, *system, rounds)))
    }
}

impl fmt::Display for Compared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let versions: Vec<String> = self.versions.iter().map(|(name, version)| format!("{name} {version}")).collect();
        let (keys, value_bytes) = (count(self.keys as f64), self.value_bytes);
        writeln!(f, "\n{}: three nodes each, {keys} keys with values of {value_bytes} bytes.", versions.join(", "))?;
        self.goals(f, "Each system with its own API, at its primary", false)?;
        if self.rows.keys().any(|of| !of.uses_etcd_api()) {
            writeln!(
                f,
                "\nEach client has its own connection. A stream has {} calls in flight, and is compared with 64 clients of \
                 PostgreSQL. Only Understudy's commits have request ids, and PostgreSQL's reads are not linearizable.",
                count(self.in_flight.into())
            )?;
        }
        self.goals(f, "etcd's API, with the clients spread over all nodes", true)?;
        self.costs(f)?;
        for (of, system, rounds) in self.all() {
            rounds.iter().try_for_each(|round| note_if_invalid(f, &format!("{system}: {}", of.what()), round))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::figures::Figures;

    fn rounds(figures: &[f64]) -> Vec<Measurement> {
        let figures =
            figures.iter().map(|it| Figures { count: 1, per_second: *it, p50_us: *it, p99_us: 0.0, failed: 0 });
        figures.map(|figures| Measurement { figures, cost: None, had_failover: false }).collect()
    }

    #[test]
    fn each_goal_is_judged_by_the_median_of_the_rounds() {
        let both = |ours: &[f64], theirs: &[f64]| {
            Rounds::from([(System::Understudy, rounds(ours)), (System::Postgres, rounds(theirs))])
        };
        let rows = BTreeMap::from([
            (Row::Latency, both(&[700.0], &[1_000.0])),
            (Row::Commits, both(&[3_000.0, 500.0, 2_000.0], &[1_000.0, 200.0, 1_000.0])),
            (Row::Reads, both(&[1_000.0], &[100.0])),
            (Row::Freeze, Rounds::from([(System::Understudy, rounds(&[300_000.0]))])),
        ]);
        let versions = [System::Understudy, System::Postgres].map(|system| (system, "1".to_owned())).into();
        let mut compared = Compared { versions, rows, ..Compared::default() };
        let text = compared.to_string();
        for line in [
            "commit, ms | 0.70 | 1.00 | at most 0.6 times PostgreSQL | 0.70 (0.70 to 0.70) | NO |",
            "commits a second | 2,000 | 1,000 | at least 2.5 times PostgreSQL | 2.50 (2.00 to 3.00) | yes |",
            "reads a second | 1,000 | 100 | at least 4 times etcd |  |  |",
            "write, ms | 300 |  | at most 400 ms | 300 (300 to 300) | yes |",
        ] {
            assert!(text.contains(line), "{line}:\n{text}");
        }
        assert!(!text.contains("etcd's API") && !text.contains("Not valid"), "{text}");
        compared.rows.entry(Row::Reads).or_default().entry(System::Postgres).or_default()[0].had_failover = true;
        assert!(compared.to_string().contains("Not valid: PostgreSQL: 64 clients, linearizable reads"));
    }
}
