//! Runs the binary, and collects what it writes.
//!
//! Two pipes would lose the order between standard output and standard error. So both are datagram sockets with one receiver.

use std::os::fd::OwnedFd;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::{Command, ExitStatus, Stdio};

use rustix::process::{Pid, Signal, kill_process};

/// More than the kernel accepts for one datagram.
const WRITE_BYTES_MAX: usize = 1 << 20;

pub struct Ran {
    /// For example `exit 3`.
    pub end: String,
    /// Each begins with the mark of its stream, and has a line end.
    pub lines: Vec<String>,
}

pub fn run(words: &str, endpoint: &str, dir: &Path, interrupts: bool) -> Ran {
    let sockets = tempfile::tempdir().expect("a directory");
    let receiver = UnixDatagram::bind(sockets.path().join("receiver")).expect("a socket");
    let sender = |name: &str| {
        let socket = UnixDatagram::bind(sockets.path().join(name)).expect("a socket");
        socket.connect(sockets.path().join("receiver")).expect("the receiver exists");
        socket
    };

    let mut command = command(words, endpoint, dir);
    command.stdout(OwnedFd::from(sender("|"))).stderr(OwnedFd::from(sender("!")));
    let mut child = command.spawn().expect("the binary runs");
    let pid = Pid::from_child(&child);
    let end = sender("end");
    let waiter = std::thread::spawn(move || {
        let status = child.wait().expect("the binary ends");
        end.send(&[]).expect("the receiver exists");
        status
    });

    let mut writes: Vec<(String, Vec<u8>)> = Vec::new();
    while let Some((mark, bytes)) = receive(&receiver) {
        if interrupts && writes.is_empty() {
            kill_process(pid, Signal::KILL).expect("the command still runs");
        }
        match writes.last_mut() {
            Some((last, earlier)) if *last == mark => earlier.extend(bytes),
            Some(_) | None => writes.push((mark, bytes)),
        }
    }

    Ran {
        end: end_text(waiter.join().expect("no panic")),
        lines: writes.iter().flat_map(|(mark, bytes)| marked_lines(mark, bytes)).collect(),
    }
}

/// Returns how the command has ended, like [`Ran::end`].
pub fn run_into(stdout: Stdio, words: &str, endpoint: &str, dir: &Path) -> String {
    end_text(command(words, endpoint, dir).stdout(stdout).stderr(Stdio::null()).status().expect("the binary runs"))
}

fn end_text(status: ExitStatus) -> String {
    status.code().map_or_else(|| "interrupted".to_owned(), |code| format!("exit {code}"))
}

fn command(words: &str, endpoint: &str, dir: &Path) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_understudy"));
    for (name, _) in std::env::vars_os() {
        if ["UNDERSTUDY_", "OTEL_"].iter().any(|prefix| name.to_string_lossy().starts_with(prefix)) {
            command.env_remove(name);
        }
    }

    command.env("UNDERSTUDY_ENDPOINTS", endpoint).args(words.split_whitespace()).current_dir(dir).stdin(Stdio::null());
    command
}

/// The next write with the mark of its stream; `None` after the end of the process.
fn receive(receiver: &UnixDatagram) -> Option<(String, Vec<u8>)> {
    let mut bytes = vec![0; WRITE_BYTES_MAX];
    let (length, sender) = receiver.recv_from(&mut bytes).expect("a datagram");
    bytes.truncate(length);

    let mark = sender.as_pathname().and_then(Path::file_name).expect("a name").to_string_lossy();
    (mark != "end").then(|| (mark.into_owned(), bytes))
}

fn marked_lines(mark: &str, bytes: &[u8]) -> Vec<String> {
    let mut text = String::new();
    for chunk in bytes.utf8_chunks() {
        text += &format!("{}{}", chunk.valid(), chunk.invalid().escape_ascii());
    }

    let mut lines = Vec::new();
    for line in text.split_terminator('\n') {
        lines.push(if line.is_empty() { format!("{mark}\n") } else { format!("{mark} {line}\n") });
    }
    if !text.ends_with('\n') {
        lines.push("\\ no line end\n".to_owned());
    }
    lines
}
