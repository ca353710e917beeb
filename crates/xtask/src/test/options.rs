//! The tiers of the tests, and the arguments with which cargo and nextest select them.

use anyhow::{Context, Result};
use clap::{Args, ValueEnum};

use super::is_ci;
use crate::cargo::Profile;
use crate::metadata::{self, Target};

/// Cargo enables the features that the selected packages need. These three together need all that the workspace does, so
/// every selection with them reuses the same build of the dependencies.
pub const ALWAYS_SELECTED: [&str; 3] = ["understudy-types", "understudy-sim", "benches"];
const STARTING_SERVERS: [&str; 2] = ["cluster-tests", "benches"];

#[derive(Debug, Default, Args)]
pub struct Options {
    /// Run the tests of any tier that have one of these words in their name.
    #[arg(value_name = "FILTER")]
    pub filters: Vec<String>,
    /// Run the linters and all but the long tests, on an optimized build. CI=true implies it.
    #[arg(long)]
    pub all: bool,
    /// Like --all, with the long tests. With a part, run only that part.
    #[arg(long, value_name = "PART")]
    pub long: Option<Option<Part>>,
    /// Build and run only this package's tests of the tier.
    #[arg(short, long = "package", value_name = "NAME")]
    pub packages: Vec<String>,
    /// Run the tests of any tier that match this filterset of nextest.
    #[arg(short = 'E', long, conflicts_with = "long")]
    pub filterset: Option<String>,
    /// Options of `cargo nextest run`, such as --no-capture.
    #[arg(last = true)]
    pub nextest: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Part {
    /// Further seeds of the simulation, also new ones.
    Seeds,
    /// The upgrade from the server of the last release, and the data of earlier releases.
    Releases,
    /// The scenes of the simulation with real processes, and distant or thin links.
    Partitions,
    /// Each fault in each kind of file.
    Damage,
    /// All steps of the chart on a kubelet.
    Kubernetes,
    /// Compose on an image that is built from source.
    Compose,
    /// The calls of a .NET program.
    Dotnet,
    /// The Python client from its wheel and from a git URL, on the oldest and the newest Python.
    Python,
    /// The links in doc comments.
    Links,
}

impl Part {
    fn package(self) -> &'static str {
        if self == Self::Seeds { "understudy-sim" } else { "cluster-tests" }
    }

    fn filterset(self) -> &'static str {
        match self {
            Self::Seeds => "test(seeds::long::)",
            Self::Releases => "test(/^compatibility::.*::long::/)",
            Self::Partitions => "test(/^failover::.*::long::/)",
            Self::Damage => "test(each_file::long::)",
            Self::Kubernetes => "test(chart::long::)",
            Self::Compose => "test(compose::long::)",
            Self::Dotnet => "test(stacks::long::)",
            Self::Python => "test(python::long::)",
            Self::Links => "none()",
        }
    }
}

impl Options {
    pub fn profile(&self) -> Profile {
        // This part builds its own server.
        if self.long == Some(Some(Part::Compose)) {
            return Profile::Dev;
        }
        if self.all || self.long.is_some() || is_ci() { Profile::Heavy } else { Profile::Dev }
    }

    /// Empty for the whole workspace.
    fn packages(&self) -> Vec<&str> {
        self.packages.iter().map(String::as_str).chain(self.long.flatten().map(Part::package)).collect()
    }

    fn is_filtered(&self) -> bool {
        !self.filters.is_empty() || self.filterset.is_some() || self.long.flatten().is_some()
    }

    pub fn is_whole_suite(&self) -> bool {
        self.profile() == Profile::Heavy && !self.is_filtered() && self.packages.is_empty()
    }

    /// Without `--package`, the build of the tests includes the server.
    pub fn may_start_servers(&self) -> bool {
        self.packages().iter().any(|name| STARTING_SERVERS.contains(name))
    }

    /// The arguments for nextest. Its default filter, in `.config/nextest.toml`, is the first tier.
    pub fn selection(&self) -> Vec<String> {
        if self.profile() == Profile::Dev && !self.is_filtered() {
            return vec![format!("--filterset={}", self.within_packages("all()"))];
        }

        let tests = match (&self.filterset, self.long) {
            (Some(filterset), _) => filterset.clone(),
            (None, Some(Some(part))) => part.filterset().to_owned(),
            (None, None) if self.filters.is_empty() => {
                let parts: Vec<&str> = Part::value_variants().iter().map(|part| part.filterset()).collect();
                format!("not ({})", parts.join(" or "))
            }
            (None, _) => "all()".to_owned(),
        };

        let mut arguments = self.filters.clone();
        arguments.extend(["--ignore-default-filter", "--run-ignored=all"].map(str::to_owned));
        arguments.push(format!("--filterset={}", self.within_packages(&tests)));
        arguments
    }

    fn within_packages(&self, tests: &str) -> String {
        let packages: Vec<String> = self.packages.iter().map(|name| format!("package(={name})")).collect();
        if packages.is_empty() { tests.to_owned() } else { format!("({tests}) and ({})", packages.join(" or ")) }
    }

    /// The packages and targets to build.
    pub fn targets(&self) -> Result<Vec<String>> {
        if self.packages().is_empty() {
            return Ok(vec!["--workspace".to_owned()]);
        }

        let known = metadata::packages(&["--no-deps"])?;
        let mut arguments = ALWAYS_SELECTED.map(|name| format!("--package={name}")).to_vec();
        for name in self.packages() {
            let package = known.iter().find(|package| package.name == name);
            let package =
                package.with_context(|| format!("there is no package {name}; give one like understudy-wal"))?;
            arguments.push(format!("--package={name}"));
            arguments.extend(package.targets.iter().filter(|target| target.test).map(flag));
        }

        arguments.sort();
        arguments.dedup();
        Ok(arguments)
    }
}

fn flag(target: &Target) -> String {
    match target.kind.first().map(String::as_str) {
        Some(kind @ ("bin" | "test")) => format!("--{kind}={}", target.name),
        Some(_) | None => "--lib".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::{cargo, files};

    #[test]
    fn a_package_limits_the_build_to_its_test_binaries() {
        let targets = |name: &str| Options { packages: vec![name.to_owned()], ..Options::default() }.targets();

        let mut flags = targets("cluster-tests").unwrap();
        flags.retain(|flag| !flag.starts_with("--package"));
        assert_eq!(flags, ["--lib", "--test=cluster"]);
        assert!(targets("wal").unwrap_err().to_string().contains("no package wal"));
    }

    #[test]
    fn only_a_filter_or_long_reaches_the_long_tests() {
        let filterset = |options: Options| options.selection().pop().unwrap();
        let all = || Options { all: true, ..Options::default() };

        assert!(filterset(all()).starts_with("--filterset=not (test(seeds::long::) or "));
        assert_eq!(filterset(Options { filters: vec!["seeds".to_owned()], ..all() }), "--filterset=all()");
        assert_eq!(filterset(Options { long: Some(None), ..all() }), "--filterset=all()");
        assert_eq!(filterset(Options { long: Some(Some(Part::Seeds)), ..all() }), "--filterset=test(seeds::long::)");
    }

    #[test]
    fn the_workflow_runs_every_long_part() {
        let workflow = files::read(&cargo::workspace_root().join(".github/workflows/ci.yml")).unwrap();
        let parts: Vec<_> = Part::value_variants().iter().map(|part| format!("{part:?}").to_lowercase()).collect();
        assert!(workflow.contains(&format!("part: [{}]", parts.join(", "))));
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
