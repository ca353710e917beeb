//! Reads the input files in a separate thread, and passes their records on in batches.

use std::cell::RefCell;
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::AsFd;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tokio::sync::mpsc;
use understudy_types::limits::{self, BATCH_COMMITS_MAX, COMMIT_BYTES_MAX, TXN_STEPS_MAX};

use super::args::{Format, LoadArgs, Risk};
use crate::data::load::LoadError;
use crate::data::load::encoding::Encodings;
use crate::data::load::input::Input;
use crate::data::load::key_hash::KeyHash;
use crate::data::load::parser::Parser;

/// A load with a limited rate sends at least this many batches a second, if it has the records.
const BATCHES_PER_SECOND_MIN: usize = 100;
/// A batch that is not full is sent when its input has paused for this long.
const INPUT_PAUSE: Timespec = Timespec { tv_sec: 0, tv_nsec: 2_000_000 };
/// The maximum size of a batch in bytes, unless it is a single record or the user has chosen its size. A commit must fit
/// into a WAL segment, which may be as small as 1 MiB.
const BATCH_BYTES_MAX: usize = 512 << 10;
/// What a TTL adds to a commit, besides the key in the index of deadlines.
const TTL_BYTES: usize = 128;
/// The number of batches that are read ahead.
const BATCHES_MAX: usize = 8;
/// Keys and values share allocations of this size.
const ARENA_BYTES: usize = 64 << 10;
/// After an outage, a load with a limited rate catches up on at most this much of the missed time.
const CATCH_UP: Duration = Duration::from_millis(100);

/// A parsed record, without the prefix of the key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ParsedRecord {
    pub key: Vec<u8>,
    pub value: Vec<u8>,
    pub ttl: Option<Duration>,
    pub line: u64,
}

/// A record to be loaded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record {
    pub key: Bytes,
    pub key_hash: KeyHash,
    pub value: Bytes,
    pub ttl: Option<Duration>,
    /// Where it begins.
    pub file: Arc<str>,
    pub line: u64,
}

impl Record {
    pub fn bytes(&self) -> usize {
        self.key.len() + self.value.len()
    }

    /// A put with a TTL also writes the key to the index of deadlines, and may delete an earlier entry there.
    fn commit_bytes(&self) -> usize {
        self.bytes() + self.ttl.map_or(0, |_| 2 * self.key.len() + TTL_BYTES)
    }
}

/// The records that are sent together.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Batch {
    pub records: Vec<Record>,
    /// The size of all keys and values, and of what their TTLs add.
    pub bytes: usize,
    /// Only a transaction can set a TTL. With `--if-absent`, such a batch has one record.
    pub has_ttl: bool,
}

impl Batch {
    pub fn push(&mut self, record: Record) {
        self.has_ttl |= record.ttl.is_some();
        self.bytes += record.commit_bytes();
        self.records.push(record);
    }
}

/// The input files, and how to read them.
pub struct Source {
    files: Vec<PathBuf>,
    format: Format,
    encodings: Encodings,
    allowed: Vec<Risk>,
    prefix: String,
    passes: u64,
    records_max: usize,
    /// Whether the user has chosen the size of a batch, so that neither its bytes nor a pause of the input end it.
    has_fixed_batches: bool,
    if_absent: bool,
    /// The time between two records; zero for no limit.
    interval: Duration,
}

impl Source {
    /// Fails if standard input would be read more than once, or if a file cannot be opened.
    pub fn new(args: &LoadArgs) -> Result<Self, LoadError> {
        let stdins = args.files.iter().filter(|path| is_stdin(path)).count();
        if stdins > 1 || (stdins == 1 && args.passes != 1) {
            return Err(LoadError::Arguments(
                "standard input can only be read once; use files for several passes".to_owned(),
            ));
        }
        // Checked before anything is loaded, so that a wrong name of the second file does not leave the first one
        // loaded.
        for path in args.files.iter().filter(|path| !is_stdin(path)) {
            let checked = std::fs::metadata(path).and_then(|metadata| match metadata.file_type() {
                kind if kind.is_dir() => Err(io::ErrorKind::IsADirectory.into()),
                // To open and close a named pipe would end its writer.
                kind if kind.is_fifo() => Ok(()),
                _ => File::open(path).map(drop),
            });
            checked.map_err(|source| LoadError::Io { what: "open", file: shown(path), source })?;
        }
        let at_rate = if args.rate == 0 { usize::MAX } else { args.rate as usize / BATCHES_PER_SECOND_MIN };
        Ok(Self {
            files: args.files.clone(),
            format: args.format,
            encodings: args.encodings,
            allowed: args.allow.clone(),
            prefix: args.prefix.clone(),
            passes: if args.passes == 0 { u64::MAX } else { args.passes },
            records_max: args.batch.map_or(at_rate.clamp(1, BATCH_COMMITS_MAX), |batch| batch as usize),
            has_fixed_batches: args.batch.is_some(),
            if_absent: args.if_absent,
            interval: Duration::from_secs(1).checked_div(args.rate).unwrap_or_default(),
        })
    }

    /// The total size of all passes; `None` if it is unknown.
    pub fn bytes_total(&self) -> Option<u64> {
        let sizes = self.files.iter().map(|path| std::fs::metadata(path).ok().filter(|m| m.is_file()).map(|m| m.len()));
        sizes.sum::<Option<u64>>().and_then(|size| size.checked_mul(self.passes))
    }

    /// Checks the format and the checksums of the files, so that nothing is loaded if one of them is refused as a whole. A
    /// pipe can be read only once; its end is checked when it is reached.
    fn verify(&self, bytes_read: &Arc<AtomicU64>) -> Result<(), LoadError> {
        let is_file = |path: &&PathBuf| !is_stdin(path) && path.is_file();
        let verified =
            self.files.iter().filter(is_file).try_for_each(|path| self.open(path, bytes_read, None)?.verify());
        bytes_read.store(0, Ordering::Relaxed);
        match verified {
            Err(LoadError::Malformed { file, line, what }) => Err(LoadError::Damaged { file, line, what }),
            other => other,
        }
    }

    /// `waiting` is flushed whenever the input pauses.
    fn open(
        &self,
        path: &Path,
        bytes_read: &Arc<AtomicU64>,
        waiting: Option<Rc<RefCell<Batcher>>>,
    ) -> Result<Parser, LoadError> {
        let name = shown(path);
        let file =
            if is_stdin(path) { io::stdin().as_fd().try_clone_to_owned().map(File::from) } else { File::open(path) };
        let file = file.map_err(|source| LoadError::Io { what: "open", file: name.clone(), source })?;
        let counted = Counted { file, bytes_read: Arc::clone(bytes_read), has_ended: false, waiting };
        let mut input = Input::open(Box::new(counted), name.into())?;
        input.allowed.clone_from(&self.allowed);
        Parser::new(self.format, self.encodings, input)
    }

    fn read(
        &self,
        bytes_read: &Arc<AtomicU64>,
        out: &Rc<RefCell<Batcher>>,
        warn: &dyn Fn(String),
    ) -> Result<(), LoadError> {
        self.verify(bytes_read)?;
        for pass in 1..=self.passes {
            // Later passes would repeat the warnings.
            let warn: &dyn Fn(String) = if pass == 1 { warn } else { &drop };
            let mut records = 0;
            for path in &self.files {
                records += self.read_file(pass, path, bytes_read, out, warn)?;
                if out.borrow().closed {
                    return Ok(());
                }
            }
            // Without records, `--passes 0` would never end.
            if records == 0 {
                break;
            }
        }
        Ok(())
    }

    /// Returns the number of records.
    fn read_file(
        &self,
        pass: u64,
        path: &Path,
        bytes_read: &Arc<AtomicU64>,
        out: &Rc<RefCell<Batcher>>,
        warn: &dyn Fn(String),
    ) -> Result<u64, LoadError> {
        let name: Arc<str> = shown(path).into();
        let mut parser = self.open(path, bytes_read, (!self.has_fixed_batches).then(|| Rc::clone(out)))?;
        let file_name = path.file_name().map_or_else(|| name.to_string(), |file| file.to_string_lossy().into_owned());
        let prefix = self.prefix.replace("{pass}", &pass.to_string()).replace("{file}", &file_name);
        let mut records = 0;
        while !out.borrow().closed {
            let parsed = parser.next();
            parser.take_warnings().for_each(warn);
            let Some(parsed) = parsed? else { break };
            let record = out.borrow_mut().record(&prefix, &parsed, &name);
            limits::check_commit(std::iter::once((&record.key[..], &record.value[..])))
                .map_err(|error| parser.refuse(record.line, &error.to_string()))?;
            out.borrow_mut().push(record)?;
            records += 1;
        }
        if records == 0 {
            warn(format!("{name} is empty: it has no records"));
        }
        Ok(records)
    }
}

fn is_stdin(path: &Path) -> bool {
    path == Path::new("-")
}

fn shown(path: &Path) -> String {
    if is_stdin(path) { "standard input".to_owned() } else { path.display().to_string() }
}

struct Counted {
    file: File,
    waiting: Option<Rc<RefCell<Batcher>>>,
    bytes_read: Arc<AtomicU64>,
    /// A terminal reports its end only once, and would then wait for more.
    has_ended: bool,
}

impl Read for Counted {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.has_ended || buffer.is_empty() {
            return Ok(0);
        }
        if let Some(waiting) = &self.waiting
            && poll(&mut [PollFd::new(&self.file, PollFlags::IN)], Some(&INPUT_PAUSE)) != Ok(1)
        {
            waiting.borrow_mut().flush();
        }

        let count = self.file.read(buffer)?;
        self.has_ended = count == 0;
        self.bytes_read.fetch_add(count as u64, Ordering::Relaxed);
        Ok(count)
    }
}

/// Groups records into batches and sends them to the pump.
struct Batcher {
    sender: mpsc::Sender<Result<Batch, LoadError>>,
    records_max: usize,
    has_fixed_batches: bool,
    if_absent: bool,
    interval: Duration,
    /// When the next batch may be sent.
    due: Instant,
    open: Option<Batch>,
    arena: BytesMut,
    /// The receiver is gone, so reading can stop.
    closed: bool,
}

impl Batcher {
    /// Copies the key and the value into the arena. An allocation for each would be freed by another thread, which is slow.
    fn record(&mut self, prefix: &str, parsed: &ParsedRecord, file: &Arc<str>) -> Record {
        self.arena.reserve(prefix.len() + parsed.key.len() + parsed.value.len());
        self.arena.extend_from_slice(prefix.as_bytes());
        self.arena.extend_from_slice(&parsed.key);
        let key = self.arena.split().freeze();
        self.arena.extend_from_slice(&parsed.value);
        let value = self.arena.split().freeze();
        Record { key_hash: KeyHash::of(&key), key, value, ttl: parsed.ttl, file: Arc::clone(file), line: parsed.line }
    }

    /// Fails if a batch of the size that the user has chosen exceeds the limits of a commit. None of its records is sent then.
    fn push(&mut self, record: Record) -> Result<(), LoadError> {
        let bytes_max = if self.has_fixed_batches { COMMIT_BYTES_MAX } else { BATCH_BYTES_MAX };
        let (bytes, has_ttl) = (record.commit_bytes(), record.ttl.is_some());
        let is_alone = has_ttl && self.if_absent;
        let is_full = |open: &Batch| {
            open.bytes + bytes > bytes_max || ((has_ttl || open.has_ttl) && open.records.len() >= TXN_STEPS_MAX)
        };
        if self.has_fixed_batches
            && let Some(full) = self.open.take_if(|open| is_full(open))
        {
            let Record { file, line, .. } = &full.records[0];
            let what = format!(
                "a commit from here on has room for only {} records; give a lower --batch, or none",
                full.records.len()
            );
            return Err(LoadError::Malformed { file: file.to_string(), line: *line, what });
        }

        if is_alone || self.open.as_ref().is_some_and(is_full) {
            self.flush();
        }
        let open = self.open.get_or_insert_default();
        open.push(record);
        if is_alone || open.records.len() >= self.records_max {
            self.flush();
        }
        Ok(())
    }

    fn flush(&mut self) {
        if let Some(batch) = self.open.take() {
            std::thread::sleep(self.due.saturating_duration_since(Instant::now()));
            self.due = next_due(self.due, Instant::now(), self.interval.mul_f64(batch.records.len() as f64));
            self.send(Ok(batch));
        }
    }

    fn send(&mut self, item: Result<Batch, LoadError>) {
        self.closed |= self.sender.blocking_send(item).is_err();
    }
}

/// Returns when the next batch is due, if the previous one was due at `due` and is sent at `now`.
fn next_due(due: Instant, now: Instant, every: Duration) -> Instant {
    due.max(now.checked_sub(CATCH_UP).unwrap_or(due)) + every
}

/// Starts the reader thread. If the input has an error, it is the last item, after all records before it.
pub fn batches(
    source: Source,
    bytes_read: Arc<AtomicU64>,
    warn: impl Fn(String) + Send + 'static,
) -> mpsc::Receiver<Result<Batch, LoadError>> {
    let (sender, receiver) = mpsc::channel(BATCHES_MAX);
    std::thread::spawn(move || {
        let Source { records_max, has_fixed_batches, if_absent, interval, .. } = source;
        let out = Batcher {
            sender,
            records_max,
            has_fixed_batches,
            if_absent,
            interval,
            due: Instant::now(),
            open: None,
            arena: BytesMut::with_capacity(ARENA_BYTES),
            closed: false,
        };
        let out = Rc::new(RefCell::new(out));
        let result = source.read(&bytes_read, &out, &warn);

        let mut out = out.borrow_mut();
        out.flush();
        if let Err(error) = result {
            out.send(Err(error));
        }
    });
    receiver
}

#[cfg(test)]
mod tests;
