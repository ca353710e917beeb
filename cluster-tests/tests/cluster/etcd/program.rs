//! Runs the command line programs of real clients.

use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::WAIT_MAX;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};
use tokio::time::timeout;

/// Returns the standard output, or an error with everything that the program printed.
pub async fn run(mut command: Command, input: &str) -> Result<String> {
    let shown = format!("{:?}", command.as_std().get_args().collect::<Vec<_>>());
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let mut child = command.spawn().with_context(|| format!("cannot run {command:?}"))?;
    child.stdin.take().context("a pipe")?.write_all(input.as_bytes()).await?;
    let output = timeout(WAIT_MAX, child.wait_with_output()).await.with_context(|| format!("{shown} hangs"))??;
    let (printed, errors) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    ensure!(output.status.success(), "{shown} failed:\n{printed}{errors}");
    Ok(printed.into_owned())
}

/// Checks that a program has failed with this text.
pub fn ensure_failed<T: std::fmt::Debug>(outcome: Result<T>, text: &str) -> Result<()> {
    let has_text = outcome.as_ref().is_err_and(|error| format!("{error:#}").contains(text));
    ensure!(has_text, "expected the error {text:?}, got {outcome:?}");
    Ok(())
}

/// A program that prints lines until it is dropped.
pub struct Running {
    _child: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Running {
    pub fn start(mut command: Command) -> Result<Self> {
        let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).kill_on_drop(true).spawn()?;
        let lines = BufReader::new(child.stdout.take().context("a pipe")?).lines();
        Ok(Self { _child: child, lines })
    }

    pub async fn line(&mut self) -> Result<String> {
        let line = timeout(WAIT_MAX, self.lines.next_line()).await.context("the program prints nothing more")?;
        line?.context("the program has ended")
    }
}
