//! Reads the rows of a table.
//!
//! The `csv` crate accepts any text: after a quote that is never closed, it returns the rest of the file as one cell. So
//! each row is delimited and checked here, and then handed to the crate.

use std::collections::VecDeque;

use csv::{ReaderBuilder, StringRecord};

use super::psql;
use crate::data::load::LoadError;
use crate::data::load::input::{Input, is_line_end};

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

/// The buffers of a row begin with this much room, so that they rarely grow.
const USUAL_ROW_BYTES_MAX: usize = 256;
const USUAL_CELLS_MAX: usize = 4;

pub struct Row {
    /// The first line of the row.
    pub line: u64,
    pub cells: StringRecord,
    /// The indexes of the cells that are NULL in psql's text format. They are empty.
    pub nulls: Vec<usize>,
    /// The row follows a byte order mark, so it is the first one of a file that was appended.
    pub begins_file: bool,
}

pub struct Rows {
    pub dialect: Dialect,
    reader: csv::Reader<VecDeque<u8>>,
}

impl Rows {
    pub fn new(dialect: Dialect) -> Self {
        let mut builder = ReaderBuilder::new();
        builder.delimiter(dialect.separator).has_headers(false).flexible(true);
        Self { dialect, reader: builder.from_reader(VecDeque::new()) }
    }

    /// The next row that is not empty; `None` at the end.
    pub fn next(&mut self, input: &mut Input) -> Result<Option<Row>, LoadError> {
        while input.skip_while(is_line_end)?.is_some() {
            let Dialect { separator, style, .. } = self.dialect;
            let begins_file = !style.is_psql() && input.skip_byte_order_mark()?;
            let line = input.line();
            let text = self.row_text(input, line)?;
            let is_no_row =
                if style.is_psql() { text == psql::END } else { text.iter().all(|byte| *byte == separator) };
            if is_no_row {
                continue;
            }

            if style.is_psql() {
                psql::check_for_edits(&text, input, line)?;
            }
            if style == Style::PsqlText {
                return psql::row(&text, separator, input, line).map(Some);
            }
            if style == Style::Unknown && psql::is_misread(&text, separator) {
                let what =
                    "the backslashes or quotes of this row can be read in two ways; for CSV or TSV, give --format csv";
                return Err(input.malformed(line, format!("{what}; {}", psql::ADVICE)));
            }

            let text = input.utf8(text, line)?;
            self.reader.get_mut().extend(text.as_bytes());
            self.reader.get_mut().push_back(b'\n');
            let mut cells = StringRecord::with_capacity(text.len() + 1, USUAL_CELLS_MAX);
            self.reader.read_record(&mut cells).map_err(|error| input.malformed(line, error.to_string()))?;
            if style.is_psql() || cells.iter().any(|cell| !cell.trim_ascii().is_empty()) {
                return Ok(Some(Row { line, cells, nulls: Vec::new(), begins_file }));
            }
        }
        Ok(None)
    }

    /// Reads a row up to its line end, without the spaces that belong to no cell.
    fn row_text(&self, input: &mut Input, line: u64) -> Result<Vec<u8>, LoadError> {
        let Dialect { separator, is_padded, style } = self.dialect;
        let mut text = Vec::with_capacity(USUAL_ROW_BYTES_MAX);
        if style == Style::PsqlText {
            input.take_until(is_line_end, &mut text, line)?;
            return Ok(text);
        }

        for _ in 0..CELLS_MAX {
            let is_strict = style == Style::PsqlCsv;
            let ends_cell = |byte| byte == separator || is_line_end(byte) || (is_strict && byte == b'"');
            let next = match input.skip_while(|byte| is_padded && byte == b' ')? {
                Some(b'"') => {
                    quoted_cell(input, &mut text, line)?;
                    input.skip_while(|byte| !is_strict && byte == b' ')?
                }
                _ => input.take_until(ends_cell, &mut text, line)?,
            };
            match next {
                Some(byte) if byte == separator => input.take(&mut text),
                Some(b'\n' | b'\r') | None => return Ok(text),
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

/// Appends a cell that begins with a quote to `text`.
fn quoted_cell(input: &mut Input, text: &mut Vec<u8>, line: u64) -> Result<(), LoadError> {
    while input.peek()? == Some(b'"') {
        input.take(text);
        if input.take_until(|byte| byte == b'"', text, line)?.is_none() {
            return Err(input.malformed(line, "a quote is never closed; the file may be incomplete"));
        }
        input.take(text);
    }
    Ok(())
}
