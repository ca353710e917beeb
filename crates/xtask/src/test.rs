//! `cargo xtask test`: builds the tests, provides what the selected ones need, and runs them.

mod docs;
mod linters;
mod listing;
mod needs;
mod options;
mod steps;

use std::process::{Command, ExitCode};

use anyhow::Result;

use self::needs::Provider;
pub use self::options::Options;
use self::options::Part;
use self::steps::{Steps, side_by_side};
use crate::cargo::{self, Profile};
use crate::prerequisites;

/// The first tier is repeatable. With `--all`, property tests try new inputs in each run.
const PROPTEST_SEED: &str = "PROPTEST_RNG_SEED";

/// The tests get the variables in `environment`.
pub fn run(options: &Options, environment: &[(&str, &str)]) -> Result<ExitCode> {
    let profile = options.profile();
    let targets = options.targets()?;
    let mut steps = Steps::default();

    prerequisites::program("curl", "--version")?;
    steps.run("RocksDB and tools", || profile.prepare())?;
    if options.long == Some(Some(Part::Links)) {
        return docs::check_links(profile).map(|()| ExitCode::SUCCESS);
    }
    if options.is_whole_suite() {
        steps.run("linters", linters::run)?;
        if options.long.is_some() {
            steps.run("links in doc comments", || docs::check_links(profile))?;
        }
    }

    let mut provider = Provider::new(profile, options.is_whole_suite(), nextest("run", options, &targets)?);
    let building = || build(options, &targets);
    if options.is_whole_suite() {
        // Installations mostly wait. They stay on this thread, because dockerd ends with the thread that has started it.
        steps.run("build with clippy, beside other programs", || {
            side_by_side(building, || provider.install_programs())
        })?;
        steps.run("doctests", || docs::run_examples(profile))?;
    } else {
        steps.run("build", building)?;
    }

    let needs = listing::needs(nextest("list", options, &targets)?)?;
    let left_out = steps.run("what the tests need", || provider.provide_for(&needs))?;

    let tests = &mut provider.tests;
    if profile == Profile::Dev && std::env::var_os(PROPTEST_SEED).is_none() {
        tests.env(PROPTEST_SEED, "1");
    }
    tests.envs(environment.iter().copied()).args(&options.nextest);
    if !left_out.is_empty() {
        tests.env("NEXTEST_NO_TESTS", "warn");
    }
    tests.arg("--").args(left_out.iter().flat_map(|name| ["--skip", name]));

    // The tests run last, so that their summary, which has their time, is at the end of the output.
    eprint!("{steps}");
    cargo::exit_code_of(tests)
}

fn is_ci() -> bool {
    std::env::var("CI").is_ok_and(|set| set == "true")
}

fn nextest(action: &str, options: &Options, targets: &[String]) -> Result<Command> {
    let profile = options.profile();
    let mut command = Command::new(prerequisites::nextest()?);
    command.args(["nextest", action, "--cargo-profile", profile.name()]);
    profile.configure(command.args(targets).args(options.selection()));
    Ok(command)
}

fn build(options: &Options, targets: &[String]) -> Result<()> {
    let profile = options.profile();
    // Clippy must also see the targets that no test needs, such as benchmarks.
    let (action, flag) = if options.is_whole_suite() { ("build", "--all-targets") } else { ("test", "--no-run") };
    let mut tests = profile.cargo(action);
    if profile == Profile::Heavy && std::env::var_os("RUSTC_WRAPPER").is_none() {
        tests.env("RUSTC_WRAPPER", cargo::workspace_root().join("crates/xtask/rustc-tests"));
    }
    cargo::checked(tests.arg(flag).args(targets))?;

    if options.may_start_servers() {
        profile.build(&["understudy"])?;
    }
    Ok(())
}
