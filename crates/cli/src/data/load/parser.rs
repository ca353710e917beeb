//! Finds out the format of an input from its first lines, and parses it.

use super::args::Format;
use crate::data::load::csv::{self, Csv, Style};
use crate::data::load::encoding::{Base64Parts, Encodings};
use crate::data::load::input::{Input, RECORD_BYTES_MAX, find_line_end, is_line_end};
use crate::data::load::json::Json;
use crate::data::load::lines::Lines;
use crate::data::load::source::ParsedRecord;
use crate::data::load::{LoadError, deb822, foreign};

/// How far the header of a table, or the cause of a refusal, is searched for, in bytes.
const HEAD_BYTES_MAX: usize = 64 << 10;

pub struct Parser {
    input: Input,
    syntax: Syntax,
    encodings: Encodings,
}

enum Syntax {
    /// The input has nothing but blank lines and comments.
    Empty,
    Json(Json),
    Csv(Box<Csv>),
    Deb822(Lines),
}

impl Parser {
    pub fn new(format: Format, encodings: Encodings, mut input: Input) -> Result<Self, LoadError> {
        let syntax = detect(format, &mut input)?;
        Ok(Self { input, syntax, encodings })
    }

    /// The next record; `None` at the end.
    pub fn next(&mut self) -> Result<Option<ParsedRecord>, LoadError> {
        let Some(mut record) = self.next_encoded()? else { return Ok(None) };

        let (may_be_encoded, decoded) = match &self.syntax {
            Syntax::Json(json) => (json.may_be_encoded(), json.base64_parts()),
            Syntax::Csv(csv) => (true, csv.base64_parts()),
            Syntax::Empty | Syntax::Deb822(_) => (false, Base64Parts::default()),
        };
        if let Syntax::Csv(_) = self.syntax {
            self.encodings.check_bytea(&record, decoded).map_err(|what| self.refuse(record.line, &what))?;
        }
        if may_be_encoded {
            self.encodings.warn(&record, &mut self.input);
        }
        self.encodings.decode(&mut record, decoded).map_err(|what| self.refuse(record.line, &what))?;
        Ok(Some(record))
    }

    fn next_encoded(&mut self) -> Result<Option<ParsedRecord>, LoadError> {
        match &mut self.syntax {
            Syntax::Empty => Ok(None),
            Syntax::Json(json) => json.next(&mut self.input),
            Syntax::Csv(csv) => csv.next(&mut self.input),
            Syntax::Deb822(lines) => deb822::next(*lines, &mut self.input),
        }
    }

    /// An error about the last record, which begins in `line`.
    pub fn refuse(&self, line: u64, what: &str) -> LoadError {
        match &self.syntax {
            Syntax::Json(json) => json.refuse(&self.input, what),
            Syntax::Empty | Syntax::Csv(_) | Syntax::Deb822(_) => self.input.malformed(line, what),
        }
    }

    /// Whether the last record, or the last error, was in a dump.
    fn is_in_dump(&self) -> bool {
        matches!(&self.syntax, Syntax::Json(json) if json.is_in_dump())
    }

    /// The warnings since the last call.
    pub fn take_warnings(&mut self) -> impl Iterator<Item = String> {
        self.input.take_warnings()
    }

    /// Verifies the checksums of dumps and of compressed data, which come after the records that they cover. Other errors
    /// are reported when their record is loaded.
    pub fn verify(mut self) -> Result<(), LoadError> {
        let mut last_key = Vec::new();
        while matches!(&self.syntax, Syntax::Json(json) if json.is_in_dump() || !json.is_in_array()) {
            match self.next() {
                // Records with ascending keys may be a dump that has lost its first line.
                Ok(Some(parsed)) if self.is_in_dump() || parsed.key > last_key => last_key = parsed.key,
                Err(error) if self.is_in_dump() => return Err(error),
                Ok(_) | Err(_) => break,
            }
        }
        self.input.verify()
    }
}

fn detect(format: Format, input: &mut Input) -> Result<Syntax, LoadError> {
    if matches!(format, Format::Psql | Format::PsqlCsv) {
        // A key may consist of spaces.
        input.skip_while(is_line_end)?;
    } else {
        skip_blank_lines(input)?;
    }

    let syntax = match format {
        Format::Deb822 => Some(Syntax::Deb822(Lines::of(input)?)),
        Format::Auto | Format::Jsonl | Format::Consul if begins_json(input)? => Some(Syntax::Json(Json::new(format))),
        Format::Jsonl | Format::Consul => input.peek()?.is_none().then_some(Syntax::Empty),
        Format::Csv => table(input, format)?,
        Format::Psql => psql_table(input, Style::PsqlText)?,
        Format::PsqlCsv => psql_table(input, Style::PsqlCsv)?,
        Format::Auto => {
            let lines = Lines::of(input)?;
            if deb822::begins(lines, input)? { Some(Syntax::Deb822(lines)) } else { table(input, format)? }
        }
    };
    if let Some(syntax) = syntax {
        return Ok(syntax);
    }
    let line = input.line();
    let head = input.ahead(HEAD_BYTES_MAX)?;
    let cause = foreign::cause(&head[..head.len().min(HEAD_BYTES_MAX)], line);
    Err(input.unknown_format(cause))
}

/// Stops at the start of a line, because its indentation may have a meaning.
fn skip_blank_lines(input: &mut Input) -> Result<(), LoadError> {
    loop {
        let found = input.find(0, RECORD_BYTES_MAX, |byte| is_line_end(byte) || !byte.is_ascii_whitespace())?;
        match found {
            Some(at) if is_line_end(input.ahead(at + 1)?[at]) => input.consume(at + 1),
            Some(_) => return Ok(()),
            None => return input.skip_while(|byte| byte.is_ascii_whitespace()).map(|_| ()),
        }
    }
}

fn begins_json(input: &mut Input) -> Result<bool, LoadError> {
    let Some(at) = input.find(0, RECORD_BYTES_MAX, |byte| !byte.is_ascii_whitespace())? else { return Ok(false) };
    Ok(match input.ahead(at + "[null".len())?[at..] {
        [b'[', b'n', b'u', b'l', b'l', ..] => true,
        // This begins a section of an INI or TOML file.
        [b'[', second, ..] if second.is_ascii_alphabetic() => false,
        [first, ..] => matches!(first, b'{' | b'['),
        [] => false,
    })
}

/// psql writes nothing above its rows, and a header only if it is asked to. `None` for a binary file or SQL.
fn psql_table(input: &mut Input, style: Style) -> Result<Option<Syntax>, LoadError> {
    if input.peek()?.is_none() {
        return Ok(Some(Syntax::Empty));
    }
    let line = first_line(input)?;
    if line.contains(&0) || line == b"PGCOPY" || line == b"--" {
        return Ok(None);
    }

    // Without a header, every row has the default separator, and other separators are a part of its cells.
    let default = [style.default_separator()];
    let separators: &[u8] = if line.contains(&default[0]) { &default } else { b"\t,;|" };
    let table = match csv::dialect_of_header(line, separators) {
        Some(dialect) => Csv::new(input, csv::Dialect { style, is_padded: false, ..dialect }, true)?,
        None => Csv::without_header(input, style),
    };
    Ok(Some(Syntax::Csv(Box::new(table))))
}

fn first_line(input: &mut Input) -> Result<&[u8], LoadError> {
    let end = input.find(0, HEAD_BYTES_MAX, is_line_end)?;
    let ahead = input.ahead(0)?;
    Ok(&ahead[..end.unwrap_or(ahead.len().min(HEAD_BYTES_MAX))])
}

/// Skips what may stand above a header: a title, comments, empty rows and `sep=`. `None` if no header follows.
fn table(input: &mut Input, format: Format) -> Result<Option<Syntax>, LoadError> {
    let mut separators = csv::SEPARATORS.to_vec();
    while input.peek()?.is_some() {
        let line = first_line(input)?;
        if !line.starts_with(b"#") && foreign::is_no_title(line) {
            return Ok(None);
        }
        let is_empty = line.iter().all(|byte| byte.is_ascii_whitespace() || *byte == b'"' || separators.contains(byte));
        let dialect = csv::dialect_of_header(line, &separators);
        // A table may have a first column with the title `#`.
        let is_comment =
            matches!(line, [b'#', rest @ ..] if dialect.is_none_or(|it| rest.first() != Some(&it.separator)));
        match (csv::announced_separator(line), dialect) {
            (Some(separator), _) => separators = vec![separator],
            _ if is_empty || is_comment => {}
            (None, Some(dialect)) => {
                return Ok(Some(Syntax::Csv(Box::new(Csv::new(input, dialect, format != Format::Auto)?))));
            }
            (None, None) if skip_title(input, &separators)? => continue,
            (None, None) => return Ok(None),
        }
        input.take_until(find_line_end, &mut Vec::new(), input.line())?;
        input.skip_while(is_line_end)?;
    }
    Ok(Some(Syntax::Empty))
}

/// Returns whether a header follows.
fn skip_title(input: &mut Input, separators: &[u8]) -> Result<bool, LoadError> {
    let first = input.line();
    let head = input.ahead(HEAD_BYTES_MAX)?;
    let Some(offset @ 1..) = csv::title::header_offset(&head[..head.len().min(HEAD_BYTES_MAX)], separators) else {
        return Ok(false);
    };

    input.consume(offset);
    input.warn(first, &format!("the title above the header in line {} is not loaded", input.line()));
    Ok(true)
}

#[cfg(test)]
mod export_tests;
#[cfg(test)]
mod memory_tests;
#[cfg(test)]
pub mod tests;
