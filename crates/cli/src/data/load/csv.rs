//! Parses CSV and TSV. The first row names the columns: `key` or `key_base64`, and `value` or `value_base64`.

mod rows;

use csv::StringRecord;
use understudy_types::text::shown;

use crate::data::dump::format::Record;
use crate::data::load::LoadError;
pub use crate::data::load::csv::rows::Dialect;
use crate::data::load::csv::rows::{Row, Rows};
use crate::data::load::input::Input;
use crate::data::load::source::Parsed;

/// The separators that are recognized without Excel's line `sep=`.
pub const SEPARATORS: [u8; 3] = *b",;\t";

/// The dialect of a table whose header is `line`; `None` if this is no header with one of the `separators`.
pub fn dialect_of_header(line: &[u8], separators: &[u8]) -> Option<Dialect> {
    let line = String::from_utf8_lossy(line);
    separators.iter().find_map(|&separator| {
        let cells: Vec<&str> = line.split(char::from(separator)).collect();
        let has = |name| cells.iter().any(|cell| is_base64_column(cell.trim().trim_matches('"'), name).is_some());
        let is_padded = cells[1..].iter().all(|cell| cell.is_empty() || cell.starts_with(' '));
        (has("key") && has("value")).then_some(Dialect { separator, is_padded })
    })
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
    match title.trim().to_ascii_lowercase().strip_prefix(name)? {
        "" => Some(false),
        "_base64" | " base64" | "-base64" => Some(true),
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
        let cell = cells.get(self.index).map(str::to_owned);
        if self.is_base64 { (None, cell) } else { (cell, None) }
    }
}

pub struct Csv {
    rows: Rows,
    columns: Columns,
}

/// What a header says. A file that was appended has its own.
struct Columns {
    /// The number of cells of the header.
    cells: usize,
    /// The number of columns up to the last one that has a name.
    width: usize,
    key: Column,
    value: Column,
}

impl Csv {
    /// Reads the header, at which `input` stands.
    pub fn new(input: &mut Input, dialect: Dialect) -> Result<Self, LoadError> {
        let mut rows = Rows::new(dialect);
        let line = input.line();
        let header = rows.next(input)?.map(|row| row.cells).unwrap_or_default();
        Ok(Self { rows, columns: Columns::new(input, &header, line)? })
    }

    /// The next record; `None` at the end.
    pub fn next(&mut self, input: &mut Input) -> Result<Option<Parsed>, LoadError> {
        while let Some(Row { line, cells, begins_file }) = self.rows.next(input)? {
            if ["key", "value"].iter().all(|name| Column::find(&cells, name).is_ok()) {
                if begins_file {
                    self.columns = Columns::new(input, &cells, line)?;
                    continue;
                }
                input.warn(line, "this row looks like a header, and is loaded as a record");
            }
            let (key, value) = self.columns.record(&cells).map_err(|what| input.malformed(line, what))?;
            if !self.columns.key.is_base64 && key.trim_ascii() != key {
                input.warn(line, "keys that begin or end with a space are loaded with it");
            }
            if cells.get(0).is_some_and(|cell| cell.starts_with('#')) {
                input.warn(line, "rows below the header that begin with # are loaded as records");
            }
            return Ok(Some(Parsed { key, value: value.into(), ttl: None, line }));
        }
        Ok(None)
    }
}

impl Columns {
    fn new(input: &mut Input, header: &StringRecord, line: u64) -> Result<Self, LoadError> {
        let find = |name| Column::find(header, name).map_err(|what| input.malformed(line, what));
        let (key, value) = (find("key")?, find("value")?);
        let width = used_width(header);
        let ignored =
            header.iter().take(width).enumerate().filter(|(index, _)| ![key.index, value.index].contains(index));
        let ignored: Vec<String> = ignored.map(|(_, title)| format!("\"{}\"", title.trim())).collect();
        if !ignored.is_empty() {
            input.warn(line, &format!("these columns are not loaded: {}", shown(&ignored.join(", "))));
        }
        Ok(Self { cells: header.len(), width, key, value })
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
        if cells.as_slice().contains('\0') {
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
