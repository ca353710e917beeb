//! The text format of PostgreSQL's `COPY`, which looks like TSV. Quotes are ordinary characters there, and a backslash escapes.

use memchr::{memchr, memchr2};

use super::rows::Row;
use crate::data::load::LoadError;
use crate::data::load::args::Risk;
use crate::data::load::encoding::byte_of;
use crate::data::load::input::{BYTE_ORDER_MARK, Input};

const NULL: &[u8] = br"\N";
/// `pg_dump` ends the rows with this line.
pub const END: &[u8] = br"\.";
pub const ADVICE: &str = r"if psql's \copy wrote this file as text, give --format psql";

/// Looks for the signs that a file was joined or cut after psql wrote it, as text or as CSV. `input` stands at the end of `row`.
pub fn check_for_edits(row: &[u8], input: &mut Input, line: u64) -> Result<(), LoadError> {
    if row.starts_with(BYTE_ORDER_MARK) {
        input.warn(line, "U+FEFF at the start of a row is loaded as data; if files were joined, load them one by one");
    }
    if input.peek()?.is_none() {
        let what = "the last row lacks the line end that psql writes, so its value may be cut; export the table again";
        input.check_allowed(Risk::Incomplete, what).map_err(|what| input.malformed(line, what))?;
    }
    Ok(())
}

/// Decodes the cells of one line into `row`, which has none yet.
pub fn split(mut text: &[u8], separator: u8, input: &Input, row: &mut Row) -> Result<(), LoadError> {
    let line = row.line;
    let mut cell = Vec::with_capacity(text.len());
    while row.cells.len() < super::rows::CELLS_MAX {
        if cell.is_empty() && text.starts_with(NULL) && text.get(NULL.len()).is_none_or(|next| *next == separator) {
            row.nulls.push(row.cells.len());
            text = &text[NULL.len()..];
        }

        let (plain, rest) = text.split_at(memchr2(separator, b'\\', text).unwrap_or(text.len()));
        cell.extend_from_slice(plain);
        if let [b'\\', escape @ ..] = rest {
            let stray = || input.malformed(line, "a backslash begins no escape of psql's text format; check --format");
            let (byte, length) = unescape(escape, separator).ok_or_else(stray)?;
            cell.push(byte);
            text = &escape[length..];
        } else {
            row.cells.push_field(input.utf8(&cell, line)?);
            cell.clear();
            let [_, next @ ..] = rest else { return Ok(()) };
            text = next;
        }
    }
    Err(super::rows::too_many_cells(input, line))
}

/// The byte for the escape after a backslash, and its length. PostgreSQL reads more escapes than it writes, but those are more
/// likely a sign of the wrong format.
fn unescape(text: &[u8], separator: u8) -> Option<(u8, usize)> {
    let byte = match *text.first()? {
        b'b' => 0x08,
        b't' => b'\t',
        b'n' => b'\n',
        b'v' => 0x0b,
        b'f' => 0x0c,
        b'r' => b'\r',
        byte if byte == b'\\' || byte == separator => byte,
        _ => return Some((byte_of(text.get(..3)?, 8)?, 3)),
    };
    Some((byte, 1))
}

/// Whether psql may have written this row as text, and meant other values than those of CSV.
pub fn is_misread(row: &[u8], separator: u8) -> bool {
    let is_escape = |pair: &[u8]| pair[0] == b'\\' && unescape(&pair[1..], separator).is_some();
    let differs = |cell: &[u8]| cell.starts_with(b"\"") || cell.windows(2).any(is_escape);
    let is_tsv = separator == b'\t';
    let first_sign = if is_tsv { memchr2(b'\\', b'"', row) } else { memchr(b'\\', row) };
    first_sign.is_some() && row.split(|byte| *byte == separator).any(|cell| cell == NULL || (is_tsv && differs(cell)))
}
