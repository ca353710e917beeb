//! Parses CSV and TSV. The first row names the columns: `key` or `key_base64`, and `value` or `value_base64`.

mod psql;
mod rows;
pub mod title;

use std::time::Duration;

use csv::StringRecord;
use memchr::memchr;
use understudy_types::text::shown;

use crate::data::dump::format::{Record, parse_ttl};
use crate::data::load::LoadError;
use crate::data::load::args::Risk;
pub use crate::data::load::csv::rows::{Dialect, Style};
use crate::data::load::csv::rows::{Row, Rows};
use crate::data::load::encoding::Base64Parts;
use crate::data::load::input::Input;
use crate::data::load::source::ParsedRecord;

/// The separators that are recognized without Excel's line `sep=`.
pub const SEPARATORS: [u8; 3] = *b",;\t";

/// The dialect of a table whose header is `line`; `None` if this is no header with one of the `separators`.
pub fn dialect_of_header(line: &[u8], separators: &[u8]) -> Option<Dialect> {
    let line = String::from_utf8_lossy(line);
    separators.iter().find_map(|&separator| {
        let cells = split(&line, separator);
        // A line with a tab between its words is a row of TSV, whatever its cells contain.
        if cells.iter().any(|cell| split(cell.trim(), b'\t').len() > 1) {
            return None;
        }

        let has = |name| cells.iter().any(|cell| is_base64_column(cell.trim().trim_matches('"'), name).is_some());
        let is_padded = cells[1..].iter().all(|cell| cell.is_empty() || cell.starts_with(' '));
        let style = if line.contains('"') { Style::Quoted } else { Style::Unknown };
        (has("key") && has("value")).then_some(Dialect { separator, is_padded, style })
    })
}

/// Splits at the separators that are not in quotes.
fn split(line: &str, separator: u8) -> Vec<&str> {
    let mut is_quoted = false;
    let mut cell_has_quotes = None;
    let ends_cell = |character: char| {
        if character == char::from(separator) && !is_quoted {
            cell_has_quotes = None;
            return true;
        }
        // Only a cell that begins with a quote gives quotes a meaning.
        if character != ' ' && *cell_has_quotes.get_or_insert(character == '"') {
            is_quoted ^= character == '"';
        }
        false
    };
    line.split(ends_cell).collect()
}

/// The separator that a line such as `sep=;` announces.
pub fn announced_separator(line: &[u8]) -> Option<u8> {
    let (word, rest) = line.strip_prefix(b"\"").unwrap_or(line).split_at_checked(4)?;
    let separator =
        rest.first().copied().filter(|byte| *byte == b'\t' || (byte.is_ascii_punctuation() && *byte != b'"'));
    separator.filter(|_| word.eq_ignore_ascii_case(b"sep="))
}

/// Whether `title` is that of the column `name` in base64 or as text; `None` if it is another column.
fn is_base64_column(title: &str, name: &str) -> Option<bool> {
    let (start, rest) = title.trim().split_at_checked(name.len())?;
    if !start.eq_ignore_ascii_case(name) {
        return None;
    }
    match rest.as_bytes() {
        [] => Some(false),
        [b'_' | b' ' | b'-', word @ ..] if word.eq_ignore_ascii_case(b"base64") => Some(true),
        _ => None,
    }
}

#[derive(Clone, Copy)]
struct Column {
    index: usize,
    is_base64: bool,
}

impl Column {
    fn find(header: &StringRecord, name: &str) -> Result<Self, String> {
        let column = |(index, title)| is_base64_column(title, name).map(|is_base64| Self { index, is_base64 });
        match header.iter().enumerate().filter_map(column).collect::<Vec<_>>()[..] {
            [column] => Ok(column),
            [] => Err(format!("the header has no column {name}")),
            _ => Err(format!("the header has several columns for the {name}; keep one")),
        }
    }

    /// The cell as text, or in base64.
    fn cell(self, cells: &StringRecord) -> (Option<String>, Option<String>) {
        let cell = cells.get(self.index);
        // PostgreSQL breaks the lines of base64.
        if self.is_base64 {
            (None, cell.map(|cell| cell.replace(['\r', '\n'], "")))
        } else {
            (cell.map(str::to_owned), None)
        }
    }
}

pub struct Csv {
    rows: Rows,
    columns: Columns,
    has_header: bool,
    /// `--format` was given, so what needs a guess is refused.
    is_named: bool,
}

/// What a header says. A file that was appended has its own.
struct Columns {
    /// The number of cells of the header.
    cells: usize,
    /// The number of columns up to the last one that has a name.
    width: usize,
    key: Column,
    value: Column,
    /// The index of `ttl_ms`.
    ttl: Option<usize>,
}

impl Csv {
    /// Reads the header, at which `input` stands.
    pub fn new(input: &mut Input, dialect: Dialect, is_named: bool) -> Result<Self, LoadError> {
        let style = if is_named && dialect.style == Style::Unknown { Style::Quoted } else { dialect.style };
        let mut rows = Rows::new(Dialect { style, ..dialect });
        let line = input.line();
        rows.advance(input)?;
        Ok(Self { columns: Columns::new(input, &rows.row.cells, line)?, rows, has_header: true, is_named })
    }

    /// A table of psql with the key and the value as its only columns.
    pub fn without_header(input: &mut Input, style: Style) -> Self {
        input.warn(input.line(), "this row does not name the columns key and value, so it is loaded as a record");

        let separator = style.default_separator();
        let [key, value] = [0, 1].map(|index| Column { index, is_base64: false });
        let columns = Columns { cells: 2, width: 2, key, value, ttl: None };
        Self {
            rows: Rows::new(Dialect { separator, is_padded: false, style }),
            columns,
            has_header: false,
            is_named: true,
        }
    }

    /// Of the last record.
    pub fn base64_parts(&self) -> Base64Parts {
        Base64Parts { key: self.columns.key.is_base64, value: self.columns.value.is_base64 }
    }

    /// The next record; `None` at the end.
    pub fn next(&mut self, input: &mut Input) -> Result<Option<ParsedRecord>, LoadError> {
        let mut record = self.next_record(input);
        if let Err(LoadError::Malformed { what, .. }) = &mut record
            && !what.ends_with(psql::ADVICE)
            && matches!(self.rows.dialect, Dialect { separator: b'\t', style: Style::Unknown, .. })
        {
            *what = format!("{what}; {}", psql::ADVICE);
        }
        record
    }

    fn next_record(&mut self, input: &mut Input) -> Result<Option<ParsedRecord>, LoadError> {
        while self.rows.advance(input)? {
            let Row { line, ref cells, ref nulls, begins_file } = self.rows.row;
            if !self.has_header && cells.len() != self.columns.cells {
                let what = "without a header that names key and value, a row needs exactly two cells and the default separator";
                return Err(input.malformed(line, what));
            }
            if self.rows.dialect.style.is_psql() && cells.len() != self.columns.cells {
                let what = format!(
                    "the header has {} cells, but the row has {}; check --format",
                    self.columns.cells,
                    cells.len()
                );
                return Err(input.malformed(line, what));
            }

            let names_one =
                |name: &&str| cells.iter().filter(|cell| is_base64_column(cell, name).is_some()).count() == 1;
            if ["key", "value"].iter().all(names_one) {
                if begins_file {
                    self.columns = Columns::new(input, cells, line)?;
                    continue;
                }
                let what = "this row looks like a header; if files were joined, load them one by one";
                input.check_allowed(Risk::HeaderRows, what).map_err(|what| input.malformed(line, what))?;
            } else if begins_file && self.is_named {
                let what = "the row begins with a byte order mark, but is no header; remove the mark, or put its cell in quotes";
                return Err(input.malformed(line, what));
            } else if begins_file {
                input.warn(
                    line,
                    "a byte order mark at the start of a row is dropped; to keep it, put its cell in quotes",
                );
            }

            if nulls.contains(&self.columns.key.index) || nulls.contains(&self.columns.value.index) {
                let what = "the key or the value is NULL, and would be loaded as an empty text; leave such rows out";
                input.check_allowed(Risk::EmptyValues, what).map_err(|what| input.malformed(line, what))?;
            }

            let (key, value) = self.columns.record(cells).map_err(|what| input.malformed(line, what))?;
            if !self.columns.key.is_base64 && key.trim_ascii() != key {
                input.warn(line, "keys that begin or end with a space are loaded with it");
            }
            if cells.get(0).is_some_and(|cell| cell.starts_with('#')) {
                input.warn(line, "rows below the header that begin with # are loaded as records");
            }
            let ttl = self.columns.ttl(cells).map_err(|what| input.malformed(line, what))?;
            return Ok(Some(ParsedRecord { key, value, ttl, line }));
        }
        Ok(None)
    }
}

impl Columns {
    fn new(input: &mut Input, header: &StringRecord, line: u64) -> Result<Self, LoadError> {
        let find = |name| Column::find(header, name).map_err(|what| input.malformed(line, what));
        let (key, value) = (find("key")?, find("value")?);
        let width = used_width(header);

        let ttl = header.iter().position(|title| title.trim().eq_ignore_ascii_case("ttl_ms"));
        let loaded = [Some(key.index), Some(value.index), ttl];
        let ignored = header.iter().take(width).enumerate().filter(|(index, _)| !loaded.contains(&Some(*index)));
        let ignored: Vec<String> = ignored.map(|(_, title)| format!("\"{}\"", title.trim())).collect();
        if !ignored.is_empty() {
            input.warn(line, &format!("these columns are not loaded: {}", shown(&ignored.join(", "))));
        }
        Ok(Self { cells: header.len(), width, key, value, ttl })
    }

    fn ttl(&self, cells: &StringRecord) -> Result<Option<Duration>, String> {
        let text = self.ttl.and_then(|index| cells.get(index)).map(str::trim).filter(|text| !text.is_empty());
        text.map(parse_ttl).transpose()
    }

    fn record(&self, cells: &StringRecord) -> Result<(Vec<u8>, Vec<u8>), String> {
        let (count, width) = (cells.len(), self.width);
        // After a split cell, an empty last column leaves one more empty cell, which must not pass for padding.
        let ends_with_ignored = self.key.index.max(self.value.index) + 1 < width;
        if used_width(cells) > width || (ends_with_ignored && count > self.cells) {
            return Err(format!(
                "the row has {count} cells, but the header has {width}; put a cell that contains the separator in quotes"
            ));
        }
        if count <= self.key.index.max(self.value.index) {
            return Err(format!("the row has only {count} of {width} cells; is the separator that of the header?"));
        }
        if memchr(0, cells.as_slice().as_bytes()).is_some() {
            return Err("the row has zero bytes, so the file may be damaged; give binary data in base64".to_owned());
        }
        let ((key, key_base64), (value, value_base64)) = (self.key.cell(cells), self.value.cell(cells));
        Record { key, key_base64, value, value_base64 }.decode()
    }
}

/// The number of cells without the empty ones at the end.
fn used_width(cells: &StringRecord) -> usize {
    cells.len() - cells.iter().rev().take_while(|cell| cell.trim_ascii().is_empty()).count()
}

#[cfg(test)]
mod tests;
