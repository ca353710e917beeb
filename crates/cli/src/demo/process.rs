//! A child process of the demo: a server or the load.

use std::ffi::OsStr;
use std::fs::File;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};
use rustix::process::{Pid, Signal, kill_process};

use super::{POLL, WAIT_MAX};

/// Dropping it kills the process, unless it was detached.
pub struct Process {
    name: String,
    child: Child,
    log: PathBuf,
    detached: bool,
}

impl Process {
    /// Appends the output to `NAME.log` in `dir`. A process that `may_stay` has its own process group, so that the terminal
    /// sends it no signals after the demo.
    pub fn start(name: &str, binary: &Path, arguments: &[&OsStr], dir: &Path, may_stay: bool) -> Result<Process> {
        let log = dir.join(format!("{name}.log"));
        let file = File::options().create(true).append(true).open(&log);
        let file = file.with_context(|| format!("cannot open {}", log.display()))?;
        let mut command = Command::new(binary);
        command.args(arguments).stdin(Stdio::null()).stderr(file.try_clone()?).stdout(file);
        // These variables may name the configuration or the archive of a real cluster.
        for (variable, _) in std::env::vars_os() {
            if variable.as_encoded_bytes().starts_with(b"UNDERSTUDY_") {
                command.env_remove(variable);
            }
        }
        if may_stay {
            command.process_group(0);
        }
        let child = command.spawn().with_context(|| format!("cannot start {}", binary.display()))?;
        Ok(Process { name: name.to_owned(), child, log, detached: false })
    }

    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Fails with the cause if the process has exited.
    pub fn check_running(&mut self) -> Result<()> {
        match self.child.try_wait()? {
            Some(status) => bail!(self.ended(status)),
            None => Ok(()),
        }
    }

    /// Describes an unexpected end, with the error that the process printed or else its last line.
    pub fn ended(&self, status: ExitStatus) -> String {
        let log = std::fs::read(&self.log).unwrap_or_default();
        let log = String::from_utf8_lossy(&log);
        let error = log.lines().rev().find_map(|line| line.strip_prefix("error: "));
        let why = error.or(log.lines().last()).unwrap_or("it printed nothing");
        format!("{} has ended ({status}): {why}; see {}", self.name, self.log.display())
    }

    /// Sends SIGKILL and waits until the process has exited.
    pub fn kill(&mut self) -> Result<()> {
        let killed = self.child.kill().and_then(|()| self.child.wait());
        killed.map(drop).with_context(|| format!("cannot kill {}", self.name))
    }

    /// Sends SIGTERM and waits until the process has exited.
    pub async fn stop(&mut self) -> Result<ExitStatus> {
        self.check_running()?;
        let pid = Pid::from_child(&self.child);
        kill_process(pid, Signal::TERM).with_context(|| format!("cannot stop {}", self.name))?;
        let deadline = Instant::now() + WAIT_MAX;
        loop {
            if let Some(status) = self.child.try_wait()? {
                return Ok(status);
            }
            ensure!(Instant::now() < deadline, "{} does not stop; see {}", self.name, self.log.display());
            tokio::time::sleep(POLL).await;
        }
    }

    /// Leaves the process running.
    pub fn detach(mut self) {
        self.detached = true;
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if !self.detached
            && let Err(error) = self.kill()
        {
            crate::output::print_note(format!("warning: {error:#}"));
        }
    }
}
