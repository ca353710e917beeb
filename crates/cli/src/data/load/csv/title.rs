//! Finds the header of a table below a title.

use super::{SEPARATORS, dialect_of_header, split};
use crate::data::load::foreign;

/// How many lines may stand above the header. Empty lines do not count.
const TITLE_LINES_MAX: usize = 10;

/// The offset of the header in `head`; `None` unless all lines above it are a title.
pub fn header_offset(head: &[u8], separators: &[u8]) -> Option<usize> {
    let mut offset = 0;
    let mut titles = 0;
    for line in head.split_inclusive(|byte| matches!(byte, b'\n' | b'\r')) {
        let text = line.trim_ascii_end();
        // An indented table is a value within another format, such as YAML.
        if let Some(dialect) = dialect_of_header(text, separators).filter(|_| !text.starts_with(b" ")) {
            // With a space after each separator, rows look like sentences.
            return (!dialect.is_padded || !head[..offset].contains(&dialect.separator)).then_some(offset);
        }

        titles += usize::from(!text.is_empty());
        let may_be_row = SEPARATORS.iter().chain(separators).any(|it| has_second_cell(text, *it));
        if may_be_row || titles > TITLE_LINES_MAX || foreign::is_no_title(text) {
            return None;
        }
        offset += line.len();
    }
    None
}

/// Spreadsheets pad a title with empty cells, and in a sentence a space follows each comma.
fn has_second_cell(line: &[u8], separator: u8) -> bool {
    let is_cell = |text: &&str| !text.trim_matches('"').is_empty() && !text.starts_with(' ');
    split(&String::from_utf8_lossy(line), separator)[1..].iter().any(is_cell)
}
