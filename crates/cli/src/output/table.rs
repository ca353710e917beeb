//! Tables without borders.

use std::fmt::{Display, Write};

use understudy_types::text::{is_plain_ascii, one_line};
use unicode_width::UnicodeWidthStr;

const GAP: usize = 2;

/// A column is a header with the function that gives its cell for a row:
///
/// ```text
/// Table::of(&leases).text("LEASE", |lease| lease.id).number("TTL", |lease| duration_text(lease.ttl)).render()
/// ```
#[must_use]
pub struct Table<'a, Row> {
    rows: Vec<&'a Row>,
    columns: Vec<Column>,
}

#[derive(Default)]
struct Column {
    /// The header, followed by all cells.
    texts: String,
    cells: Vec<Cell>,
    width: usize,
    is_right_aligned: bool,
}

struct Cell {
    bytes: std::ops::Range<usize>,
    width: usize,
}

impl Column {
    fn push(&mut self, cell: impl Display) {
        let start = self.texts.len();
        write!(self.texts, "{cell}").expect("writing to a string does not fail");

        // A long value is cut, and ends with an ellipsis.
        let text = &self.texts[start..];
        let whole = text.strip_suffix('…').unwrap_or(text);
        let mut width = whole.len() + usize::from(whole.len() < text.len());
        if !is_plain_ascii(whole.as_bytes()) {
            let escaped = one_line(&self.texts.split_off(start));
            width = escaped.width();
            self.texts += &escaped;
        }
        self.width = self.width.max(width);
        self.cells.push(Cell { bytes: start..self.texts.len(), width });
    }
}

impl<'a, Row> Table<'a, Row> {
    pub fn of(rows: impl IntoIterator<Item = &'a Row>) -> Self {
        Self { rows: rows.into_iter().collect(), columns: Vec::new() }
    }

    /// Adds a column that is aligned to the left.
    pub fn text<T: Display>(self, header: &str, cell: impl Fn(&'a Row) -> T) -> Self {
        self.column(header, false, cell)
    }

    /// Adds a column that is aligned to the right.
    pub fn number<T: Display>(self, header: &str, cell: impl Fn(&'a Row) -> T) -> Self {
        self.column(header, true, cell)
    }

    fn column<T: Display>(mut self, header: &str, is_right_aligned: bool, cell: impl Fn(&'a Row) -> T) -> Self {
        let mut column = Column { is_right_aligned, ..Column::default() };
        column.push(header);
        self.rows.iter().for_each(|row| column.push(cell(row)));
        self.columns.push(column);
        self
    }

    /// Keeps the column that was added last only if `is_shown`.
    pub fn only_if(mut self, is_shown: bool) -> Self {
        if !is_shown {
            self.columns.pop();
        }
        self
    }

    /// The lines of the table, without trailing blanks.
    pub fn render(self) -> String {
        let width: usize = self.columns.iter().map(|column| column.width + GAP).sum();
        let blanks = " ".repeat(width);
        let mut text = String::new();
        for row in 0..=self.rows.len() {
            let start = text.len();
            let mut indent = 0;
            for column in self.columns.iter().filter(|column| column.width > 0) {
                let cell = &column.cells[row];
                let padding = column.width - cell.width;
                let before = if column.is_right_aligned { padding } else { 0 };
                text += &blanks[..indent + before];
                text += &column.texts[cell.bytes.clone()];
                indent = padding - before + GAP;
            }
            text.truncate(start + text[start..].trim_end().len());
            text.push('\n');
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_aligned_to_the_right() {
        let table = Table::of(&[("a", 7), ("bcdef", 12_345)]).text("NAME", |row| row.0).number("BYTES", |row| row.1);
        assert_eq!(table.render(), "NAME   BYTES\na          7\nbcdef  12345\n");
    }

    #[test]
    fn text_of_users_stays_in_its_cell() {
        let table = Table::of(&["a\nb\x1b[2J"]).text("LABEL", |label| label).text("NODE", |_| "n1");
        assert_eq!(table.render(), "LABEL        NODE\na\\nb\\x1b[2J  n1\n");
    }

    #[test]
    fn a_condition_concerns_only_the_column_before_it() {
        let table = Table::of(&[1]).text("A", |row| row).only_if(true).text("B", |_| 2).only_if(false).text("C", |_| 3);
        assert_eq!(table.render(), "A  C\n1  3\n");
    }
}
