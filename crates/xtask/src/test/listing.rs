//! Asks the built tests what they need.

use std::collections::BTreeMap;
use std::process::Command;

use anyhow::{Context, Result};
use serde_json::Value;

use crate::cargo;

/// The items of `#[ignore = "needs A, B"]`, by the name of the test.
pub type Needs = BTreeMap<String, Vec<String>>;

/// `list` is `cargo nextest list` for the selected tests.
pub fn needs(mut list: Command) -> Result<Needs> {
    let listing: Value = serde_json::from_str(&cargo::output(list.arg("--message-format=json"))?)?;
    let suites = listing["rust-suites"].as_object().context("nextest has listed no test binaries")?;

    let mut needs = Needs::new();
    for suite in suites.values() {
        let tests = suite["testcases"].as_object().into_iter().flatten();
        let ignored = tests.filter(|(_, test)| test["ignored"] == true && test["filter-match"]["status"] == "matches");
        let names: Vec<&String> = ignored.map(|(name, _)| name).collect();
        if names.is_empty() {
            continue;
        }

        // nextest does not list the reasons. A test binary prints them instead of running such tests.
        let mut binary = Command::new(suite["binary-path"].as_str().context("nextest has listed no path")?);
        let report = cargo::output(binary.arg("--exact").args(&names))?;
        for name in names {
            needs.insert(name.clone(), needs_in(&report, name)?);
        }
    }
    Ok(needs)
}

fn needs_in(report: &str, test: &str) -> Result<Vec<String>> {
    let prefix = format!("test {test} ... ignored, needs ");
    let list = report.lines().find_map(|line| line.strip_prefix(&prefix));
    let list = list.with_context(|| format!("{test} is ignored without a need; write #[ignore = \"needs ...\"]"))?;
    Ok(list.split(", ").map(str::to_owned).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_ignored_test_must_say_what_it_needs() {
        let report = "running 2 tests\ntest a::b ... ignored, needs etcd 3.5, root\ntest a ... ignored, slow\n";
        assert_eq!(needs_in(report, "a::b").unwrap(), ["etcd 3.5", "root"]);
        assert!(needs_in(report, "a").is_err());
    }
}
