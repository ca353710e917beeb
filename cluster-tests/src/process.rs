//! Starts server processes and controls them with signals, and runs other programs.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};

use crate::pace;

const POLL: Duration = Duration::from_millis(10);
/// A thread that waits for a hung disk stops only when the disk continues.
const FREEZE_WAIT_MAX: Duration = Duration::from_secs(2);

/// Tests share an overloaded machine, and many of them assume that there is no failover. Older binaries ignore this environment
/// variable, and [`crate::cluster::Options::adaptive_timeout`] overrides it.
pub const FIXED_TIMEOUT: (&str, &str) = ("UNDERSTUDY_ADAPTIVE_TIMEOUT", "off");

/// Most tests are about something else than these. A flag overrides each of them, and older binaries ignore the first.
const CONSENTS: [&str; 3] =
    ["UNDERSTUDY_ALLOW_OPEN", "UNDERSTUDY_ALLOW_OPEN_PEER_PORT", "UNDERSTUDY_ALLOW_SHELL_COMMANDS"];

/// The flags with which a server has the real defaults.
pub const NO_CONSENTS: [&str; 3] = ["--allow-open=false", "--allow-open-peer-port=false", "--allow-shell-commands="];

/// Returns the path in `UNDERSTUDY_BIN`, or otherwise the server binary next to this program.
pub fn server_binary() -> Result<PathBuf> {
    if let Some(set) = std::env::var_os("UNDERSTUDY_BIN") {
        let path = PathBuf::from(set);
        anyhow::ensure!(path.is_file(), "UNDERSTUDY_BIN names {}, which is not a file", path.display());
        return Ok(path);
    }
    let here = std::env::current_exe().context("cannot determine the path of this program")?;
    let found = here.ancestors().skip(1).take(2).map(|folder| folder.join("understudy")).find(|path| path.is_file());
    found.context("cannot find the understudy binary: run \"cargo build -p understudy\" or set UNDERSTUDY_BIN")
}

/// The command that starts a server.
#[derive(Debug, Clone)]
pub struct Launch {
    pub binary: PathBuf,
    pub arguments: Vec<String>,
    /// The file to which standard output and standard error are appended.
    pub log: PathBuf,
}

impl Launch {
    pub fn set_flag(&mut self, flag: &str, value: &str) {
        self.remove_flag(flag);
        self.arguments.extend([flag, value].map(str::to_owned));
    }

    /// Removes a flag and its value, if it is there.
    pub fn remove_flag(&mut self, flag: &str) {
        if let Some(at) = self.arguments.iter().position(|argument| argument == flag) {
            self.arguments.drain(at..at + 2);
        }
    }
}

/// A server process, which may have exited. Dropping it kills the process.
#[derive(Debug)]
pub struct Server {
    child: Child,
    pid: Pid,
}

impl Server {
    pub fn start(launch: &Launch) -> Result<Server> {
        pace::reach_full_load();
        let log = File::options().create(true).append(true).open(&launch.log);
        let log = log.with_context(|| format!("cannot open {}", launch.log.display()))?;
        let mut command = Command::new(&launch.binary);
        command.args(&launch.arguments).stdin(Stdio::null()).env(FIXED_TIMEOUT.0, FIXED_TIMEOUT.1);
        command.envs(CONSENTS.map(|variable| (variable, "true")));
        command.stderr(log.try_clone().context("cannot share the log file")?).stdout(log);
        let child = command.spawn().with_context(|| format!("cannot start {}", launch.binary.display()))?;
        let pid = Pid::from_child(&child);
        Ok(Server { child, pid })
    }

    pub fn id(&self) -> u32 {
        self.child.id()
    }

    pub fn is_running(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }

    /// Whether the process has exited without being killed or stopped by the test: it is then a zombie, because no call
    /// has waited for it.
    pub fn is_zombie(&self) -> bool {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", self.id())).unwrap_or_default();
        // The state follows the process name, which is in parentheses.
        stat.rsplit_once(')').is_some_and(|(_, rest)| rest.trim_start().starts_with('Z'))
    }

    pub fn signal(&self, signal: Signal) -> Result<()> {
        pace::reach_full_load();
        kill_process(self.pid, signal).with_context(|| format!("cannot send {signal:?} to process {}", self.id()))
    }

    /// Sends SIGSTOP and waits until all threads have stopped. They keep running until the one that takes the signal gets a CPU.
    pub fn freeze(&self) -> Result<()> {
        self.signal(Signal::STOP)?;

        let options = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT | WaitIdOptions::NOHANG;
        let deadline = Instant::now() + FREEZE_WAIT_MAX;
        while waitid(WaitId::Pid(self.pid), options)?.is_none() && Instant::now() < deadline {
            std::thread::sleep(POLL);
        }
        Ok(())
    }

    /// Sends SIGKILL and waits until the process has exited.
    pub fn kill9(&mut self) -> Result<()> {
        pace::reach_full_load();
        self.child.kill().with_context(|| format!("cannot kill process {}", self.id()))?;
        self.child.wait().with_context(|| format!("cannot wait for process {}", self.id()))?;
        Ok(())
    }

    /// Waits until the process exits by itself.
    pub async fn wait(&mut self, timeout: Duration) -> Result<ExitStatus> {
        let deadline = Instant::now() + timeout;
        loop {
            if let Some(status) = self.child.try_wait().context("cannot wait for a process")? {
                return Ok(status);
            }
            if Instant::now() >= deadline {
                bail!("process {} has not exited within {} s", self.id(), timeout.as_secs());
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// Sends SIGTERM and waits until the process has exited.
    pub async fn stop(&mut self, timeout: Duration) -> Result<ExitStatus> {
        self.signal(Signal::TERM)?;
        self.wait(timeout).await
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if self.is_running() {
            // Nothing else can be done about a process that cannot be killed.
            if let Err(error) = self.kill9() {
                eprintln!("{error:#}");
            }
        }
    }
}

/// Returns the last lines of a log file; an empty text if it cannot be read.
pub fn tail(log: &Path, lines: usize) -> String {
    let text = std::fs::read(log).unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    let all: Vec<&str> = text.lines().collect();
    all[all.len().saturating_sub(lines)..].join("\n")
}

/// Runs a command and returns its standard output.
pub fn run(command: &mut Command) -> Result<String> {
    let shown = format!("{command:?}");
    let output = command.stdin(Stdio::null()).output().with_context(|| format!("cannot run {shown}"))?;
    let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
    if !output.status.success() {
        bail!("{shown} failed: {}\n{stdout}{}", output.status, String::from_utf8_lossy(&output.stderr));
    }
    Ok(stdout)
}

/// Reads a field of a process's status: `VmRSS` is its resident memory, `VmHWM` the peak of that, and `RssAnon` the part without code.
pub fn memory_bytes(process: u32, field: &str) -> Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{process}/status")).context("a server has ended")?;
    let line = status.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'));
    Ok(line.context("a server has ended")?.trim().trim_end_matches(" kB").parse::<u64>()? << 10)
}

/// Whether a name of the form `PREFIX PID - ...` belongs to a process that no longer exists.
pub fn is_stale(name: &str, prefix: &str) -> bool {
    let rest = name.strip_prefix(prefix).and_then(|rest| rest.split('-').next());
    let process: Option<u32> = rest.and_then(|process| process.parse().ok());
    process.is_some_and(|process| !Path::new(&format!("/proc/{process}")).exists())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_of_exited_processes_are_stale() {
        let alive = std::process::id();
        assert!(!is_stale(&format!("understudy-{alive}-0-n1"), "understudy-"));
        assert!(is_stale("understudy-4194999-0-n1", "understudy-"), "above the highest process id");
        assert!(is_stale("us4194999-0", "us"));
        for foreign in ["", "understudy", "understudy-", "understudy-x-n1", "usb0", "eth0", "docker0"] {
            assert!(!is_stale(foreign, "understudy-") && !is_stale(foreign, "us"), "{foreign}");
        }
    }

    fn launch(dir: &Path, script: &str) -> Launch {
        let arguments = vec!["-c".to_owned(), script.to_owned()];
        Launch { binary: "/bin/sh".into(), arguments, log: dir.join("log") }
    }

    #[tokio::test]
    async fn a_process_is_suspended_continued_and_stopped() {
        let dir = tempfile::tempdir().expect("a directory");
        let mut server = Server::start(&launch(dir.path(), "echo here; exec sleep 60")).expect("a process");
        server.freeze().expect("frozen");
        assert!(server.is_running());
        server.signal(Signal::CONT).expect("continued");
        let status = server.stop(Duration::from_secs(10)).await.expect("stopped");
        assert!(!status.success());
        assert!(!server.is_running());
    }

    #[tokio::test]
    async fn a_restart_appends_to_the_log() {
        let dir = tempfile::tempdir().expect("a directory");
        for word in ["one", "two"] {
            let mut server =
                Server::start(&launch(dir.path(), &format!("echo {word}; echo {word} >&2"))).expect("a process");
            server.wait(Duration::from_secs(10)).await.expect("ends");
        }
        assert_eq!(tail(&dir.path().join("log"), 3), "one\ntwo\ntwo");
    }

    #[tokio::test]
    async fn a_process_that_exits_by_itself_is_a_zombie() {
        let dir = tempfile::tempdir().expect("a directory");
        let mut server = Server::start(&launch(dir.path(), "read line; exit 1")).expect("a process");
        tokio::time::timeout(Duration::from_secs(10), async {
            while !server.is_zombie() {
                tokio::time::sleep(POLL).await;
            }
        })
        .await
        .expect("standard input is empty, so the process exits");
        assert!(!server.is_running());
        assert!(!server.is_zombie());
    }

    #[test]
    fn dropping_a_server_kills_its_process() {
        let dir = tempfile::tempdir().expect("a directory");
        let server = Server::start(&launch(dir.path(), "exec sleep 60")).expect("a process");
        let status = format!("/proc/{}", server.id());
        drop(server);
        assert!(!Path::new(&status).exists());
    }
}
