//! Runs the tests in `clients/python` against the installed wheel. They start their own servers.

use std::process::Command;

use anyhow::Result;
use cluster_tests::compose::workspace;
use cluster_tests::process::{run, server_binary};
use cluster_tests::requires::tool;

/// Fails if a test fails, or if `filter` selects none.
fn pytest(filter: &str) -> Result<()> {
    let python = tool("Python with gRPC", "UNDERSTUDY_PYTHON")?;
    let mut command = Command::new(python);
    command.args(["-B", "-m", "pytest", "-p", "no:cacheprovider", "--tb=short", "-k", filter]);
    command.current_dir(workspace().join("clients/python")).env("UNDERSTUDY_BIN", server_binary()?);
    run(&mut command).map(drop)
}

#[test]
#[ignore = "needs Python"]
fn retries_follow_the_table_of_errors() -> Result<()> {
    pytest("test_rules.py")
}

#[test]
#[ignore = "needs Python"]
fn programs_stay_exact_through_failovers() -> Result<()> {
    pytest("test_failover.py")
}

#[test]
#[ignore = "needs Python"]
fn calls_locks_logins_and_the_package_work() -> Result<()> {
    pytest("not test_rules.py and not test_failover.py")
}
