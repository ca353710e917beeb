//! Decides whether a test runs that needs root, another program or an earlier release.
//!
//! | run | the machine has it | the machine lacks it |
//! |---|---|---|
//! | `cargo test`, `cargo xtask test` | skipped | skipped |
//! | `cargo xtask test --all` | runs | skipped |
//! | `CI=true` | runs | fails |
//!
//! Only `--all` rebuilds the image and the package, so other runs must not use those that they happen to find.
//!
//! A skipped test prints a message and adds a line to the file in `UNDERSTUDY_SKIPPED`, which `cargo xtask test` summarizes.

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, Result};

static ALLOWS_ALL: AtomicBool = AtomicBool::new(false);

/// Has the effect of `--all`, for a binary that uses the code of tests.
pub fn allow_all() {
    ALLOWS_ALL.store(true, Ordering::Relaxed);
}

#[derive(Debug, Clone, Copy)]
enum Scope {
    Basic,
    All,
    Ci,
}

impl Scope {
    fn from_environment() -> Self {
        let is_set = |variable| std::env::var(variable).is_ok_and(|value| value == "true");
        if is_set("CI") {
            Self::Ci
        } else if is_set("UNDERSTUDY_ALL_TESTS") || ALLOWS_ALL.load(Ordering::Relaxed) {
            Self::All
        } else {
            Self::Basic
        }
    }
}

/// Returns whether the test can continue. `probe` checks that the machine has `what`. It is an error if the machine lacks
/// it and the test must not be skipped.
pub fn require(what: &str, probe: impl FnOnce() -> Result<()>) -> Result<bool> {
    let list = std::env::var_os("UNDERSTUDY_SKIPPED");
    decide(what, probe, Scope::from_environment(), list.as_deref().map(Path::new))
}

/// The path that `cargo xtask test --all` passes in `variable`. `None` if the test is skipped.
pub fn tool(name: &str, variable: &str) -> Result<Option<PathBuf>> {
    let path = std::env::var_os(variable).map(PathBuf::from);
    let probe = || path.as_ref().map(drop).with_context(|| format!("{variable} is not set"));
    Ok(if require(name, probe)? { path } else { None })
}

/// Like [`require`], for a program in `PATH` that prints its version when given `flag`.
pub fn program(name: &str, flag: &str) -> Result<bool> {
    require(name, || {
        let output = std::process::Command::new(name).arg(flag).output();
        let status = output.with_context(|| format!("cannot run {name}"))?.status;
        anyhow::ensure!(status.success(), "{name} {flag} failed: {status}");
        Ok(())
    })
}

fn decide(what: &str, probe: impl FnOnce() -> Result<()>, scope: Scope, list: Option<&Path>) -> Result<bool> {
    let why = match scope {
        Scope::Basic => "run it with `cargo xtask test --all`".to_owned(),
        Scope::All => match probe() {
            Ok(()) => return Ok(true),
            Err(error) => format!("{error:#}"),
        },
        Scope::Ci => {
            probe().with_context(|| format!("this test needs {what}, and CI=true does not allow skipping it"))?;
            return Ok(true);
        }
    };

    eprintln!("SKIPPED: this test needs {what}: {why}");
    if let Some(path) = list {
        record(path, what).with_context(|| format!("cannot record a skipped test in {}", path.display()))?;
    }
    Ok(false)
}

/// Appends the name of the test, which is also the name of its thread, a tab and `what`.
fn record(list: &Path, what: &str) -> std::io::Result<()> {
    let line = format!("{}\t{what}\n", std::thread::current().name().unwrap_or_default());
    // One write keeps the lines of concurrent tests apart.
    File::options().create(true).append(true).open(list)?.write_all(line.as_bytes())
}

#[cfg(test)]
mod tests {
    use anyhow::anyhow;

    use super::*;

    #[test]
    fn a_missing_requirement_fails_or_skips_the_test() {
        let dir = tempfile::tempdir().expect("a directory");
        let file = dir.path().join("skipped");
        let missing = || Err(anyhow!("you are not root"));

        assert!(decide("x", || Ok(()), Scope::Ci, Some(&file)).expect("continues"));
        assert!(decide("x", || Ok(()), Scope::All, Some(&file)).expect("continues"));
        assert!(!file.exists());

        let refused = decide("x", missing, Scope::Ci, Some(&file)).expect_err("fails");
        assert!(format!("{refused:#}").contains("you are not root"), "{refused:#}");

        assert!(!decide("network namespaces", missing, Scope::All, Some(&file)).expect("skipped"));
        assert!(!decide("docker", || panic!("probed"), Scope::Basic, Some(&file)).expect("skipped"));
        assert!(!decide("docker", missing, Scope::All, None).expect("skipped"));
        let name = "requires::tests::a_missing_requirement_fails_or_skips_the_test";
        let expected = format!("{name}\tnetwork namespaces\n{name}\tdocker\n");
        assert_eq!(std::fs::read_to_string(&file).expect("there"), expected);
    }
}
