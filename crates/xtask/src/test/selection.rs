//! Finds the test binaries that have a test for a filter, so that only those are built.
//!
//! nextest learns the names of tests by building everything. This module reads them from the source instead. It relies on
//! rustfmt's layout, and on modules being in the files of their names.

use std::collections::BTreeSet;
use std::path::Path;
use std::rc::Rc;

use anyhow::{Context, Result, ensure};

use crate::files;
use crate::metadata::{self, Target};

/// Cargo enables the features that the selected packages need. These three together need all that the workspace does, so
/// every selection with them reuses the same build of the dependencies. They have no library that `--lib` would select.
const ALWAYS_SELECTED: [&str; 3] = ["understudy", "understudy-sim", "benches"];
const STARTING_SERVERS: [&str; 2] = ["cluster-tests", "benches"];

// What the file of a test contains if the test may need something that is slow to prepare.
const NEEDS_CONTAINERS: [&str; 3] = ["Compose::", "\"docker\"", "UNDERSTUDY_PACKAGE"];
const NEEDS_RELEASES: &str = "\"earlier releases\"";
const NEEDS_ETCD_CLIENT: &str = "\n#![cfg(feature = \"etcd-client\")]";

#[derive(Debug, Default)]
pub struct Selection {
    /// The packages and targets, for cargo and nextest.
    pub arguments: BTreeSet<String>,
    /// Whether the options leave out some tests.
    pub is_partial: bool,
    pub needs_server: bool,
    pub needs_containers: bool,
    pub needs_releases: bool,
    /// How many of the selected tests are built only with that feature.
    pub tests_with_etcd_client: usize,
}

impl Selection {
    /// `options` are those of nextest.
    pub fn of(options: &[String]) -> Result<Self> {
        let filters = filters(options);
        let is_wanted = |name: &str| filters.is_empty() || filters.iter().any(|filter| name.contains(filter.as_str()));

        let mut selection = Self { is_partial: !options.iter().all(|option| is_switch(option)), ..Self::default() };
        for package in metadata::packages(&["--no-deps"])? {
            for target in package.targets.iter().filter(|target| target.test) {
                for test in tests_of(target)?.iter().filter(|test| is_wanted(&test.name)) {
                    selection.arguments.extend([format!("--package={}", package.name), flag(target)]);
                    selection.needs_server |= STARTING_SERVERS.contains(&package.name.as_str());
                    selection.tests_with_etcd_client += usize::from(test.file.contains(NEEDS_ETCD_CLIENT));
                    selection.needs_containers |= NEEDS_CONTAINERS.iter().any(|word| test.file.contains(word));
                    selection.needs_releases |= test.file.contains(NEEDS_RELEASES);
                }
            }
        }
        ensure!(
            !selection.arguments.is_empty(),
            "no test has {} in its name; give a part of a name such as module::function",
            filters.join(" or ")
        );

        if filters.is_empty() {
            selection.arguments = BTreeSet::from(["--workspace".to_owned()]);
        } else {
            selection.arguments.extend(ALWAYS_SELECTED.map(|name| format!("--package={name}")));
        }
        Ok(selection)
    }
}

/// The words before the first flag. There are none if more than switches follows, because that may be a further filter.
fn filters(options: &[String]) -> &[String] {
    let first_flag = options.iter().position(|option| option.starts_with('-'));
    let (words, rest) = options.split_at(first_flag.unwrap_or(options.len()));
    if rest.iter().all(|option| is_switch(option)) { words } else { &[] }
}

/// Whether this option cannot name a test: it is a flag without a filter expression, or a number such as that of `--jobs`.
fn is_switch(option: &str) -> bool {
    (option.starts_with('-') && !option.contains('(')) || option.parse::<u32>().is_ok()
}

fn flag(target: &Target) -> String {
    match target.kind.first().map(String::as_str) {
        Some(kind @ ("bin" | "test")) => format!("--{kind}={}", target.name),
        Some(_) | None => "--lib".to_owned(),
    }
}

struct Test {
    name: String,
    /// The text of its source file.
    file: Rc<str>,
}

fn tests_of(target: &Target) -> Result<Vec<Test>> {
    let root = target.src_path.parent().context("a source file is in a directory")?;
    let mut tests = Vec::new();
    for file in files::below(root)?.iter().filter(|file| file.extension().is_some_and(|it| it == "rs")) {
        let module = if *file == target.src_path { String::new() } else { module_prefix(file.strip_prefix(root)?) };
        let source: Rc<str> = files::read(file)?.into();
        tests.extend(
            test_names(&source).iter().map(|name| Test { name: format!("{module}{name}"), file: Rc::clone(&source) }),
        );
    }
    Ok(tests)
}

fn module_prefix(file: &Path) -> String {
    let path = file.with_extension("");
    path.iter().filter(|part| *part != "mod").map(|part| format!("{}::", part.display())).collect()
}

/// The names of the tests in a file, with the modules that the file puts around them.
fn test_names(source: &str) -> Vec<String> {
    let mut names = Vec::new();
    let mut modules: Vec<(usize, &str)> = Vec::new();
    let mut is_test = false;

    for line in source.lines() {
        let code = line.trim_start();
        let indent = line.len() - code.len();
        let words: Vec<&str> = code.split([' ', '(']).collect();
        match words[..] {
            ["#[test]" | "#[tokio::test]" | "#[tokio::test", ..] => is_test = true,
            [.., "mod", name, "{"] => modules.push((indent, name)),
            ["}"] => modules.retain(|(opened, _)| *opened != indent),
            ["fn", name, ..] | ["async", "fn", name, ..] if is_test => {
                let path: Vec<&str> = modules.iter().map(|(_, module)| *module).chain([name]).collect();
                names.push(path.join("::"));
                is_test = false;
            }
            _ => {}
        }
    }
    names
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cargo;

    fn select(options: &[&str]) -> Result<Selection> {
        Selection::of(&options.iter().map(ToString::to_string).collect::<Vec<_>>())
    }

    fn targets(selection: &Selection) -> Vec<&String> {
        selection.arguments.iter().filter(|argument| !argument.starts_with("--package")).collect()
    }

    #[test]
    fn a_filter_selects_only_the_binaries_with_such_a_test() {
        let own = select(&["test::selection::tests::a_filter_selects", "--no-capture", "-j", "1"]).unwrap();
        assert_eq!(targets(&own), ["--bin=xtask"]);
        assert!(!own.needs_server);

        let cluster = select(&["etcd::libraries::"]).unwrap();
        assert_eq!(targets(&cluster), ["--test=cluster"]);
        assert!(cluster.needs_server);
        assert_eq!(cluster.tests_with_etcd_client, 1);
        assert!(!cluster.needs_containers);
        assert!(!cluster.needs_releases);
        assert!(select(&["lintian"]).unwrap().needs_containers);
        assert!(select(&["update::"]).unwrap().needs_releases);

        assert_eq!(targets(&select(&["-E", "test(x)"]).unwrap()), ["--workspace"]);
        assert!(!select(&["--no-fail-fast"]).unwrap().is_partial);
        assert!(select(&["no such name"]).unwrap_err().to_string().starts_with("no test has"));
    }

    #[test]
    fn every_selection_has_the_features_of_the_whole_workspace() {
        let features = |packages: &[String]| {
            let mut tree = cargo::command(["tree", "--prefix=none", "--color=never", "--format={p} {f}"]);
            let tree = cargo::output(tree.args(packages)).unwrap();
            tree.lines().map(|line| line.trim_end_matches(" (*)").to_owned()).collect::<BTreeSet<_>>()
        };

        let smallest = features(&ALWAYS_SELECTED.map(|name| format!("--package={name}")));
        let whole = features(&["--workspace".to_owned()]);
        assert_eq!(&smallest - &whole, BTreeSet::new(), "add the missing features to crates/sim/Cargo.toml");
    }
}
