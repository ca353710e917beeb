//! `cargo xtask test`: runs the checks, builds what the tests need, and runs the tests.

mod report;
mod selection;

use std::path::Path;
use std::process::{Command, ExitCode};

use anyhow::{Context, Result, ensure};

use self::report::Steps;
use self::selection::Selection;
use crate::docker::Docker;
use crate::prerequisites::{self, answers, etcd, from_conda_forge, tools_dir};
use crate::{cargo, console, files, image, kubernetes, package, python, releases, tidy};

/// Allows the tests that need root or other programs; see `understudy_testkit::requires`.
const ALL_TESTS: &str = "UNDERSTUDY_ALL_TESTS";

/// `options` are those of nextest. The tests get the variables in `environment`.
pub fn run(all: bool, options: &[String], environment: &[(&str, &str)]) -> Result<ExitCode> {
    let all = all || is_ci();
    let selection = Selection::of(options)?;
    let features: &[&str] = if all { &["--features", "cluster-tests/etcd-client"] } else { &[] };
    let mut steps = Steps::default();

    let mut nextest = steps.run("RocksDB and tools", || install(all))?;
    if !selection.is_partial {
        check(&mut steps, all)?;
    }
    let docker = if all {
        // Installations mostly wait, so the build runs beside them. They stay on this thread, because dockerd ends with the thread
        // that has started it.
        let (building, providing) = (|| build(&selection, features), || provide_others(&selection, &mut nextest));
        steps.run("build, beside other programs", || side_by_side(building, providing))?
    } else {
        steps.run("build", || build(&selection, features))?;
        None
    };
    if !selection.is_partial {
        steps.run("doctests", || cargo::checked(cargo::command(["test", "--workspace", "--doc"]).args(features)))?;
    }

    let server = cargo::binary("understudy");
    if all && selection.needs_releases {
        steps.run("earlier releases", || optional("the tests of upgrades", releases::provide_to(&mut nextest)))?;
    }
    if all && selection.needs_containers {
        steps.run("package and image", || provide_builds(docker.as_ref(), &server, &mut nextest))?;
    }

    let skipped = cargo::target_dir().join(format!("skipped-tests-{}", std::process::id()));
    files::write(&skipped, "", 0o644)?;
    nextest.arg("run").args(&selection.arguments).args(features).args(options).envs(environment.iter().copied());
    nextest.env("UNDERSTUDY_BIN", &server).env("UNDERSTUDY_SKIPPED", &skipped).env(ALL_TESTS, all.to_string());

    // The tests run last, so that their summary, which has their time, is at the end of the output.
    eprint!("{steps}");
    let code = cargo::exit_code_of(&mut nextest)?;

    let not_built = if all { 0 } else { selection.tests_with_etcd_client };
    if let Some(line) = report::skipped_line(&files::read(&skipped)?, not_built, all) {
        eprintln!("{line}");
    }
    std::fs::remove_file(&skipped).with_context(|| format!("cannot remove {}", skipped.display()))?;
    Ok(code)
}

fn is_ci() -> bool {
    std::env::var("CI").is_ok_and(|set| set == "true")
}

/// Continues without something that this machine cannot provide, except in CI.
fn optional<T>(what: &str, provided: Result<T>) -> Result<Option<T>> {
    match provided {
        Ok(provided) => Ok(Some(provided)),
        Err(error) if is_ci() => Err(error.context(format!("CI=true does not allow skipping {what}"))),
        Err(error) => {
            eprintln!("xtask: SKIPPING {what}: {error:#}");
            Ok(None)
        }
    }
}

/// Returns the command `cargo nextest`.
fn install(all: bool) -> Result<Command> {
    if all {
        // The binary also runs in containers.
        prerequisites::for_shipping()?;
        prerequisites::for_all_tests()?;
    } else {
        ensure!(answers("curl", &["--version"]), "the tests need curl: install it, for example with apt-get");
        prerequisites::for_building()?;
    }
    prerequisites::nextest()
}

fn check(steps: &mut Steps, all: bool) -> Result<()> {
    steps.run("rustfmt and tidy", || {
        prerequisites::for_linting()?;
        cargo::run(["fmt", "--all", "--check"])?;
        ensure!(tidy::run(&cargo::workspace_root())? == ExitCode::SUCCESS, "tidy has found errors");
        Ok(())
    })?;

    if all {
        steps.run("other linters", other_linters)?;
    }
    steps.run("clippy", || {
        let mut clippy = cargo::command(["clippy", "--workspace", "--all-targets"]);
        cargo::checked(clippy.args(all.then_some("--all-features")).args(["--", "-D", "warnings"]))
    })
}

fn other_linters() -> Result<()> {
    python::check()?;
    if optional("the checks of the console", console::install())?.is_some() {
        console::check()?;
    }

    // Advisories are not checked, because they need the internet and would change the result for an unchanged commit.
    let linters: [(&str, &str, &[&str]); 2] = [
        ("cargo-deny", "cargo-deny=0.19", &["--locked", "--workspace", "check", "licenses", "sources", "bans"]),
        ("actionlint", "actionlint=1.7", &[".github/workflows/ci.yml"]),
    ];
    for (name, package, arguments) in linters {
        let binary = from_conda_forge(&tools_dir(), name, &[package])?;
        if let Some(binary) = optional(name, binary.context("micromamba is not installed"))? {
            cargo::checked(Command::new(binary).args(arguments).current_dir(cargo::workspace_root()))?;
        }
    }
    Ok(())
}

fn build(selection: &Selection, features: &[&str]) -> Result<()> {
    let mut tests = cargo::command(["test", "--no-run"]);
    if std::env::var_os("RUSTC_WRAPPER").is_none() {
        tests.env("RUSTC_WRAPPER", cargo::workspace_root().join("crates/xtask/rustc-tests"));
    }
    cargo::checked(tests.args(&selection.arguments).args(features))?;
    if selection.needs_server || selection.needs_containers {
        cargo::build_only(&["understudy"])?;
    }
    Ok(())
}

/// Waits for both, also if one fails.
fn side_by_side<T>(elsewhere: impl FnOnce() -> Result<()> + Send, here: impl FnOnce() -> Result<T>) -> Result<T> {
    std::thread::scope(|scope| {
        let other = scope.spawn(elsewhere);
        let result = here();
        other.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)).and(result)
    })
}

/// Provides what only `--all` needs, apart from our own binaries. The container engine runs until the result is dropped.
fn provide_others(selection: &Selection, tests: &mut Command) -> Result<Option<Docker>> {
    provide_programs(tests)?;
    if selection.needs_containers { optional("the tests with containers", provide_containers()) } else { Ok(None) }
}

fn provide_programs(tests: &mut Command) -> Result<()> {
    let programs = [
        ("UNDERSTUDY_S3_SERVER", Some(prerequisites::s3_server()?)),
        ("UNDERSTUDY_PYTHON", Some(python::interpreter()?)),
        ("UNDERSTUDY_GRPCURL", prerequisites::grpcurl()?),
        ("UNDERSTUDY_MINIO", prerequisites::minio()?),
        ("UNDERSTUDY_ETCD_3_5", etcd::version_3_5()),
        ("UNDERSTUDY_KUBE_APISERVER", etcd::kube_apiserver()?),
        ("UNDERSTUDY_HELM", kubernetes::helm()?),
        ("UNDERSTUDY_KUBERNETES", optional("the test on a kubelet", kubernetes::install())?.map(Into::into)),
        ("UNDERSTUDY_PATRONI", etcd::patroni()?),
        ("UNDERSTUDY_POSTGRES", prerequisites::postgres()?),
        ("UNDERSTUDY_CHROMIUM", optional("the tests of the console", console::install())?),
    ];
    for (variable, path) in programs {
        if let Some(path) = path {
            tests.env(variable, path);
        }
    }
    etcd::provide_to(tests)
}

fn provide_containers() -> Result<Docker> {
    let docker = Docker::provide()?;
    if !answers("docker-compose", &["version"]) {
        prerequisites::install_packages(&["docker-compose"])?;
    }

    image::base(&docker)?;
    optional("the test of the package under systemd", image::build_machine(&docker))?;
    Ok(docker)
}

fn provide_builds(docker: Option<&Docker>, server: &Path, tests: &mut Command) -> Result<()> {
    tests.env("UNDERSTUDY_PACKAGE", package::build_from_binary(server)?);
    // A failure is no reason to skip: the tests would find the image of an earlier run.
    docker.map_or(Ok(()), |docker| image::build_from_binary(docker, server))
}
