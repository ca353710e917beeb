//! What a command returns.

use serde::Serialize;
use serde_json::json;
use understudy_types::text::one_line;

use super::{escape_lines, json_line};
use crate::exit::Exit;

/// The result of a command in both formats, and how the command ends. A [`Printer`](super::Printer) prints one of the formats.
///
/// ```text
/// Report::new(format!("dropped slot {name}\n"), json!({ "name": name }))
/// Report::new(text, &findings).exit(Exit::Negative)
/// Report::new(text, &done).fail(error)
/// ```
#[must_use]
#[derive(Debug)]
pub struct Report {
    pub(super) text: Form,
    pub(super) json: Form,
    pub(super) end: anyhow::Result<Exit>,
}

/// What one format prints.
#[derive(Debug, Default)]
pub(super) struct Form {
    pub output: Vec<u8>,
    /// Lines for standard error, which follow the output.
    pub notes: Vec<String>,
}

impl Report {
    /// `text` has whole lines.
    pub fn new(text: impl AsRef<str>, json: impl Serialize) -> Self {
        Self::empty().text(text).json(json)
    }

    /// The start of a report in which a format has nothing on standard output.
    pub fn empty() -> Self {
        Self::from(Exit::Done)
    }

    /// For a command with a flag such as `--if-exists`, whose work was done before.
    pub fn unchanged(why: &str) -> Self {
        Self::new(format!("{}; nothing was changed\n", one_line(why)), json!({ "unchanged": true }))
    }

    /// Adds lines to the text.
    pub fn text(self, lines: impl AsRef<str>) -> Self {
        self.bytes(escape_lines(lines.as_ref()).as_bytes())
    }

    /// Adds to the text without escaping control characters.
    pub fn bytes(mut self, bytes: &[u8]) -> Self {
        self.text.output.extend(bytes);
        self
    }

    /// Adds a line to the JSON.
    pub fn json(mut self, value: impl Serialize) -> Self {
        self.json.output.extend(escape_lines(&json_line(value)).as_bytes());
        self
    }

    /// Adds lines for standard error, which follow the result in both formats.
    pub fn notes(self, notes: impl IntoIterator<Item: Into<String>>) -> Self {
        let notes: Vec<String> = notes.into_iter().map(Into::into).collect();
        self.text_notes(&notes).json_notes(notes)
    }

    /// Like [`Self::notes`], for what the JSON says itself.
    pub fn text_notes(mut self, notes: impl IntoIterator<Item: Into<String>>) -> Self {
        self.text.notes.extend(notes.into_iter().map(Into::into));
        self
    }

    /// Like [`Self::notes`], for what the text says itself.
    pub fn json_notes(mut self, notes: impl IntoIterator<Item: Into<String>>) -> Self {
        self.json.notes.extend(notes.into_iter().map(Into::into));
        self
    }

    /// Adds all of `next`, which also decides how the command ends.
    pub fn then(mut self, next: Self) -> Self {
        for (form, more) in [(&mut self.text, next.text), (&mut self.json, next.json)] {
            form.output.extend(more.output);
            form.notes.extend(more.notes);
        }
        self.end(next.end)
    }

    pub fn exit(self, exit: Exit) -> Self {
        self.end(Ok(exit))
    }

    /// The command fails after the report is printed.
    pub fn fail(self, error: impl Into<anyhow::Error>) -> Self {
        self.end(Err(error.into()))
    }

    /// Like [`Self::fail`], if `outcome` is an error.
    pub fn fail_if<T>(self, outcome: anyhow::Result<T>) -> Self {
        match outcome {
            Ok(_) => self,
            Err(error) => self.fail(error),
        }
    }

    fn end(self, end: anyhow::Result<Exit>) -> Self {
        Self { end, ..self }
    }
}

/// The end of a command that has no result, or has printed all of it.
impl From<Exit> for Report {
    fn from(exit: Exit) -> Self {
        Self { text: Form::default(), json: Form::default(), end: Ok(exit) }
    }
}
