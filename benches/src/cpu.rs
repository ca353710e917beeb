//! Reads the CPU time of a process and its threads from `/proc`.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::{Context, Result};

/// Linux reports CPU times in hundredths of a second, independent of its timer frequency.
const TICKS_PER_SECOND: f64 = 100.0;

/// Returns the CPU seconds by thread name. Digits at the end of a name are removed, and threads with the same name are
/// added up.
pub fn by_thread(process: u32) -> Result<BTreeMap<String, f64>> {
    let tasks = format!("/proc/{process}/task");
    let entries = std::fs::read_dir(&tasks).with_context(|| format!("cannot list {tasks}"))?;
    let mut seconds = BTreeMap::new();
    for entry in entries {
        let path = entry.with_context(|| format!("cannot list {tasks}"))?.path().join("stat");
        // The thread may have exited in the meantime.
        let Ok(text) = std::fs::read_to_string(path) else { continue };
        if let Some((name, ticks)) = parse(&text) {
            *seconds.entry(name).or_insert(0.0) += ticks as f64 / TICKS_PER_SECOND;
        }
    }
    Ok(seconds)
}

/// Returns the CPU seconds between two measurements, in descending order, without threads that used none.
pub fn between(before: &BTreeMap<String, f64>, after: &BTreeMap<String, f64>) -> Vec<(String, f64)> {
    let took = |(name, after): (&String, &f64)| (name.clone(), after - before.get(name).unwrap_or(&0.0));
    let mut all: Vec<(String, f64)> = after.iter().map(took).filter(|(_, seconds)| *seconds > 0.0).collect();
    all.sort_by(|one, other| other.1.total_cmp(&one.1));
    all
}

/// The CPU time of some processes' threads, in nanoseconds. Hundredths of a second would be too coarse for the many
/// short-lived processes of PostgreSQL.
pub struct Threads(BTreeMap<PathBuf, (String, u64)>);

impl Threads {
    /// Skips processes and threads that have ended.
    pub fn sample(processes: &[u32]) -> Self {
        let tasks = processes.iter().filter_map(|process| std::fs::read_dir(format!("/proc/{process}/task")).ok());
        let one = |task: PathBuf| {
            let (name, _) = parse(&std::fs::read_to_string(task.join("stat")).ok()?)?;
            let nanoseconds = std::fs::read_to_string(task.join("schedstat")).ok()?.split(' ').next()?.parse().ok()?;
            Some((task, (name, nanoseconds)))
        };
        Self(tasks.flatten().flatten().filter_map(|task| one(task.path())).collect())
    }

    /// Returns the CPU seconds by thread name, in descending order.
    pub fn by_name_since(&self, before: &Self) -> Vec<(String, f64)> {
        let mut seconds = BTreeMap::new();
        for (task, (name, nanoseconds)) in &self.0 {
            let earlier = before.0.get(task).map_or(0, |(_, nanoseconds)| *nanoseconds);
            *seconds.entry(name.clone()).or_insert(0.0) += nanoseconds.saturating_sub(earlier) as f64 / 1e9;
        }
        between(&BTreeMap::new(), &seconds)
    }

    pub fn seconds_since(&self, before: &Self) -> f64 {
        self.by_name_since(before).iter().map(|(_, seconds)| seconds).sum()
    }
}

/// Returns a list for each of the `parents`, with itself first and then its children.
pub fn with_children(parents: &[u32]) -> Result<Vec<Vec<u32>>> {
    let mut families: Vec<Vec<u32>> = parents.iter().map(|parent| vec![*parent]).collect();
    let with_parent = |process: u32| {
        let stat = std::fs::read_to_string(format!("/proc/{process}/stat")).ok()?;
        Some((process, stat.rsplit_once(')')?.1.split_whitespace().nth(1)?.parse::<u32>().ok()?))
    };
    let entries = std::fs::read_dir("/proc").context("cannot list /proc")?.flatten();
    for (process, parent) in entries.filter_map(|entry| with_parent(entry.file_name().to_str()?.parse().ok()?)) {
        if let Some(family) = families.iter_mut().find(|family| family[0] == parent) {
            family.push(process);
        }
    }
    Ok(families)
}

/// Returns the thread name and the sum of user and system time from a `stat` file; see proc(5).
fn parse(stat: &str) -> Option<(String, u64)> {
    // The name is in parentheses and may contain parentheses itself.
    let (head, rest) = stat.rsplit_once(')')?;
    let (_, name) = head.split_once('(')?;
    let fields: Vec<&str> = rest.split_whitespace().collect();
    // The times are fields 14 and 15. The first field after the name is field 3.
    let ticks = |number: usize| fields.get(number - 3)?.parse::<u64>().ok();
    let name = name.trim_end_matches(|c: char| c.is_ascii_digit() || matches!(c, '-' | ':'));
    Some((name.to_owned(), ticks(14)? + ticks(15)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stat_file_is_parsed_after_the_name() {
        let stat = "71 (tokio (rt)-12) S 1 71 71 0 -1 4194304 90 0 0 0 120 34 0 0 20 0 9 0 5 1 2";
        assert_eq!(parse(stat), Some(("tokio (rt)".to_owned(), 154)));
        assert_eq!(parse("71 (short) S 1"), None);
    }

    #[test]
    fn a_process_is_among_the_children_of_its_parent_and_has_used_cpu() {
        let (own, parent) = (std::process::id(), std::os::unix::process::parent_id());
        let families = with_children(&[parent]).expect("listed");
        assert!(families[0][0] == parent && families[0].contains(&own), "{families:?}");
        let now = Threads::sample(&[own]);
        assert!(now.seconds_since(&Threads::sample(&[])) > 0.0);
        assert_eq!(now.by_name_since(&now), Vec::new());
    }

    #[test]
    fn this_process_has_threads() {
        let threads = by_thread(std::process::id()).expect("listed");
        assert!(!threads.is_empty());
        assert_eq!(between(&threads, &threads), Vec::new());
    }
}
