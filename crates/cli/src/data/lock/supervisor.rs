//! The process between `understudy lock` and its command.
//!
//! A process that gets SIGKILL cannot clean up, and the kernel then kills at most its children, but not theirs. So two processes
//! watch each other. The supervisor kills the command and its descendants when `lock` dies, long before the lease can end. `lock`
//! does that when the supervisor dies.
//!
//! The supervisor is this binary under another name, and leaves the session once the command runs. A signal for all processes
//! named `understudy`, or for the process group, therefore does not reach it.

use std::ffi::{CStr, OsStr, OsString};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt as _;
use std::pin::pin;
use std::time::Duration;

use anyhow::Context as _;
use rustix::process::{Pid, Signal, getpid, getppid, set_parent_process_death_signal, setsid};
use tokio::process::Command;
use tokio::signal::unix::{self, SignalKind, signal};
use tokio::time::Instant;
use understudy_types::text::shown;
use understudy_types::{millis, variable};

use super::process::{Process, Signals};
use crate::exit::Exit;
use crate::output::print_note;

/// Its first argument, and its name in the list of processes.
const NAME: &CStr = c"lock-supervisor";
/// Makes the supervisor send SIGTERM to the command and its descendants.
pub const STOP_REQUEST: Signal = Signal::ALARM;
/// The kernel sends this when `lock` ends. It also wakes a supervisor that is suspended.
const PARENT_ENDED: Signal = Signal::CONT;

/// Starts a supervisor, which returns the exit code of `command`. `grace` is the time between SIGTERM and SIGKILL.
pub fn start(command: &[OsString], fencing_token: u64, grace: Duration) -> io::Result<Process> {
    // This path works even if an upgrade has replaced the file.
    let mut supervisor = Command::new("/proc/self/exe");
    supervisor.arg0(OsStr::from_bytes(NAME.to_bytes()));
    supervisor.arg(getpid().as_raw_pid().to_string()).arg(millis(grace).to_string()).args(command);
    supervisor
        .envs([variable::FENCING_TOKEN, variable::FENCING_REVISION].map(|name| (name, fencing_token.to_string())));
    Process::start(supervisor, PARENT_ENDED)
}

/// Returns only if this process is not a supervisor. `words` are its arguments.
pub fn run_if_started(words: &[OsString]) {
    let [name, parent, grace_ms, binary, arguments @ ..] = words else { return };
    if name.as_bytes() != NAME.to_bytes() {
        return;
    }

    let run = || {
        let parent = parent.to_string_lossy().parse().ok().and_then(Pid::from_raw).context("no process id is given")?;
        let grace = Duration::from_millis(grace_ms.to_string_lossy().parse()?);
        rustix::thread::set_name(NAME)?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(supervise(parent, grace, binary, arguments))
    };
    let exit = run().unwrap_or_else(|error| {
        print_note(format!("error: cannot supervise the command: {error:#}"));
        Exit::Failed
    });
    exit.now()
}

async fn supervise(parent: Pid, grace: Duration, binary: &OsStr, arguments: &[OsString]) -> anyhow::Result<Exit> {
    let mut signals = Signals::catch()?;
    let mut stop_requests = signal(SignalKind::from_raw(STOP_REQUEST.as_raw()))?;
    let mut parent_ended = pin!(end_of(parent, signal(SignalKind::from_raw(PARENT_ENDED.as_raw()))?));
    // The start of a binary with file capabilities clears this setting.
    set_parent_process_death_signal(Some(PARENT_ENDED))?;
    if getppid() != Some(parent) {
        return Ok(Exit::Failed);
    }

    let mut command = Command::new(binary);
    command.args(arguments);
    let mut process = match Process::start(command, Signal::KILL) {
        Ok(process) => process,
        Err(error) => return Ok(cannot_run(binary, &error)),
    };
    setsid()?;

    let until_all_have_ended = async {
        let exit = loop {
            tokio::select! {
                biased;
                code = process.wait() => break code.map(Exit::Command),
                _ = stop_requests.recv() => break Ok(Exit::Failed),
                signal = signals.next() => process.pass_on(signal),
            }
        };
        // What the command has left behind must not run beside the next holder either.
        process.terminate();
        process.kill_at(Instant::now() + grace).await;
        exit
    };
    tokio::select! {
        exit = until_all_have_ended => Ok(exit?),
        () = &mut parent_ended => {
            process.kill_at(Instant::now()).await;
            Ok(Exit::Failed)
        }
    }
}

async fn end_of(parent: Pid, mut hints: unix::Signal) {
    while getppid() == Some(parent) {
        hints.recv().await;
    }
}

/// The exit codes are those of a shell.
fn cannot_run(binary: &OsStr, error: &io::Error) -> Exit {
    let binary = binary.to_string_lossy();
    let hint = if binary.contains(' ') { "; for a shell, write sh -c before it" } else { "" };
    print_note(format!("error: cannot run \"{}\": {error}{hint}", shown(&binary)));
    Exit::Command(if error.kind() == ErrorKind::NotFound { 127 } else { 126 })
}
