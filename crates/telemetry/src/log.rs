//! The server's standard error. Nothing that writes to it ever waits for its reader.
//!
//! Lines go into a bounded queue, and one thread writes them. If the reader stalls or the disk of the log hangs, the queue
//! fills up, and further lines are dropped and counted. Everything that a server prints must take this way, including its
//! last error and the report of a panic.

use std::collections::VecDeque;
use std::io::{self, ErrorKind, Write};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::FormatFields;
use tracing_subscriber::fmt::format::{DefaultFields, Writer};
use understudy_types::text::one_line;

/// Several thousand lines.
const QUEUE_BYTES_MAX: usize = 1 << 20;
/// How long a process that ends waits for the reader.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause before the next write to a full pipe in non-blocking mode.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);

static STANDARD_ERROR: LazyLock<Arc<Log>> = LazyLock::new(|| Log::start(io::stderr()));

pub(crate) fn standard_error() -> Arc<Log> {
    Arc::clone(&STANDARD_ERROR)
}

/// The number of lines that were not written.
pub fn dropped_lines() -> u64 {
    STANDARD_ERROR.queue.lock().dropped
}

/// Adds the last words of the process, also to a full queue, and waits for a short time until they are written.
/// Tasks that are still running log nothing after them.
pub fn print_last(text: &str) {
    STANDARD_ERROR.push_last(text.as_bytes());
    flush();
}

/// Waits for a short time until everything is written. Must be called before the process ends or is replaced.
pub fn flush() {
    STANDARD_ERROR.flush(FLUSH_TIMEOUT);
}

pub(crate) struct Log {
    queue: Mutex<Queue>,
    changed: Condvar,
}

#[derive(Default)]
struct Queue {
    lines: VecDeque<Vec<u8>>,
    /// Includes the line that is being written.
    bytes: usize,
    dropped: u64,
    /// A flush has timed out, and nothing was written since.
    is_stalled: bool,
    /// The last words of the process were added.
    is_closed: bool,
}

impl Queue {
    fn add(&mut self, line: &[u8]) {
        self.bytes += line.len();
        self.lines.push_back(line.to_owned());
    }
}

impl Log {
    fn start(output: impl Write + Send + 'static) -> Arc<Self> {
        let log = Arc::new(Self { queue: Mutex::default(), changed: Condvar::new() });
        let shared = Arc::clone(&log);
        let thread = std::thread::Builder::new().name("log".to_owned()).spawn(move || shared.write_lines(output));
        // The runtime has just started its threads.
        thread.expect("the process can start a thread");
        log
    }

    fn push(&self, line: &[u8]) {
        let mut queue = self.queue.lock();
        if queue.is_closed || queue.bytes + line.len() > QUEUE_BYTES_MAX {
            queue.dropped += 1;
            return;
        }
        queue.add(line);
        self.changed.notify_all();
    }

    fn push_last(&self, line: &[u8]) {
        let mut queue = self.queue.lock();
        queue.is_closed = true;
        queue.add(line);
        self.changed.notify_all();
    }

    /// Returns whether everything is written.
    fn flush(&self, timeout: Duration) -> bool {
        let mut queue = self.queue.lock();
        self.changed.wait_while_for(&mut queue, |queue| queue.bytes > 0 && !queue.is_stalled, timeout);
        queue.is_stalled = queue.bytes > 0;
        !queue.is_stalled
    }

    fn write_lines(&self, mut output: impl Write) {
        let mut reported = 0;
        loop {
            let mut queue = self.queue.lock();
            self.changed.wait_while(&mut queue, |queue| queue.lines.is_empty());
            let Some(line) = queue.lines.pop_front() else { continue };
            drop(queue);
            let is_written = write_line(&mut output, &line).is_ok();
            let mut queue = self.queue.lock();
            queue.bytes -= line.len();
            queue.dropped += u64::from(!is_written);
            queue.is_stalled = false;
            let (has_caught_up, dropped) = (is_written && queue.lines.is_empty(), queue.dropped);
            drop(queue);
            self.changed.notify_all();
            if has_caught_up && dropped > reported {
                tracing::warn!(
                    lines = dropped - reported,
                    "dropped log lines, because standard error did not take them"
                );
                reported = dropped;
            }
        }
    }
}

/// Like `write_all`, but also waits for an output in non-blocking mode.
fn write_line(output: &mut impl Write, mut rest: &[u8]) -> io::Result<()> {
    while !rest.is_empty() {
        match output.write(rest) {
            Ok(0) => return Err(ErrorKind::WriteZero.into()),
            Ok(count) => rest = &rest[count..],
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {
                std::thread::sleep(RETRY_INTERVAL);
            }
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// The subscriber writes each event with one call.
impl Write for &Log {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.push(line);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Formats the message and the fields of an event so that they stay on one line and contain no escape sequences.
pub(crate) struct EscapedFields;

impl<'writer> FormatFields<'writer> for EscapedFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'writer>, fields: R) -> std::fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        writer.write_str(&one_line(&text))
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};

    use super::*;

    const WAIT_MAX: Duration = Duration::from_secs(60);

    #[test]
    fn a_stalled_reader_blocks_nobody_and_each_line_is_written_or_counted() {
        const LINES: usize = 5_000;
        let (reader, writer) = io::pipe().expect("a pipe");
        let log = Log::start(writer);
        for number in 0..LINES {
            (&*log).write_all(format!("{number:01000}\n").as_bytes()).expect("never fails");
        }
        assert!(!log.flush(Duration::from_millis(1)));
        assert!(log.queue.lock().bytes <= QUEUE_BYTES_MAX);
        log.push_last(b"last\n");
        let lines = BufReader::new(reader).lines().map(|line| line.expect("readable"));
        let numbers: Vec<usize> =
            lines.take_while(|line| line != "last").map(|line| line.parse().expect("a whole line")).collect();
        assert!(numbers.is_sorted() && numbers.len() < LINES);
        assert_eq!(numbers.len() as u64 + log.queue.lock().dropped, LINES as u64);
    }

    #[test]
    fn lines_for_a_reader_that_has_ended_are_counted() {
        let (reader, writer) = io::pipe().expect("a pipe");
        drop(reader);
        let log = Log::start(writer);
        log.push(b"line\n");
        assert!(log.flush(WAIT_MAX));
        assert_eq!(log.queue.lock().dropped, 1);
    }

    #[test]
    fn an_event_is_one_line_without_escape_sequences() {
        let (reader, writer) = io::pipe().expect("a pipe");
        let subscriber = tracing_subscriber::fmt().fmt_fields(EscapedFields).with_writer(Log::start(writer));
        let text = "a\nERROR \x1b[2J";
        tracing::subscriber::with_default(subscriber.with_ansi(false).finish(), || {
            tracing::warn!(label = %text, "of {text}");
        });
        let line = BufReader::new(reader).lines().next().expect("a line").expect("readable");
        assert!(line.ends_with(r"of a\nERROR \x1b[2J label=a\nERROR \x1b[2J"), "{line}");
    }

    #[test]
    fn no_event_follows_the_last_words() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let log = Log::start(file.reopen().expect("the file exists"));
        log.push(b"before\n");
        log.push_last(b"error\n");
        log.push(b"after\n");
        assert!(log.flush(WAIT_MAX));
        assert_eq!(std::fs::read_to_string(file.path()).expect("readable"), "before\nerror\n");
    }
}
