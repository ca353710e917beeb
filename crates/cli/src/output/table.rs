//! Tables without borders.

use std::fmt::Display;

use comfy_table::{Cell, CellAlignment, presets};
use understudy_types::text::one_line;

/// A column is a header with the function that gives its cell for a row:
///
/// ```text
/// Table::of(&leases).text("LEASE", |lease| lease.id).number("TTL", |lease| duration_text(lease.ttl)).render()
/// ```
#[must_use]
pub struct Table<'a, Row> {
    rows: Vec<&'a Row>,
    /// Each begins with its header.
    columns: Vec<Vec<Cell>>,
}

impl<'a, Row> Table<'a, Row> {
    pub fn of(rows: impl IntoIterator<Item = &'a Row>) -> Self {
        Self { rows: rows.into_iter().collect(), columns: Vec::new() }
    }

    /// Adds a column that is aligned to the left.
    pub fn text<T: Display>(self, header: &str, cell: impl Fn(&'a Row) -> T) -> Self {
        self.column(header, CellAlignment::Left, cell)
    }

    /// Adds a column that is aligned to the right.
    pub fn number<T: Display>(self, header: &str, cell: impl Fn(&'a Row) -> T) -> Self {
        self.column(header, CellAlignment::Right, cell)
    }

    fn column<T: Display>(mut self, header: &str, alignment: CellAlignment, cell: impl Fn(&'a Row) -> T) -> Self {
        let texts = self.rows.iter().map(|row| one_line(&cell(row).to_string()));
        let texts = std::iter::once(header.to_owned()).chain(texts);
        self.columns.push(texts.map(|text| Cell::new_owned(text).set_alignment(alignment)).collect());
        self
    }

    /// Keeps the column that was added last only if `is_shown`.
    pub fn only_if(mut self, is_shown: bool) -> Self {
        if !is_shown {
            self.columns.pop();
        }
        self
    }

    /// The lines of the table, without trailing blanks and common indentation.
    pub fn render(self) -> String {
        let mut table = comfy_table::Table::new();
        table.load_style(presets::NOTHING);

        let mut columns: Vec<_> = self.columns.into_iter().map(Vec::into_iter).collect();
        let mut next_row = || columns.iter_mut().filter_map(Iterator::next).collect::<Vec<Cell>>();
        table.set_header(next_row());
        for _ in &self.rows {
            table.add_row(next_row());
        }

        let lines: Vec<String> = table.lines().map(|line| line.trim_end().to_owned()).collect();
        let indent = lines.iter().map(|line| line.len() - line.trim_start().len()).min().unwrap_or(0);
        lines.iter().map(|line| format!("{}\n", line.get(indent..).unwrap_or_default())).collect()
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
