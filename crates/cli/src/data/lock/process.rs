//! A child process with its descendants and signals: the command that runs under a lock, or its supervisor.
//!
//! The command stays in our process group, so that it can use the terminal. Its descendants are therefore found in `/proc`.
//! This process adopts those whose parent ends, so that none escapes.

use std::collections::BTreeSet;
use std::io;
use std::os::unix::process::ExitStatusExt as _;
use std::process::ExitStatus;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::{self, BoxStream, SelectAll};
use procfs::process::{Stat, all_processes};
use rustix::process::{
    Pid, Signal, WaitOptions, getpid, getppid, kill_process, set_child_subreaper, set_parent_process_death_signal,
    waitpid,
};
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep, timeout};

const PASSED_ON: [Signal; 6] = [Signal::HUP, Signal::INT, Signal::QUIT, Signal::TERM, Signal::USR1, Signal::USR2];
const POLL: Duration = Duration::from_millis(10);
/// How often adopted processes that have ended are removed.
const REAP_INTERVAL: Duration = Duration::from_secs(5);
/// How long SIGKILL is repeated, for processes that were just being started.
const KILL_TIME_MAX: Duration = Duration::from_secs(2);

/// The state of a process that has ended, and that its parent has not collected yet.
const ZOMBIE: char = 'Z';

/// The signals that this process receives.
pub struct Signals(SelectAll<BoxStream<'static, Signal>>);

impl Signals {
    /// A signal that is ignored, for example by `nohup`, gets no handler, so that the command ignores it, too.
    pub fn catch() -> io::Result<Self> {
        let status = procfs::process::Process::myself().and_then(|process| process.status());
        let ignored = status.map_or(0, |status| status.sigign);
        let mut streams = SelectAll::new();
        for kind in PASSED_ON.into_iter().filter(|kind| ignored & (1 << (kind.as_raw() - 1)) == 0) {
            let mut received = signal(SignalKind::from_raw(kind.as_raw()))?;
            streams.push(stream::poll_fn(move |context| received.poll_recv(context)).map(move |()| kind).boxed());
        }
        Ok(Self(streams))
    }

    pub async fn next(&mut self) -> Signal {
        match self.0.next().await {
            Some(signal) => signal,
            None => std::future::pending().await,
        }
    }
}

/// The exit code by which a shell reports a death by this signal.
pub fn code_of_signal(number: i32) -> u8 {
    u8::try_from(128 + number).unwrap_or(u8::MAX)
}

pub struct Process {
    child: Child,
    /// Children that this process had before, for example from the shell that it has replaced.
    inherited: Vec<Pid>,
}

impl Process {
    /// Must be called on the main thread: the kernel sends `at_parent_death` when the thread that has started the command ends.
    pub fn start(mut command: Command, at_parent_death: Signal) -> io::Result<Self> {
        let parent = getpid();
        set_child_subreaper(Some(parent))?;
        let inherited = processes().filter(|(_, stat)| stat.ppid == parent.as_raw_pid()).map(|(pid, _)| pid).collect();
        let watch_parent = move || {
            set_parent_process_death_signal(Some(at_parent_death))?;
            if getppid() == Some(parent) { Ok(()) } else { Err(rustix::io::Errno::SRCH.into()) }
        };
        #[expect(unsafe_code, reason = "the function makes two system calls, and neither allocates nor locks")]
        unsafe {
            command.pre_exec(watch_parent);
        }
        command.spawn().map(|child| Self { child, inherited })
    }

    /// Waits for the end, and returns the exit code as a shell reports it.
    pub async fn wait(&mut self) -> io::Result<u8> {
        let code = |status: ExitStatus| status.code().and_then(|code| u8::try_from(code).ok());
        let status = loop {
            if let Ok(status) = timeout(REAP_INTERVAL, self.child.wait()).await {
                break status?;
            }
            self.reap_adopted()?;
        };
        Ok(code(status).or_else(|| status.signal().map(code_of_signal)).unwrap_or(u8::MAX))
    }

    pub fn pass_on(&self, signal: Signal) {
        // The terminal sends these to the whole foreground group, and many commands take a second one as "abort".
        let is_from_terminal = [Signal::INT, Signal::QUIT].contains(&signal) && is_in_foreground();
        if !is_from_terminal {
            send(self.pid(), signal);
        }
    }

    /// Sends SIGTERM to the command and its descendants.
    pub fn terminate(&self) {
        send(self.running(), Signal::TERM);
    }

    /// Waits for the end of the command and its descendants, and sends SIGKILL to those that still run at `deadline`. Returns
    /// those that cannot be ended, for example because they belong to another user.
    pub async fn kill_at(&mut self, deadline: Instant) -> Vec<Pid> {
        let mut running = self.running();
        let give_up = deadline.max(Instant::now()) + KILL_TIME_MAX;
        while !running.is_empty() && Instant::now() < give_up {
            if Instant::now() + POLL >= deadline {
                send(running, Signal::KILL);
            }
            sleep(POLL).await;
            running = self.running();
        }

        // The first process of a container may never remove zombies.
        self.child.try_wait().ok();
        self.reap_adopted().ok();
        running
    }

    fn reap_adopted(&self) -> io::Result<()> {
        let has_ended = |(pid, stat): &(Pid, Stat)| self.is_child(*pid, stat) && stat.state == ZOMBIE;
        for (pid, _) in processes().filter(has_ended).filter(|(pid, _)| Some(*pid) != self.pid()) {
            waitpid(Some(pid), WaitOptions::NOHANG)?;
        }
        Ok(())
    }

    fn is_child(&self, pid: Pid, stat: &Stat) -> bool {
        stat.ppid == getpid().as_raw_pid() && !self.inherited.contains(&pid)
    }

    /// The command and its descendants, as far as they still run.
    fn running(&self) -> Vec<Pid> {
        let all: Vec<(Pid, Stat)> = processes().collect();
        let mut found = BTreeSet::new();
        while let Some((pid, _)) = all.iter().find(|(pid, stat)| {
            (self.is_child(*pid, stat) || found.contains(&stat.ppid)) && !found.contains(&pid.as_raw_pid())
        }) {
            found.insert(pid.as_raw_pid());
        }
        all.into_iter()
            .filter(|(pid, stat)| found.contains(&pid.as_raw_pid()) && stat.state != ZOMBIE)
            .map(|(pid, _)| pid)
            .collect()
    }

    fn pid(&self) -> Option<Pid> {
        Pid::from_raw(self.child.id()?.try_into().ok()?)
    }
}

fn send(pids: impl IntoIterator<Item = Pid>, signal: Signal) {
    for pid in pids {
        // The process may have ended just now.
        kill_process(pid, signal).ok();
    }
}

fn processes() -> impl Iterator<Item = (Pid, Stat)> {
    let stats = all_processes().into_iter().flatten().filter_map(|process| process.ok()?.stat().ok());
    stats.filter_map(|stat| Some((Pid::from_raw(stat.pid)?, stat)))
}

fn is_in_foreground() -> bool {
    procfs::process::Process::myself().and_then(|process| process.stat()).is_ok_and(|stat| stat.pgrp == stat.tpgid)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_exit_code_is_that_of_a_shell() {
        for (script, code) in [("exit 42", 42), ("kill -TERM $$", 143)] {
            let mut command = Command::new("sh");
            command.args(["-c", script]);
            let mut process = Process::start(command, Signal::KILL).unwrap();
            assert_eq!(process.wait().await.unwrap(), code);
        }
    }
}
