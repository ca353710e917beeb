//! `cargo xtask`: the tasks of developers and CI.
//!
//! | command | what it does |
//! |---|---|
//! | `cargo xtask demo` | runs `understudy demo` |
//! | `cargo xtask bench` | measures three real servers, and the raw speed of the machine for comparison |
//! | `cargo xtask compare` | measures them beside PostgreSQL and etcd |
//! | `cargo xtask growth` | measures how cost grows with nodes, values, connections and keys |
//! | `cargo xtask soak` | runs real servers under random faults |
//! | `cargo xtask sim` | runs whole clusters under simulated time |
//! | `cargo xtask mutants` | checks that the simulation notices a missing safety rule |
//! | `cargo xtask test` | runs all checks and tests |
//! | `cargo xtask image` | builds the container image `understudy:dev` |
//! | `cargo xtask package` | builds a Debian package |
//! | `cargo xtask tidy` | checks rules that the compiler does not check, for example dependencies between crates |
//!
//! All of them except `tidy` first install missing tools and build what they need.
//!
//! This crate must build without a C++ compiler and libclang, because it installs them. Soak, sim and bench
//! are therefore separate binaries (`understudy-soak` in `cluster-tests`, `understudy-sim` in `crates/sim`,
//! `understudy-bench` in `benches`), which are built after that.

mod cargo;
mod console;
mod earlier;
mod image;
mod mutants;
mod package;
mod prerequisites;
mod python;
mod rocksdb;
mod tidy;

use std::ffi::OsString;
use std::path::Path;
use std::process::{Command, ExitCode};

use anyhow::{Context, Result};
use clap::{Parser, Subcommand};

#[derive(Parser)]
#[command(name = "cargo xtask", about = "Builds, checks, tests and demonstrates Understudy", version)]
struct Arguments {
    #[command(subcommand)]
    command: Task,
}

#[derive(Subcommand)]
enum Task {
    /// Run the failover demo: kill the primary of three servers, and report lost data (none) and the gap in writes.
    ///
    /// All options are passed to the demo; `cargo xtask demo --help` lists them.
    #[command(disable_help_flag = true)]
    Demo {
        /// Options of the demo.
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        options: Vec<OsString>,
    },
    /// Run the benchmarks: commits at every level, all kinds of reads, catch-up and seeding, and the raw speed of the
    /// machine.
    ///
    /// All options are passed to the benchmark; `cargo xtask bench --help` lists them.
    #[command(disable_help_flag = true)]
    Bench {
        /// Options of the benchmark.
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        options: Vec<OsString>,
    },
    /// Measure three nodes beside three of PostgreSQL and three of etcd, and check the goals of speed.
    ///
    /// All options are passed to the comparison; `cargo xtask compare --help` lists them.
    #[command(disable_help_flag = true)]
    Compare {
        /// Options of the comparison.
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        options: Vec<OsString>,
    },
    /// Measure how rate, latency and memory change with nodes, values, connections and keys.
    ///
    /// All options are passed to the measurement; `cargo xtask growth --help` lists them.
    #[command(disable_help_flag = true)]
    Growth {
        /// Options of the measurement.
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        options: Vec<OsString>,
    },
    /// Run real servers under random kills, freezes, network and disk faults; fails if writes do not resume in time.
    ///
    /// All options are passed to the soak test; `cargo xtask soak --help` lists them.
    #[command(disable_help_flag = true)]
    Soak {
        /// Options of the soak test.
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        options: Vec<OsString>,
    },
    /// Run whole clusters under simulated time, with random kills, freezes, network and disk faults.
    ///
    /// All options are passed to the simulation; `cargo xtask sim --help` lists them.
    #[command(disable_help_flag = true)]
    Sim {
        /// Options of the simulation.
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        options: Vec<OsString>,
    },
    /// Check that the simulation notices a missing safety rule: removes one after the other in a copy of the workspace.
    Mutants,
    /// Check formatting, lints and tidy, and run all tests; the output ends with the summary of the test runner.
    Test {
        /// Options of `cargo nextest run`, for example a filter.
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        options: Vec<OsString>,
    },
    /// Build the container image understudy:dev, which docker/compose.yaml uses.
    Image,
    /// Build a Debian package with the server, a systemd unit, man pages and shell completion.
    Package,
    /// Check dependencies between crates, file sizes, links in the documentation, and invariants in code and tests.
    Tidy,
}

fn main() -> Result<ExitCode> {
    match Arguments::parse().command {
        Task::Demo { options } => {
            prerequisites::for_building()?;
            cargo::build_only(&["understudy"])?;
            cargo::exit_code_of(Command::new(cargo::binary("understudy")).arg("demo").args(options))
        }
        Task::Bench { options } => {
            prerequisites::for_building()?;
            bench(options)
        }
        Task::Compare { options } => beside_peers("compare", options),
        Task::Growth { options } => beside_peers("growth", options),
        Task::Soak { options } => {
            prerequisites::for_networks()?;
            prerequisites::for_building()?;
            cargo::build_only(&["understudy", "understudy-soak"])?;
            run_with_server(&cargo::binary("understudy-soak"), &options)
        }
        Task::Sim { options } => {
            prerequisites::for_building()?;
            simulate(&options)
        }
        Task::Mutants => {
            prerequisites::for_building()?;
            mutants::run()
        }
        Task::Test { options } => test(&options),
        Task::Image => image::build().map(|()| ExitCode::SUCCESS),
        Task::Package => package::build().map(|()| ExitCode::SUCCESS),
        Task::Tidy => tidy::run(&cargo::workspace_root()),
    }
}

/// Runs a program that starts servers, with the server that was built together with it.
fn run_with_server(program: &Path, options: &[OsString]) -> Result<ExitCode> {
    cargo::exit_code_of(Command::new(program).arg("--server").arg(program.with_file_name("understudy")).args(options))
}

fn bench(mut options: Vec<OsString>) -> Result<ExitCode> {
    let has = |words: &[&str]| options.iter().any(|option| words.iter().any(|word| option == *word));
    if has(&["logical", "--only=logical"]) {
        add_postgres(&mut options)?;
    }
    run_with_server(&cargo::build_benchmark()?, &options)
}

/// Runs a task of the benchmark that needs PostgreSQL or etcd.
fn beside_peers(task: &str, mut options: Vec<OsString>) -> Result<ExitCode> {
    prerequisites::for_building()?;
    add_postgres(&mut options)?;
    let (path, bench) = (prerequisites::etcd::path_with_etcd()?, cargo::build_benchmark()?);
    let mut command = Command::new(&bench);
    command.args([task, "--server"]).arg(bench.with_file_name("understudy")).args(options).env("PATH", path);
    cargo::exit_code_of(&mut command)
}

/// Installs PostgreSQL and names it in the options, unless they name one.
fn add_postgres(options: &mut Vec<OsString>) -> Result<()> {
    if !options.iter().any(|option| option.to_string_lossy().starts_with("--postgres"))
        && let Some(postgres) = prerequisites::postgres()?
    {
        options.extend(["--postgres".into(), postgres.into()]);
    }
    Ok(())
}

fn simulate(options: &[OsString]) -> Result<ExitCode> {
    let fast = [("CARGO_PROFILE_DEV_OPT_LEVEL", "3"), ("CARGO_PROFILE_DEV_DEBUG_ASSERTIONS", "false")];
    cargo::checked(cargo::simulation_build().envs(fast))?;
    cargo::exit_code_of(Command::new(cargo::binary("understudy-sim")).args(options))
}

fn test(options: &[OsString]) -> Result<ExitCode> {
    prerequisites::for_building()?;
    prerequisites::for_testing()?;
    cargo::run(["fmt", "--all", "--check"])?;
    let tidied = tidy::run(&cargo::workspace_root())?;
    if tidied != ExitCode::SUCCESS {
        return Ok(tidied);
    }
    cargo::run(["clippy", "--workspace", "--all-targets", "--", "-D", "warnings"])?;
    python::check()?;
    let chromium = console::check()?;
    cargo::build_with_tests()?;
    cargo::run(["test", "--workspace", "--doc"])?;
    let server = cargo::binary("understudy");
    image_for_tests(&server)?;
    let package = package::build_from_binary(&server)?;
    // The tests run last, so that their summary is at the end of the output.
    let skipped = cargo::target_dir().join("skipped-tests");
    if skipped.exists() {
        std::fs::remove_file(&skipped).with_context(|| format!("cannot remove {}", skipped.display()))?;
    }
    let mut nextest = cargo::command(["nextest", "run", "--workspace"]);
    nextest.args(options).env("UNDERSTUDY_BIN", &server).env("UNDERSTUDY_SKIPPED", &skipped);
    nextest.env("UNDERSTUDY_S3_SERVER", prerequisites::s3_server()?).env("UNDERSTUDY_PYTHON", python::interpreter()?);
    nextest.envs(prerequisites::grpcurl()?.map(|grpcurl| ("UNDERSTUDY_GRPCURL", grpcurl)));
    nextest.envs(prerequisites::minio()?.map(|minio| ("UNDERSTUDY_MINIO", minio)));
    nextest.env("PATH", prerequisites::etcd::path_with_etcd()?);
    nextest.envs(prerequisites::etcd::kube_apiserver()?.map(|server| ("UNDERSTUDY_KUBE_APISERVER", server)));
    nextest.envs(prerequisites::etcd::patroni()?.map(|patroni| ("UNDERSTUDY_PATRONI", patroni)));
    nextest.envs(prerequisites::postgres()?.map(|postgres| ("UNDERSTUDY_POSTGRES", postgres)));
    nextest.envs(chromium.map(|chromium| ("UNDERSTUDY_CHROMIUM", chromium)));
    nextest.env("UNDERSTUDY_PACKAGE", package);
    if std::env::var_os("UNDERSTUDY_EARLIER").is_none()
        && let Some(server) = earlier::server()?
    {
        nextest.env("UNDERSTUDY_EARLIER", server);
    }
    let code = cargo::exit_code_of(&mut nextest)?;
    if let Some(line) = skipped_line(&std::fs::read_to_string(&skipped).unwrap_or_default()) {
        eprintln!("{line}");
    }
    Ok(code)
}

/// Builds the images for the tests with containers. If that fails, these tests are skipped with a message; in CI it is an error.
fn image_for_tests(server: &Path) -> Result<()> {
    match image::build_from_binary(server).and_then(|()| image::build_machine()) {
        Err(error) if !is_ci() => {
            eprintln!("xtask: tests with containers will be skipped: {error:#}");
            Ok(())
        }
        outcome => outcome,
    }
}

fn is_ci() -> bool {
    std::env::var("CI").is_ok_and(|set| set == "true")
}

/// Summarizes the skipped tests. `written` has one line for each, with the missing requirement. `None` if there are
/// none.
fn skipped_line(written: &str) -> Option<String> {
    let mut needs: Vec<&str> = written.lines().collect();
    let count = needs.len();
    needs.sort_unstable();
    needs.dedup();
    (count > 0)
        .then(|| format!("xtask: {count} tests were SKIPPED, because this machine has no {}", needs.join(", no ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skipped_tests_are_counted_with_their_missing_requirements() {
        assert_eq!(skipped_line(""), None);
        let line = skipped_line("network namespaces\ncontainers\nnetwork namespaces\n").expect("some");
        assert!(line.contains("3 tests") && line.ends_with("no containers, no network namespaces"), "{line}");
    }
}
