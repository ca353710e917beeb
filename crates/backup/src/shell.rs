//! The shell commands that an operator may give instead of a repository for WAL.

mod placeholders;

use std::io;
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::AsyncReadExt;
use tokio::process::{Child, ChildStderr, Command};
use tokio::time::timeout;
use understudy_types::run_blocking;
use understudy_types::text::{cut, without_credentials};

use self::placeholders::{ExpandedCommand, expand};

/// How long the output is waited for after the end of a command.
const OUTPUT_TIME: Duration = Duration::from_secs(1);
/// How much of the output of a command is shown.
const OUTPUT_CHARS_MAX: usize = 200;
/// More is kept than shown, because the credentials of a URL are recognized by their end.
const OUTPUT_BYTES_READ_MAX: usize = 8 << 10;

/// How a command has ended. Displayed with the beginning of its error output.
pub struct CommandExit {
    pub status: ExitStatus,
    /// The first [`OUTPUT_BYTES_READ_MAX`] bytes of the error output, which may contain credentials.
    pub(crate) output: String,
}

impl std::fmt::Display for CommandExit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let status = self.status;
        let line = self.output.split_whitespace().collect::<Vec<_>>().join(" ");
        let output = cut(&without_credentials(&line), OUTPUT_CHARS_MAX);
        if output.is_empty() { write!(f, "{status}") } else { write!(f, "{status}: {output}") }
    }
}

/// The shell of a command, which leads a group of processes. Dropping this ends all of them, unless the shell has ended.
struct Group(Child);

impl Drop for Group {
    fn drop(&mut self) {
        // A child has an id only until it is reaped, and so only while no other process can have the same.
        let leader = self.0.id().and_then(|id| Pid::from_raw(id.try_into().ok()?));
        if let Some(Err(error)) = leader.map(|leader| kill_process_group(leader, Signal::KILL)) {
            tracing::debug!(%error, "cannot end a command");
        }
    }
}

/// Runs `command` with `values` in the place of its [`placeholders`]. The command is over when the shell ends: it may
/// leave a process in the background. If this is dropped earlier, all its processes are ended.
pub async fn run(command: &str, values: &[(char, &str)]) -> io::Result<CommandExit> {
    let mut shell = shell(command, values);
    // Starting a process waits until the shell has been read from the disk.
    let mut group = run_blocking(move || shell.process_group(0).spawn().map(Group)).await?;
    wait(&mut group.0).await
}

/// Like [`run`], but ends the command after `time_max`. The error is the predicate of a sentence about the command.
pub async fn run_within(command: &str, values: &[(char, &str)], time_max: Duration) -> Result<(), String> {
    match timeout(time_max, run(command, values)).await {
        Ok(Ok(ended)) if ended.status.success() => Ok(()),
        Ok(Ok(ended)) => Err(format!("has failed ({ended})")),
        Ok(Err(error)) => Err(format!("could not be started ({error})")),
        Err(_) => Err(hanging(time_max)),
    }
}

pub(crate) fn hanging(time_max: Duration) -> String {
    format!("was ended after hanging for {} s", time_max.as_secs())
}

/// Like [`run`], but the command can ask the user something at the terminal, for example for a password.
pub async fn run_at_terminal(command: &str, values: &[(char, &str)]) -> io::Result<CommandExit> {
    wait(&mut shell(command, values).kill_on_drop(true).spawn()?).await
}

fn shell(command: &str, values: &[(char, &str)]) -> Command {
    let mut shell = Command::new("/bin/sh");
    let ExpandedCommand { script, variables } = expand(command, values);
    shell.arg("-c").arg(script).envs(variables);
    // The message of a restore command is read, so it must not be translated. This changes no other part of the locale.
    shell.env("LANGUAGE", "C");
    for secret in understudy_types::variable::SECRETS {
        shell.env_remove(secret);
    }
    shell.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
    shell
}

async fn wait(child: &mut Child) -> io::Result<CommandExit> {
    let beginning = Arc::new(Mutex::new(Vec::new()));
    let reading = child.stderr.take().map(|stderr| tokio::spawn(read(stderr, Arc::clone(&beginning))));
    let status = child.wait().await?;
    // A process in the background may keep the output open.
    if let Some(reading) = reading
        && timeout(OUTPUT_TIME, reading).await.is_err()
    {
        tracing::debug!("a command has left a process in the background");
    }
    let output = String::from_utf8_lossy(&beginning.lock()).into_owned();
    Ok(CommandExit { status, output })
}

/// Reads everything, because the command must be able to write it, and keeps the beginning.
async fn read(mut stderr: ChildStderr, beginning: Arc<Mutex<Vec<u8>>>) {
    let mut buffer = [0; 4096];
    while let Ok(count @ 1..) = stderr.read(&mut buffer).await {
        let mut beginning = beginning.lock();
        let room = OUTPUT_BYTES_READ_MAX.saturating_sub(beginning.len());
        beginning.extend_from_slice(&buffer[..count.min(room)]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_does_not_inherit_a_password() {
        let shell = shell("true", &[]);
        assert!(shell.as_std().get_envs().any(|(name, value)| name == "UNDERSTUDY_PASSWORD" && value.is_none()));
    }

    #[tokio::test]
    async fn a_command_that_fails_or_hangs_is_a_problem() {
        let long = Duration::from_secs(30);
        assert_eq!(run_within("test %r = primary", &[('r', "primary")], long).await, Ok(()));
        assert_eq!(run_within("echo no >&2; exit 2", &[], long).await.unwrap_err(), "has failed (exit status: 2: no)");
        assert!(run_within("sleep 600", &[], Duration::ZERO).await.unwrap_err().contains("hanging"));
    }

    #[tokio::test]
    async fn a_command_that_takes_too_long_ends_with_all_its_processes() {
        let dir = tempfile::tempdir().expect("a directory");
        let pipe = dir.path().join("pipe");
        let made = std::process::Command::new("mkfifo").arg(&pipe).status().expect("mkfifo runs");
        assert!(made.success());
        // The pipe has an end when the last process has ended that writes to it.
        let command = format!("(sleep 600; true) > {}; true", pipe.display());
        let running = tokio::spawn(async move { run(&command, &[]).await });
        let mut output = tokio::fs::File::open(&pipe).await.expect("it has begun");
        running.abort();
        timeout(Duration::from_secs(30), output.read_to_end(&mut Vec::new())).await.expect("an end").expect("readable");
    }

    #[tokio::test]
    async fn a_process_in_the_background_is_not_waited_for() {
        let ended = timeout(Duration::from_secs(30), run("sleep 600 & echo failed >&2; exit 3", &[])).await;
        let ended = ended.expect("soon").expect("a shell");
        assert_eq!((ended.status.code(), ended.output.as_str()), (Some(3), "failed\n"));
    }
}
