//! The only code that knows the format of `--output`, and what it means if the output cannot be written.

use std::io;
use std::sync::Once;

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
pub struct Printer(Format, Purpose);

/// What the output is to a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// The command changes something. It finishes its work whatever happens to the output, and its exit code tells of the work.
    Receipt,
    /// The command only reads, so it fails without its output. If the reader closes the pipe, the exit code still has the verdict.
    Answer,
    /// Like an answer, but the command ends with success when the reader has closed the pipe, as `head` does.
    Listing,
}

#[derive(Debug, Clone, Copy)]
enum Format {
    Table,
    Json,
}

impl Printer {
    pub const JSON: Self = Self(Format::Json, Purpose::Receipt);

    pub fn with_purpose(self, purpose: Purpose) -> Self {
        Self(self.0, purpose)
    }

    /// For output that has no form in JSON.
    pub fn as_text(self) -> Self {
        Self(Format::Table, self.1)
    }

    /// Returns how the report ends.
    pub fn print(self, report: Report) -> anyhow::Result<Exit> {
        self.print_with(report, |bytes| self.write(bytes))
    }

    fn write(self, bytes: &[u8]) -> io::Result<()> {
        static WARNING: Once = Once::new();

        let Err(error) = print_bytes(bytes) else { return Ok(()) };
        match (self.1, error.kind() == io::ErrorKind::BrokenPipe) {
            (Purpose::Listing, true) => Exit::Done.now(),
            (Purpose::Receipt | Purpose::Answer, true) => {}
            (Purpose::Receipt, false) => WARNING.call_once(|| {
                print_note(format!("warning: cannot write to standard output: {error}; the work is not affected"));
            }),
            (Purpose::Answer | Purpose::Listing, false) => {
                return Err(io::Error::new(error.kind(), format!("cannot write to standard output: {error}")));
            }
        }
        Ok(())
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
        &[Self(Format::Table, Purpose::Receipt), Self::JSON]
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
        self.printer.write(escape_lines(&std::mem::take(&mut self.lines)).as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    const TABLE: Printer = Printer(Format::Table, Purpose::Answer);

    #[test]
    fn a_batch_computes_only_its_own_format() {
        let mut table = TABLE.batch();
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
        let end = TABLE.print_with(report, |bytes| printed.write_all(bytes));

        assert_eq!(printed, b"a\\x07\n");
        assert_eq!(end.unwrap_err().to_string(), "too late");
    }
}
