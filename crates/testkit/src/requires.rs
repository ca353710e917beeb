//! Checks the prerequisites of a test, such as root, another program or an earlier release.
//!
//! Such a test has the attribute `#[ignore = "needs ..."]`, from which `cargo xtask test` learns what to provide. A test that runs
//! without its prerequisite fails.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};

/// `probe` checks that the machine has `what`.
pub fn require<T>(what: &str, probe: impl FnOnce() -> Result<T>) -> Result<T> {
    probe()
        .with_context(|| format!("this test needs {what}; `cargo xtask test NAME` provides what its #[ignore] lists"))
}

/// The path that `cargo xtask test` passes in `variable`.
pub fn tool(name: &str, variable: &str) -> Result<PathBuf> {
    require(name, || std::env::var_os(variable).map(PathBuf::from).with_context(|| format!("{variable} is not set")))
}

/// Like [`require`], for a program in `PATH` that prints its version when given `flag`.
pub fn program(name: &str, flag: &str) -> Result<()> {
    require(name, || {
        let status = Command::new(name).arg(flag).output().with_context(|| format!("cannot run {name}"))?.status;
        ensure!(status.success(), "{name} {flag} failed: {status}");
        Ok(())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_prerequisite_fails_the_test_and_is_named() {
        program("true", "--version").unwrap();

        let error = program("no-such-program", "--version").unwrap_err();
        assert!(error.to_string().contains("needs no-such-program"), "{error}");

        let error = format!("{:#}", tool("a tool", "UNDERSTUDY_NO_SUCH_TOOL").unwrap_err());
        assert!(error.contains("needs a tool"), "{error}");
        assert!(error.ends_with("UNDERSTUDY_NO_SUCH_TOOL is not set"), "{error}");
    }
}
