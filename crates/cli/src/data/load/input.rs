//! The text of one input file: a buffer that can look ahead, knows its line and column, and limits what is taken from it.

use std::io::{self, ErrorKind, Read};
use std::sync::Arc;

use clap::ValueEnum;

use crate::data::file::unpack;
use crate::data::load::LoadError;
use crate::data::load::args::Risk;
use crate::data::load::utf16::to_utf8;

/// The maximum size of the text of a record in bytes. A value of 4 MiB has 24 MiB if every byte is escaped as `\u00XX`.
pub const RECORD_BYTES_MAX: usize = 32 << 20;
/// The number of bytes that are read at once.
const READ_BYTES: usize = 256 << 10;
/// Joined tables may each bring a warning about their columns.
const WARNINGS_MAX: usize = 100;
pub const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

pub struct Input {
    inner: Box<dyn Read>,
    file: Arc<str>,
    was_compressed: bool,
    /// The bytes from `start` to `end` are read, but not consumed.
    buffer: Vec<u8>,
    start: usize,
    end: usize,
    /// The position of the next byte, counted from 1. LF, CRLF and CR each end a line.
    line: u64,
    column: u64,
    after_cr: bool,
    /// Every warning with the line of its first occurrence. The first `warnings_taken` are reported already.
    warnings: Vec<(u64, String)>,
    warnings_taken: usize,
    pub allowed: Vec<Risk>,
}

pub fn is_line_end(byte: u8) -> bool {
    matches!(byte, b'\n' | b'\r')
}

pub fn find_line_end(bytes: &[u8]) -> Option<usize> {
    memchr::memchr2(b'\n', b'\r', bytes)
}

impl Input {
    /// `file` is the name of the input in messages.
    pub fn open(raw: Box<dyn Read>, file: Arc<str>) -> Result<Self, LoadError> {
        let unpacked = unpack(raw).map_err(|error| read_error(&file, 1, error))?;
        let mut input = Self {
            inner: to_utf8(unpacked.content).map_err(|error| read_error(&file, 1, error))?,
            file,
            was_compressed: unpacked.was_compressed,
            buffer: Vec::new(),
            start: 0,
            end: 0,
            line: 1,
            column: 1,
            after_cr: false,
            warnings: Vec::new(),
            warnings_taken: 0,
            allowed: Vec::new(),
        };
        input.skip_byte_order_mark()?;
        Ok(input)
    }

    pub fn line(&self) -> u64 {
        self.line
    }

    pub fn column(&self) -> u64 {
        self.column
    }

    /// The bytes that come next: at least `count`, unless the input ends before. It waits for no more than these, so that
    /// a record from a pipe is loaded when it arrives.
    pub fn ahead(&mut self, count: usize) -> Result<&[u8], LoadError> {
        while self.end - self.start < count && self.read_more()? {}
        Ok(&self.buffer[self.start..self.end])
    }

    /// Returns `false` at the end of the input.
    fn read_more(&mut self) -> Result<bool, LoadError> {
        if self.start > 0 {
            self.buffer.copy_within(self.start..self.end, 0);
            (self.start, self.end) = (0, self.end - self.start);
        }
        if self.end == self.buffer.len() {
            self.buffer.resize(self.end + READ_BYTES, 0);
        }
        loop {
            match self.inner.read(&mut self.buffer[self.end..]) {
                Ok(count) => {
                    self.end += count;
                    return Ok(count > 0);
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => {
                    let line = self.line + line_ends(&self.buffer[..self.end]);
                    return Err(read_error(&self.file, line, error));
                }
            }
        }
    }

    /// The next byte; `None` at the end.
    pub fn peek(&mut self) -> Result<Option<u8>, LoadError> {
        Ok(self.ahead(1)?.first().copied())
    }

    /// The offset of the first byte from offset `from` on that is `wanted`; `None` if there is none before offset `limit`.
    pub fn find(&mut self, from: usize, limit: usize, wanted: impl Fn(u8) -> bool) -> Result<Option<usize>, LoadError> {
        let mut searched = from;
        while searched < limit {
            let ahead = self.ahead(searched + 1)?;
            let Some(part) = ahead.get(searched..ahead.len().min(limit)).filter(|part| !part.is_empty()) else { break };
            match part.iter().position(|byte| wanted(*byte)) {
                Some(at) => return Ok(Some(searched + at)),
                None => searched += part.len(),
            }
        }
        Ok(None)
    }

    /// Drops `count` bytes that were looked at.
    pub fn consume(&mut self, count: usize) {
        let mut bytes = &self.buffer[self.start..self.end][..count];
        while let Some(at) = find_line_end(bytes) {
            let ends_crlf = at == 0 && self.after_cr && bytes[at] == b'\n';
            self.line += u64::from(!ends_crlf);
            self.column = 1;
            self.after_cr = bytes[at] == b'\r';
            bytes = &bytes[at + 1..];
        }
        self.column += bytes.len() as u64;
        self.after_cr &= bytes.is_empty();
        self.start += count;
    }

    /// Appends the next byte, which was looked at and is no line end, to `text`.
    pub fn take(&mut self, text: &mut Vec<u8>) {
        text.push(self.buffer[self.start]);
        self.start += 1;
        self.column += 1;
        self.after_cr = false;
    }

    /// Appends the bytes before the first one that `find_stop` finds to `text`, the text of the record that begins in `line`.
    /// Returns that byte without consuming it; `None` at the end.
    pub fn take_until(
        &mut self,
        find_stop: impl Fn(&[u8]) -> Option<usize>,
        text: &mut Vec<u8>,
        line: u64,
    ) -> Result<Option<u8>, LoadError> {
        loop {
            let ahead = self.ahead(1)?;
            let count = find_stop(ahead).unwrap_or(ahead.len());
            let next = ahead.get(count).copied();
            if text.len() + count > RECORD_BYTES_MAX {
                let what = format!(
                    "the record has more than {RECORD_BYTES_MAX} bytes; look for a missing quote, bracket or line end"
                );
                return Err(self.malformed(line, what));
            }
            text.extend_from_slice(&ahead[..count]);
            self.consume(count);
            if next.is_some() || count == 0 {
                return Ok(next);
            }
        }
    }

    /// Returns the first byte that is not `skipped` without consuming it; `None` at the end.
    pub fn skip_while(&mut self, skipped: impl Fn(u8) -> bool) -> Result<Option<u8>, LoadError> {
        loop {
            let ahead = self.ahead(1)?;
            let count = ahead.iter().take_while(|byte| skipped(**byte)).count();
            let next = ahead.get(count).copied();
            self.consume(count);
            if next.is_some() || count == 0 {
                return Ok(next);
            }
        }
    }

    /// Returns whether there was a mark. Files that were joined have one at the start of each part.
    pub fn skip_byte_order_mark(&mut self) -> Result<bool, LoadError> {
        let found =
            self.peek()? == Some(BYTE_ORDER_MARK[0]) && self.ahead(BYTE_ORDER_MARK.len())?.starts_with(BYTE_ORDER_MARK);
        if found {
            self.start += BYTE_ORDER_MARK.len();
        }
        Ok(found)
    }

    /// Reads compressed data to its end, where its checksum is.
    pub fn verify(mut self) -> Result<(), LoadError> {
        if self.was_compressed {
            self.skip_while(|_| true)?;
        }
        Ok(())
    }

    /// Checks the encoding of `text`, which begins in `line`.
    pub fn utf8<'a>(&self, text: &'a [u8], line: u64) -> Result<&'a str, LoadError> {
        std::str::from_utf8(text).map_err(|error| {
            let (before, rest) = text.split_at(error.valid_up_to());
            let what = format!(
                "the text is not UTF-8 (byte 0x{:02X}); if it is Latin-1 or Windows-1252, convert the file with \
                 `iconv -f cp1252 -t utf-8`",
                rest[0]
            );
            self.malformed(line + line_ends(before), what)
        })
    }

    pub fn malformed(&self, line: u64, what: impl Into<String>) -> LoadError {
        LoadError::Malformed { file: self.file.to_string(), line, what: what.into() }
    }

    pub fn unknown_format(&self, cause: String) -> LoadError {
        LoadError::UnknownFormat { file: self.file.to_string(), cause }
    }

    /// Unless the user has allowed the `risk`, the error is `what` with the flag that does so.
    pub fn check_allowed(&self, risk: Risk, what: &str) -> Result<(), String> {
        if self.allowed.contains(&risk) {
            return Ok(());
        }
        let value = risk.to_possible_value().expect("no value is hidden");
        Err(format!("{what}, or give --allow {}", value.get_name()))
    }

    /// Notes a warning, unless this input had it before. `what` must not differ from record to record.
    pub fn warn(&mut self, line: u64, what: &str) {
        let what =
            if self.warnings.len() < WARNINGS_MAX { what } else { "further warnings about this file are left out" };
        if self.warnings.iter().all(|(_, earlier)| earlier != what) {
            self.warnings.push((line, what.to_owned()));
        }
    }

    /// The warnings since the last call.
    pub fn take_warnings(&mut self) -> impl Iterator<Item = String> {
        let taken = std::mem::replace(&mut self.warnings_taken, self.warnings.len());
        let file = &self.file;
        self.warnings[taken..].iter().map(move |(line, what)| format!("{file}, line {line}: {what}"))
    }
}

fn line_ends(text: &[u8]) -> u64 {
    let count = text.iter().filter(|byte| is_line_end(**byte)).count();
    (count - text.windows(2).filter(|pair| *pair == b"\r\n").count()) as u64
}

fn read_error(file: &str, line: u64, source: io::Error) -> LoadError {
    let file = file.to_owned();
    if source.kind() == ErrorKind::Unsupported {
        LoadError::UnknownFormat { file, cause: source.to_string() }
    } else if source.kind() == ErrorKind::InvalidData {
        LoadError::Malformed { file, line, what: source.to_string() }
    } else {
        LoadError::Io { what: "read", file, source }
    }
}
