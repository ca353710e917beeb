//! Reads an input as numbered lines.

use memchr::memchr;

use crate::data::load::LoadError;
use crate::data::load::input::{Input, find_line_end, is_line_end};

/// A file without a line feed in so many bytes may have carriage returns as its line ends.
const FIRST_LINE_BYTES_MAX: usize = 64 << 10;

/// A line without its line ending.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Line {
    /// Counted from 1.
    pub number: u64,
    pub text: Vec<u8>,
}

impl Line {
    /// Whether the line contains only whitespace.
    pub fn is_blank(&self) -> bool {
        self.text.iter().all(u8::is_ascii_whitespace)
    }
}

/// A single carriage return ends a line only in a file that has no line feeds. In other files it is part of the text.
#[derive(Debug, Clone, Copy)]
pub struct Lines {
    cr_ends_lines: bool,
}

impl Lines {
    pub fn of(input: &mut Input) -> Result<Self, LoadError> {
        let has_lf = input.find(0, FIRST_LINE_BYTES_MAX, |byte| byte == b'\n')?.is_some();
        Ok(Self { cr_ends_lines: !has_lf && input.find(0, FIRST_LINE_BYTES_MAX, is_line_end)?.is_some() })
    }

    pub fn ends_at(self, byte: u8) -> bool {
        byte == b'\n' || (self.cr_ends_lines && byte == b'\r')
    }

    /// The next line; `None` at the end.
    pub fn next(self, input: &mut Input) -> Result<Option<Line>, LoadError> {
        let (number, mut text) = (input.line(), Vec::new());
        let find_end = |bytes: &[u8]| if self.cr_ends_lines { find_line_end(bytes) } else { memchr(b'\n', bytes) };
        match input.take_until(find_end, &mut text, number)? {
            None if text.is_empty() => return Ok(None),
            None => {}
            Some(end) => {
                input.consume(1);
                if end == b'\r' && input.peek()? == Some(b'\n') {
                    input.consume(1);
                }
            }
        }
        text.pop_if(|last| *last == b'\r');
        Ok(Some(Line { number, text }))
    }
}
