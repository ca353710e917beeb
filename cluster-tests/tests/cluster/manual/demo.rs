//! `understudy demo`, as a user runs it who has only the binary.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::WAIT_MAX;
use cluster_tests::process::{FIXED_TIMEOUT, run, server_binary};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, BufReader};

fn understudy(home: &Path, arguments: &[&str]) -> Result<Command> {
    let mut command = Command::new(server_binary()?);
    command.args(arguments).current_dir(home).env_clear().env("HOME", home).envs([FIXED_TIMEOUT]);
    Ok(command)
}

/// The running processes whose command line names `dir`.
fn processes_in(dir: &Path) -> Vec<Pid> {
    let uses_dir = |process: std::fs::DirEntry| {
        let line = std::fs::read(process.path().join("cmdline")).ok()?;
        let id = Pid::from_raw(process.file_name().to_str()?.parse().ok()?)?;
        String::from_utf8_lossy(&line).contains(dir.to_str()?).then_some(id)
    };
    std::fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(uses_dir).collect()
}

#[tokio::test]
async fn the_demo_fails_over_and_keeps_its_servers() -> Result<()> {
    let home = tempfile::tempdir()?;
    // The settings of the user's own cluster must not reach the servers.
    let mut demo = understudy(home.path(), &["demo", "--kills", "2", "--keep", "--json"])?;
    let output = demo.env("UNDERSTUDY_CONFIG", "missing.toml").output()?;
    let text = String::from_utf8(output.stderr)?;
    ensure!(output.status.success(), "{text}");
    let report: Value = serde_json::from_slice(&output.stdout)?;
    let endpoints = report["endpoints"][0].as_str().context("an endpoint")?;
    let status = run(&mut understudy(home.path(), &["status", "--endpoints", endpoints])?);
    let console = report["console"].as_str().unwrap_or_default();
    let mut curl = Command::new("curl");
    curl.args(["--silent", "--noproxy", "*", "--header", "content-type: application/json", "--data", "{}"]);
    let keys = run(curl.arg(format!("{console}api/keys")));
    let kept = processes_in(home.path()).len();
    run(Command::new("sh").args(["-c", text.lines().last().context("the command that stops the servers")?]))?;
    let stopped = async {
        while !processes_in(home.path()).is_empty() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(WAIT_MAX, stopped).await.context("the servers do not stop")?;
    ensure!(kept == 3 && status?.contains("writable  yes"), "{kept} processes were kept\n{text}");
    ensure!(text.contains(console), "the demo does not name its console\n{text}");
    let listing: Value = serde_json::from_str(&keys?)?;
    // This is "pass/" in base64.
    ensure!(listing["folders"][0] == "cGFzcy8=", "the console does not show the keys of the demo: {listing}");
    let (acknowledged, last) = (report["acknowledged"].as_u64(), &report["kills"][1]);
    ensure!(acknowledged >= Some(3_000) && report["lost"] == 0 && last["timeline"].as_u64() >= Some(3), "{report}");
    Ok(())
}

#[tokio::test]
async fn a_demo_that_fails_or_is_interrupted_leaves_no_server() -> Result<()> {
    let home = tempfile::tempdir()?;
    std::fs::write(home.path().join("bad.jsonl"), "{\"key\": \n")?;
    let failed = understudy(home.path(), &["demo", "--keep", "--input", "bad.jsonl"])?.output()?;
    let error = String::from_utf8(failed.stderr)?;
    ensure!(failed.status.code() == Some(1) && error.contains("bad.jsonl"), "{error}");
    ensure!(processes_in(home.path()).is_empty(), "a failed demo has left processes");

    for signal in [Signal::INT, Signal::TERM, Signal::HUP] {
        let demo = understudy(home.path(), &["demo", "--keep", "--kills", "1000"])?;
        let mut demo = tokio::process::Command::from(demo).stdout(Stdio::piped()).spawn()?;
        // The first line follows the start of the servers. The pipe is closed after it, as by `head`.
        BufReader::new(demo.stdout.take().context("a pipe")?).lines().next_line().await?;
        let id = demo.id().and_then(|id| Pid::from_raw(id.try_into().ok()?)).context("the demo has ended")?;
        kill_process(id, signal)?;
        ensure!(demo.wait().await?.code() == Some(1), "the exit code after {signal:?}");
        ensure!(processes_in(home.path()).is_empty(), "{signal:?} has left processes");
    }
    Ok(())
}
