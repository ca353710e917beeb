//! The only code that knows the format of `--output`.

use std::io::{self, Write};

use clap::ValueEnum;
use clap::builder::PossibleValue;
use serde::Serialize;

use super::report::{Form, Report};
use super::{escape_lines, json_line, print_bytes, print_note};
use crate::exit::Exit;

/// Prints reports in the format that was asked for. Only a command that prints before its end needs it.
///
/// It deliberately cannot tell its format, so a command always provides both.
#[derive(Debug, Clone, Copy)]
pub struct Printer(Format);

#[derive(Debug, Clone, Copy)]
enum Format {
    Table,
    Json,
}

impl Printer {
    pub const JSON: Self = Self(Format::Json);

    /// Returns how the report ends. Exits successfully when the reader has closed the pipe, as `head` does.
    pub fn print(self, report: Report) -> anyhow::Result<Exit> {
        self.print_with(report, print_bytes)
    }

    /// Like [`Self::print`], for a command that must finish its work even if the reader has closed the pipe.
    pub fn print_and_go_on(self, report: Report) -> anyhow::Result<Exit> {
        self.print_with(report, |bytes| match io::stdout().write_all(bytes) {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
            written => written,
        })
    }

    fn print_with(self, report: Report, write: impl FnOnce(&[u8]) -> io::Result<()>) -> anyhow::Result<Exit> {
        let Form { output, notes } = self.choose(report.text, report.json);
        if !output.is_empty() {
            write(&output)?;
        }
        notes.iter().for_each(print_note);
        report.end
    }

    pub fn batch(self) -> Batch {
        Batch { printer: self, lines: String::new() }
    }

    /// Awaits calls that only the text needs; `None` if no text is printed.
    pub async fn for_text<T>(self, calls: impl Future<Output = T>) -> Option<T> {
        Some(self.choose(Some(calls), None)?.await)
    }

    /// Awaits calls that only the JSON needs; `None` if no JSON is printed.
    pub async fn for_json<T>(self, calls: impl Future<Output = T>) -> Option<T> {
        Some(self.choose(None, Some(calls))?.await)
    }

    fn choose<T>(self, text: T, json: T) -> T {
        match self.0 {
            Format::Table => text,
            Format::Json => json,
        }
    }
}

impl ValueEnum for Printer {
    fn value_variants<'a>() -> &'a [Self] {
        &[Self(Format::Table), Self(Format::Json)]
    }

    fn to_possible_value(&self) -> Option<PossibleValue> {
        Some(PossibleValue::new(self.choose("table", "json")))
    }
}

/// Items of a long stream, collected for one write. Unlike a [`Report`], it computes only the format that is printed.
#[must_use]
pub struct Batch {
    printer: Printer,
    lines: String,
}

impl Batch {
    /// Adds an item, which is one line in JSON.
    pub fn add<J: Serialize>(&mut self, text: impl FnOnce() -> String, json: impl FnOnce() -> J) {
        self.add_all(text, std::iter::once_with(json));
    }

    /// Adds items that share their text, as the rows of a table do. Each is one line in JSON.
    pub fn add_all(&mut self, text: impl FnOnce() -> String, json: impl IntoIterator<Item: Serialize>) {
        match self.printer.0 {
            Format::Table => self.lines += &text(),
            Format::Json => self.lines.extend(json.into_iter().map(json_line)),
        }
    }

    pub fn bytes(&self) -> usize {
        self.lines.len()
    }

    /// Prints like [`Printer::print`], and empties the batch.
    pub fn print(&mut self) -> io::Result<()> {
        print_bytes(escape_lines(&std::mem::take(&mut self.lines)).as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_computes_only_its_own_format() {
        let mut table = Printer(Format::Table).batch();
        table.add(|| "one\n".to_owned(), || -> u8 { panic!("JSON for a table") });
        assert_eq!(table.lines, "one\n");

        let mut json = Printer::JSON.batch();
        json.add_all(|| panic!("a text for JSON"), [1, 2]);
        assert_eq!(json.lines, "1\n2\n");
    }

    #[test]
    fn a_report_that_fails_is_printed_first() {
        let report = Report::new("a\x07\n", 1).fail(anyhow::anyhow!("too late"));
        let mut printed = Vec::new();
        let end = Printer(Format::Table).print_with(report, |bytes| printed.write_all(bytes));

        assert_eq!(printed, b"a\\x07\n");
        assert_eq!(end.unwrap_err().to_string(), "too late");
    }
}
