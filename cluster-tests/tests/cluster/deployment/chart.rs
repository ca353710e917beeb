//! The Helm chart. The tests themselves are in `cluster-tests/kubernetes`.

use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
use cluster_tests::compose::workspace;
use cluster_tests::process::server_binary;
use cluster_tests::requires::{program, tool};

#[test]
fn the_chart_renders_valid_values_and_refuses_others() -> Result<()> {
    let Some(python) = tool("Python", "UNDERSTUDY_PYTHON")? else { return Ok(()) };
    let Some(helm) = tool("Helm", "UNDERSTUDY_HELM")? else { return Ok(()) };
    if !program("promtool", "--version")? {
        return Ok(());
    }

    let mut pytest = Command::new(python);
    pytest.args(["-B", "-m", "pytest", "--quiet", "-p", "no:cacheprovider", "tests"]);
    succeeds(pytest.env("UNDERSTUDY_HELM", helm).env("UNDERSTUDY_BIN", server_binary()?))
}

#[test]
fn a_release_on_a_kubelet_survives_a_kill_and_an_upgrade() -> Result<()> {
    let Some(tools) = tool("a kubelet", "UNDERSTUDY_KUBERNETES")? else { return Ok(()) };
    // Nothing can be installed to change this, so CI may skip the test, too.
    if Path::new("/sys/fs/cgroup/cgroup.controllers").exists() {
        eprintln!("SKIPPED: this test needs cgroup v1 or the hybrid hierarchy");
        return Ok(());
    }

    let mut test = Command::new("python3");
    test.args(["-B", "main.py", "--short", "--writer", env!("CARGO_BIN_EXE_understudy-writer")]);
    succeeds(test.arg("--tools").arg(tools).arg("--server").arg(server_binary()?))
}

fn succeeds(command: &mut Command) -> Result<()> {
    let status = command.current_dir(workspace().join("cluster-tests/kubernetes")).status()?;
    ensure!(status.success(), "{command:?} failed: {status}");
    Ok(())
}
