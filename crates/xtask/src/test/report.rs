//! What a run of the tests says about itself: the time of each step, and the tests that it left out.

use std::collections::BTreeSet;
use std::fmt;
use std::time::{Duration, Instant};

use anyhow::Result;

#[derive(Default)]
pub struct Steps(Vec<(&'static str, Duration)>);

impl Steps {
    pub fn run<T>(&mut self, name: &'static str, step: impl FnOnce() -> Result<T>) -> Result<T> {
        let began = Instant::now();
        let result = step()?;
        self.0.push((name, began.elapsed()));
        Ok(result)
    }
}

impl fmt::Display for Steps {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (name, time) in &self.0 {
            let seconds = time.as_secs();
            writeln!(f, "xtask: {:>3} min {:>2} s  {name}", seconds / 60, seconds % 60)?;
        }
        Ok(())
    }
}

/// Each line of `list` has the name of a skipped test, a tab, and what the test needs. `None` if all tests have run.
pub fn skipped_line(list: &str, not_built: usize, all: bool) -> Option<String> {
    let (tests, needs): (BTreeSet<&str>, BTreeSet<&str>) =
        list.lines().filter_map(|line| line.split_once('\t')).unzip();
    let tests = match tests.len() + not_built {
        0 => return None,
        1 => "1 test".to_owned(),
        count => format!("{count} tests"),
    };

    Some(if all {
        format!("xtask: SKIPPED {tests}, because this machine has no {}", Vec::from_iter(needs).join(", no "))
    } else {
        format!("xtask: --all would add {tests}, skipped here for needing root, other programs or earlier releases")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skipped_tests_are_counted_with_their_missing_requirements() {
        let list = "a\tnetwork namespaces\nb\tcontainers\nc\tnetwork namespaces\nc\tcontainers\n";
        assert_eq!(skipped_line("", 0, true), None);

        let line = skipped_line(list, 0, true).expect("some");
        assert!(line.ends_with("3 tests, because this machine has no containers, no network namespaces"), "{line}");

        let line = skipped_line(list, 2, false).expect("some");
        assert!(line.contains("--all would add 5 tests"), "{line}");
    }
}
