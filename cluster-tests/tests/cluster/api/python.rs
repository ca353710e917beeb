//! Runs the tests in `clients/python` against the installed package. They start their own servers.

use std::process::Command;

use anyhow::Result;
use cluster_tests::compose::workspace;
use cluster_tests::process::{run, server_binary};
use cluster_tests::requires::tool;

/// The variable `python` names the interpreter. The command fails if a test fails, or if `filter` selects none.
fn pytest_of(python: &str, filter: &str) -> Result<Command> {
    let mut command = Command::new(tool("Python with the client", python)?);
    command.args(["-B", "-m", "pytest", "-p", "no:cacheprovider", "--tb=short", "-k", filter]);
    command.current_dir(workspace().join("clients/python")).env("UNDERSTUDY_BIN", server_binary()?);
    Ok(command)
}

fn pytest(filter: &str) -> Result<()> {
    run(&mut pytest_of("UNDERSTUDY_PYTHON", filter)?).map(drop)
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

mod long {
    use super::*;

    #[test]
    #[ignore = "needs oldest Python"]
    fn the_wheel_passes_all_tests_on_the_oldest_python() -> Result<()> {
        run(&mut pytest_of("UNDERSTUDY_OLDEST_PYTHON", "")?).map(drop)
    }

    #[test]
    #[ignore = "needs newest Python"]
    fn a_build_from_git_passes_all_tests_on_the_newest_python() -> Result<()> {
        run(&mut pytest_of("UNDERSTUDY_NEWEST_PYTHON", "")?).map(drop)
    }

    #[test]
    #[ignore = "needs oldest Python"]
    fn a_thousand_programs_exit_and_a_million_calls_leak_nothing() -> Result<()> {
        let mut pytest = pytest_of("UNDERSTUDY_OLDEST_PYTHON", "exit_with_calls_in_flight or memory_stays_level")?;
        run(pytest.env("UNDERSTUDY_SHORT_PROGRAMS", "1000").env("UNDERSTUDY_MANY_CALLS", "1000000")).map(drop)
    }
}
