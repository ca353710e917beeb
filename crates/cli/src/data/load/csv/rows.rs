//! Reads the rows of a table.
//!
//! The reader of the `csv` crate is not used, because it accepts any text: after a quote that is never closed, it returns the
//! rest of the file as one cell.

use csv::StringRecord;
use memchr::{memchr, memchr_iter, memchr3};

use super::psql;
use crate::data::load::LoadError;
use crate::data::load::input::{Input, find_line_end, is_line_end};

/// The maximum number of cells in a row, which is that of Excel.
pub const CELLS_MAX: usize = 16_384;

/// How the cells of a table are separated.
#[derive(Debug, Clone, Copy)]
pub struct Dialect {
    pub separator: u8,
    /// A space follows each separator of the header, so spaces at the start of a cell are not part of it.
    pub is_padded: bool,
    pub style: Style,
}

/// What has written a table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Style {
    /// Read as CSV, up to the first row that looks like [`Self::PsqlText`].
    Unknown,
    /// The header has quotes, or `--format` says that it is CSV.
    Quoted,
    PsqlText,
    PsqlCsv,
}

impl Style {
    pub fn default_separator(self) -> u8 {
        if self == Self::PsqlText { b'\t' } else { b',' }
    }

    pub fn is_psql(self) -> bool {
        matches!(self, Self::PsqlText | Self::PsqlCsv)
    }
}

#[derive(Default)]
pub struct Row {
    /// The first line of the row.
    pub line: u64,
    pub cells: StringRecord,
    /// The indexes of the cells that psql has written for NULL. They are empty.
    pub nulls: Vec<usize>,
    /// The row follows a byte order mark, so it is the first one of a file that was appended.
    pub begins_file: bool,
}

/// All rows use the same buffers.
pub struct Rows {
    pub dialect: Dialect,
    /// The row that was read last.
    pub row: Row,
    /// That row as it was written, without the spaces that belong to no cell.
    text: Vec<u8>,
    /// Where each cell ends in `text`. A separator follows all but the last one.
    ends: Vec<usize>,
}

impl Rows {
    pub fn new(dialect: Dialect) -> Self {
        Self { dialect, row: Row::default(), text: Vec::new(), ends: Vec::new() }
    }

    /// Moves to the next row that is not empty. Returns `false` at the end.
    pub fn advance(&mut self, input: &mut Input) -> Result<bool, LoadError> {
        while input.skip_while(is_line_end)?.is_some() {
            let Dialect { separator, style, .. } = self.dialect;
            let line = input.line();
            self.row.line = line;
            self.row.begins_file = !style.is_psql() && input.skip_byte_order_mark()?;
            self.row.cells.clear();
            self.row.nulls.clear();
            self.read_text(input, line)?;
            let text = &self.text[..];
            if style.is_psql() && text == psql::END {
                continue;
            }

            if style.is_psql() {
                psql::check_for_edits(text, input, line)?;
            }
            if style == Style::PsqlText {
                return psql::split(text, separator, input, &mut self.row).map(|()| true);
            }
            if style == Style::Unknown && psql::is_misread(text, separator) {
                let what =
                    "the backslashes or quotes of this row can be read in two ways; for CSV or TSV, give --format csv";
                return Err(input.malformed(line, format!("{what}; {}", psql::ADVICE)));
            }

            let text = input.utf8(text, line)?;
            let mut start = 0;
            for &end in &self.ends {
                if style == Style::PsqlCsv && start == end {
                    self.row.nulls.push(self.row.cells.len());
                }
                match &text[start..end] {
                    cell if cell.starts_with('"') => self.row.cells.push_field(&unquoted(cell)),
                    cell => self.row.cells.push_field(cell),
                }
                start = end + 1;
            }
            if style.is_psql() || self.row.cells.iter().any(|cell| !cell.trim_ascii().is_empty()) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Reads a row up to its line end.
    fn read_text(&mut self, input: &mut Input, line: u64) -> Result<(), LoadError> {
        let Self { dialect: Dialect { separator, is_padded, style }, ref mut text, ref mut ends, .. } = *self;
        text.clear();
        ends.clear();
        if style == Style::PsqlText {
            input.take_until(find_line_end, text, line)?;
            return Ok(());
        }

        let is_strict = style == Style::PsqlCsv;
        let find_end = |bytes: &[u8]| {
            let end = memchr3(separator, b'\n', b'\r', bytes);
            if is_strict { memchr(b'"', &bytes[..end.unwrap_or(bytes.len())]).or(end) } else { end }
        };
        for _ in 0..CELLS_MAX {
            let first = if is_padded { input.skip_while(|byte| byte == b' ')? } else { input.peek()? };
            let next = if first == Some(b'"') {
                quoted_cell(input, text, line)?;
                input.skip_while(|byte| !is_strict && byte == b' ')?
            } else {
                input.take_until(find_end, text, line)?
            };
            ends.push(text.len());
            match next {
                Some(byte) if byte == separator => input.take(text),
                Some(b'\n' | b'\r') | None => return Ok(()),
                Some(b'"') if is_strict => {
                    return Err(
                        input.malformed(line, "psql writes no quote within a cell without quotes; check --format")
                    );
                }
                Some(_) => {
                    let what = "text follows a closing quote; put the whole cell in quotes, and double those in it";
                    return Err(input.malformed(line, what));
                }
            }
        }
        Err(too_many_cells(input, line))
    }
}

pub fn too_many_cells(input: &Input, line: u64) -> LoadError {
    input.malformed(line, format!("the row has more than {CELLS_MAX} cells"))
}

/// The value of a cell that [`quoted_cell`] has read. Its inner quotes come in pairs.
fn unquoted(cell: &str) -> String {
    let inner = &cell[1..cell.len() - 1];
    let mut value = String::with_capacity(inner.len());
    let mut start = 0;
    for pair in memchr_iter(b'"', inner.as_bytes()).step_by(2) {
        value.push_str(&inner[start..pair]);
        start = pair + 1;
    }
    value + &inner[start..]
}

/// Appends a cell that begins with a quote to `text`.
fn quoted_cell(input: &mut Input, text: &mut Vec<u8>, line: u64) -> Result<(), LoadError> {
    while input.peek()? == Some(b'"') {
        input.take(text);
        if input.take_until(|bytes| memchr(b'"', bytes), text, line)?.is_none() {
            return Err(input.malformed(line, "a quote is never closed; the file may be incomplete"));
        }
        input.take(text);
    }
    Ok(())
}
