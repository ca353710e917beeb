//! Formats and prints results.
//!
//! A command returns a [`Report`], which has its result both as text and as JSON, and `main` gives it to the [`Printer`]. A command
//! that prints before its end gets the printer, and gives it further reports, or a [`Batch`] for each part of a long stream.
//!
//! Labels, sites, settings and errors contain text that users chose. Nothing but [`print_bytes`] and [`Report::bytes`] passes
//! control characters on, and a cell, a field or a message stays on its line.

mod printer;
mod report;
mod table;
mod value;

use std::fmt::Display;
use std::io::{self, Write};
use std::time::{Duration, SystemTime};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use understudy_api::convert::timestamp_from_millis;
use understudy_api::v1;
use understudy_server::settings::format_ms;
use understudy_types::text::escape_lines;
pub use understudy_types::text::{bytes_text, one_line};
use understudy_types::{Lsn, Position, millis};

pub use self::printer::{Batch, Printer, Purpose};
pub use self::report::Report;
pub use self::table::Table;
pub use self::value::{quoted_value, value_text};

/// Lines with a name, padded to `width`, and a value.
pub fn fields<'a>(width: usize, fields: impl IntoIterator<Item = (&'a str, String)>) -> String {
    fields.into_iter().map(|(name, value)| format!("{name:<width$}{}\n", one_line(&value))).collect()
}

/// Writes one line to standard error. A command goes on if that fails.
pub fn print_note(note: impl Display) {
    // A single write, so that no other output gets between a printed command and its line end.
    let line = one_line(&note.to_string()) + "\n";
    io::stderr().write_all(line.as_bytes()).ok();
}

/// Writes a file, such as a dump, to standard output, whatever `--output` says. A file that is cut off is an error.
pub fn print_bytes(bytes: &[u8]) -> io::Result<()> {
    let mut out = io::stdout().lock();
    out.write_all(bytes).and_then(|()| out.flush())
}

fn json_line(value: impl Serialize) -> String {
    serde_json::to_string(&value).expect("results have only maps whose keys are text") + "\n"
}

/// Adds bytes to a JSON object: as text under `name` if they are UTF-8, otherwise in base64 under `name_base64`.
pub fn insert_bytes(object: &mut serde_json::Map<String, serde_json::Value>, name: &str, bytes: &Bytes) {
    match std::str::from_utf8(bytes) {
        Ok(text) => object.insert(name.to_owned(), text.into()),
        Err(_) => object.insert(format!("{name}_base64"), BASE64_STANDARD.encode(bytes).into()),
    };
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize, PartialEq, Eq)]
pub struct JsonPosition {
    pub timeline: u32,
    pub lsn: u64,
}

impl From<Position> for JsonPosition {
    fn from(position: Position) -> Self {
        Self { timeline: position.timeline.get(), lsn: position.lsn.get() }
    }
}

/// An LSN in a table; a dash for zero.
pub fn lsn_text(lsn: u64) -> String {
    if lsn == 0 { "-".to_owned() } else { Lsn::new(lsn).to_string() }
}

/// A position from an answer; a dash if there is none.
pub fn position_text(position: Option<v1::Position>) -> String {
    value_or_dash(position.map(Position::from))
}

/// A text in a table; a dash for an empty one.
pub fn or_dash(text: &str) -> String {
    if text.is_empty() { "-".to_owned() } else { text.to_owned() }
}

pub fn yes_or_no(is_true: bool) -> &'static str {
    if is_true { "yes" } else { "no" }
}

/// For example "1 key" or "2 keys".
pub fn counted(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// A value in a table; a dash if there is none.
pub fn value_or_dash(value: Option<impl Display>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

pub fn millis_text(duration: Duration) -> String {
    format!("{} ms", duration.as_millis())
}

/// A duration in its two largest units, as commands accept it.
pub fn duration_text(duration: Duration) -> String {
    const UNITS_MS: [u64; 5] = [86_400_000, 3_600_000, 60_000, 1_000, 1];
    let ms = millis(duration);
    match UNITS_MS.windows(2).find(|units| ms >= units[0]) {
        None => format!("{ms}ms"),
        Some(_) if ms < 60_000 => format!("{}s", Duration::from_millis(ms - ms % 100).as_secs_f64()),
        Some(units) => {
            let parts = [ms - ms % units[0], ms % units[0] - ms % units[1]];
            parts.into_iter().filter(|part| *part > 0).map(format_ms).collect()
        }
    }
}

/// A time in RFC 3339.
pub fn time_text(time: SystemTime) -> String {
    let unix_ms = millis(time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default());
    timestamp_from_millis(unix_ms.try_into().unwrap_or(i64::MAX)).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_short() {
        let texts =
            [0, 999, 1_000, 29_987, 60_000, 3_599_999, 90_061_000].map(Duration::from_millis).map(duration_text);
        assert_eq!(texts, ["0ms", "999ms", "1s", "29.9s", "1min", "59min59s", "1d1h"]);
    }

    #[test]
    fn text_of_users_stays_in_its_field() {
        let label = "a\nb\x1b[2J".to_owned();
        assert_eq!(fields(6, [("label", label)]), "label a\\nb\\x1b[2J\n");
        assert_eq!(escape_lines("a\rb\n\x07\n"), "a\\rb\n\\x07\n");
    }

    #[test]
    fn printed_json_keeps_its_meaning() {
        let value = serde_json::json!({ "label": "\n\x1b\x7f\u{9b}\u{202e}\\" });
        let line = json_line(&value);
        let printed = escape_lines(&line);
        assert!(printed.is_ascii());
        assert_eq!(serde_json::from_str::<serde_json::Value>(&printed).expect("JSON"), value);
    }

    #[test]
    fn bytes_in_json_are_text_or_base64() {
        let mut object = serde_json::Map::new();
        insert_bytes(&mut object, "key", &Bytes::from_static(b"text"));
        insert_bytes(&mut object, "value", &Bytes::from_static(b"\xff"));
        assert_eq!(serde_json::Value::Object(object), serde_json::json!({"key": "text", "value_base64": "/w=="}));
    }

    #[test]
    fn sizes_are_short() {
        assert_eq!(bytes_text(0), "0 B");
        assert_eq!(bytes_text(9_999), "9999 B");
        assert_eq!(bytes_text(16 << 20), "16 MiB");
    }
}
