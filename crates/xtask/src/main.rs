//! `cargo xtask`: the tasks of developers and CI.
//!
//! [`Task`] lists them. Each one first installs missing tools and builds what it needs.
//!
//! This crate must build without a C++ compiler and libclang, because it installs them. Soak, sim and bench
//! are therefore separate binaries (`understudy-soak` in `cluster-tests`, `understudy-sim` in `crates/sim`,
//! `understudy-bench` in `benches`), which are built after that.

mod cargo;
mod dist;
mod docker;
mod files;
mod image;
mod kubernetes;
mod licenses;
mod metadata;
mod mutants;
mod npm;
mod package;
mod prerequisites;
mod python;
mod releases;
mod rocksdb;
mod test;
mod tidy;

use std::ffi::OsString;
use std::io::Write;
use std::path::Path;
use std::process::{Command, ExitCode};

use anyhow::Result;
use clap::{Parser, Subcommand};

use self::cargo::Profile;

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
    /// Measure what ten open pages of the console cost the primary.
    BenchConsole,
    /// Measure four concurrent ranges of 500 MB, beside etcd.
    BenchRanges,
    /// Run the benchmarks, beside PostgreSQL, etcd or another binary of Understudy.
    ///
    /// All options are passed to the comparison; `cargo xtask compare --help` lists them.
    #[command(disable_help_flag = true, visible_alias = "bench")]
    Compare {
        /// Options of the comparison.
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
    /// Install the chart on a real Kubernetes, and kill, upgrade, scale and restore it under a writer; needs root.
    ///
    /// All options are passed to the test; `cargo xtask kubernetes --help` lists them.
    #[command(disable_help_flag = true)]
    Kubernetes {
        /// Options of the test.
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        options: Vec<OsString>,
    },
    /// Check that the tests notice a missing safety rule: removes one after the other in a copy of the workspace.
    Mutants,
    /// Feed mutated input to parsers; fails if one panics or needs too much memory.
    Fuzz {
        /// Without one, all targets run one after the other.
        #[arg(value_parser = ["json_gateway", "protobuf_scanner", "load_readers", "etcd_snapshot", "host_rules", "token", "wal"])]
        target: Option<String>,
        /// The time for each target.
        #[arg(long, default_value_t = 600)]
        seconds: u64,
        /// Repeat the inputs of an earlier run.
        #[arg(long)]
        seed: Option<u64>,
    },
    /// Run the quick tests, which need nothing but the build; --all and --long add the others.
    Test(test::Options),
    /// Build the container image understudy:dev, which docker/compose.yaml uses.
    Image,
    /// Build a Debian package with the server, a systemd unit, man pages and shell completion.
    Package,
    /// Build the files of a release: a tarball, the package, the image, and their checksums.
    Dist {
        /// Fail unless this git tag, such as v0.2.0, names the version in Cargo.toml.
        #[arg(long)]
        tag: Option<String>,
    },
    /// Build the wheel of the Python client for this system.
    Wheel,
    /// Print the licenses of everything that is linked into the binary.
    Licenses,
    /// Record a commit as a release, whose interfaces and stored data all later commits must support.
    Record {
        /// Only tests, tasks and the manual may differ between this commit and the checkout.
        #[arg(default_value = "HEAD")]
        commit: String,
    },
    /// Check dependencies between crates, file sizes, links in the documentation, and invariants in code and tests.
    Tidy,
}

fn main() -> Result<ExitCode> {
    match Arguments::parse().command {
        Task::Demo { options } => {
            Profile::Dev.build(&["understudy"])?;
            cargo::exit_code_of(Command::new(Profile::Dev.binary("understudy")).arg("demo").args(options))
        }
        Task::BenchConsole => bench_console(),
        Task::BenchRanges => bench_ranges(),
        Task::Compare { options } => compare(&options),
        Task::Soak { options } => {
            prerequisites::for_networks()?;
            Profile::Heavy.build(&["understudy", "understudy-soak"])?;
            let mut soak = with_server(&Profile::Heavy.binary("understudy-soak"), &[]);
            cargo::exit_code_of(soak.args(options))
        }
        Task::Sim { options } => {
            prerequisites::for_shipping()?;
            simulate(&options)
        }
        Task::Kubernetes { options } => kubernetes::run(&options),
        Task::Mutants => {
            prerequisites::for_shipping()?;
            mutants::run()
        }
        Task::Fuzz { target, seconds, seed } => fuzz(&target.unwrap_or_default(), seconds, seed),
        Task::Test(options) => test::run(&options, &[]),
        Task::Dist { tag } => dist::build(tag.as_deref()).map(|()| ExitCode::SUCCESS),
        Task::Wheel => {
            println!("{}", python::build_wheel()?.display());
            Ok(ExitCode::SUCCESS)
        }
        Task::Licenses => {
            std::io::stdout().write_all(licenses::third_party()?.as_bytes())?;
            Ok(ExitCode::SUCCESS)
        }
        Task::Record { commit } => releases::record(&commit).map(|()| ExitCode::SUCCESS),
        Task::Image => image::build().map(|()| ExitCode::SUCCESS),
        Task::Package => package::build().map(|()| ExitCode::SUCCESS),
        Task::Tidy => tidy::run(&cargo::workspace_root()),
    }
}

/// The command of a binary that starts servers, with the server that was built together with it.
fn with_server(binary: &Path, task: &[&str]) -> Command {
    let mut command = Command::new(binary);
    command.args(task).arg("--server").arg(binary.with_file_name("understudy"));
    command
}

fn compare(options: &[OsString]) -> Result<ExitCode> {
    let mut command = with_server(&cargo::build_benchmark()?, &["compare"]);
    if let Some(postgres) = prerequisites::postgres()? {
        command.arg("--postgres").arg(postgres);
    }
    match prerequisites::etcd::version_3_5() {
        Ok(etcd) => {
            command.arg("--etcd").arg(etcd);
        }
        Err(error) => eprintln!("xtask: cannot fetch etcd 3.5: {error:#}"),
    }
    // The user's options come last, and override these.
    cargo::exit_code_of(command.args(options))
}

fn bench_console() -> Result<ExitCode> {
    let chromium = npm::install_console()?;
    let bench = cargo::build_benchmark()?;
    cargo::exit_code_of(with_server(&bench, &["console"]).arg("--chromium").arg(chromium))
}

fn bench_ranges() -> Result<ExitCode> {
    let etcd = prerequisites::etcd::version_3_5()?;
    let bench = cargo::build_benchmark()?;
    cargo::exit_code_of(with_server(&bench, &["ranges"]).arg("--etcd").arg(etcd))
}

/// The targets are tests, so they share the build of `cargo xtask test --all`.
fn fuzz(target: &str, seconds: u64, seed: Option<u64>) -> Result<ExitCode> {
    let seed = seed.unwrap_or(std::time::UNIX_EPOCH.elapsed()?.as_secs()).to_string();
    let seconds = seconds.to_string();
    let environment = [
        ("NEXTEST_PROFILE", "long"),
        ("UNDERSTUDY_FUZZ_SECONDS", seconds.as_str()),
        ("UNDERSTUDY_FUZZ_SEED", seed.as_str()),
    ];
    let options = test::Options {
        all: true,
        filterset: Some(format!("test(/::fuzz_{target}[a-z_]*$/)")),
        nextest: vec!["--no-capture".to_owned()],
        ..test::Options::default()
    };
    test::run(&options, &environment)
}

fn simulate(options: &[OsString]) -> Result<ExitCode> {
    let (mut build, simulation) = cargo::simulation_build("sim");
    cargo::checked(&mut build)?;
    cargo::exit_code_of(Command::new(simulation).args(options))
}
