//! Cuts a stream of JSON into objects and their fields, so that only one record is in memory. `serde_json` checks and
//! decodes each value; it cannot hand out the elements of an array one by one, nor the text of a number.

use std::borrow::Cow;
use std::ops::Range;

use memchr::{memchr, memchr3};
use serde::de::{DeserializeOwned, IgnoredAny};
use understudy_types::text::shown;

use crate::data::load::LoadError;
use crate::data::load::input::Input;

/// The maximum number of fields of an object.
const FIELDS_MAX: usize = 256;
/// The field of etcdctl's output whose list of records is streamed.
const ETCD_RECORDS: &str = "kvs";

/// Where an object begins.
#[derive(Debug, Clone, Copy, Default)]
pub struct TextPosition {
    pub line: u64,
    pub column: u64,
}

impl TextPosition {
    pub fn of(input: &Input) -> Self {
        Self { line: input.line(), column: input.column() }
    }

    /// One line may contain all records, so the error also has the column.
    pub fn refuse(self, input: &Input, what: &str) -> LoadError {
        match self.column {
            1 => input.malformed(self.line, what),
            column => input.malformed(self.line, format!("in the record at column {column}: {what}")),
        }
    }
}

pub struct Object {
    /// The object as it was written.
    pub text: String,
    fields: Vec<(Cow<'static, str>, Range<usize>)>,
    /// The object is not complete: the input is now behind `"kvs": [`.
    pub opens_etcd_records: bool,
}

impl Object {
    /// The name and the JSON text of each field.
    pub fn fields(&self) -> impl Iterator<Item = (&str, &str)> {
        self.fields.iter().map(|(name, value)| (&**name, &self.text[value.clone()]))
    }

    pub fn get(&self, wanted: &str) -> Option<&str> {
        self.fields().find(|(name, _)| *name == wanted).map(|(_, value)| value)
    }
}

/// Reads one record.
pub struct Scanner<'a> {
    input: &'a mut Input,
    place: TextPosition,
    text: Vec<u8>,
}

impl<'a> Scanner<'a> {
    pub fn new(input: &'a mut Input) -> Self {
        Self { place: TextPosition::of(input), input, text: Vec::with_capacity(256) }
    }

    pub fn object(mut self) -> Result<Object, LoadError> {
        self.expect(b'{', "{\"key\": \"...\", \"value\": \"...\"}")?;
        self.fields(false)
    }

    /// Reads the fields that follow the list of etcdctl's records.
    pub fn rest_of_object(self) -> Result<Object, LoadError> {
        self.fields(true)
    }

    fn fields(mut self, mut after_value: bool) -> Result<Object, LoadError> {
        let mut fields = Vec::new();
        let opens_etcd_records = loop {
            if after_value && self.space()? != Some(b'}') {
                self.expect(b',', "`,` or `}`")?;
            }
            match self.space()? {
                Some(b'}') => break false,
                Some(b'"') if fields.len() < FIELDS_MAX => {}
                Some(b'"') => {
                    let what = format!("the object has more than {FIELDS_MAX} fields; expected `key` and `value`");
                    return Err(self.place.refuse(self.input, &what));
                }
                _ => return Err(self.expected("a name in double quotes")),
            }
            let name = self.value()?;
            let name = match &self.text[name.clone()] {
                b"\"key\"" => Cow::Borrowed("key"),
                b"\"value\"" => Cow::Borrowed("value"),
                _ => Cow::Owned(self.parse::<String>(name)?),
            };
            self.expect(b':', "`:`")?;
            if self.space()? == Some(b'[') && name == ETCD_RECORDS {
                break true;
            }
            let value = self.value()?;
            // A string is checked when it is decoded.
            if self.text[value.start] != b'"' {
                self.parse::<IgnoredAny>(value.clone())?;
            }
            fields.push((name, value));
            after_value = true;
        };
        self.input.take(&mut self.text);
        Ok(Object { text: self.input.utf8(&self.text, self.place.line)?.to_owned(), fields, opens_etcd_records })
    }

    /// Reads a value, and returns its place in the text.
    fn value(&mut self) -> Result<Range<usize>, LoadError> {
        let start = self.text.len();
        match self.input.peek()? {
            Some(b'"') => self.string()?,
            Some(b'{' | b'[') => {
                self.input.take(&mut self.text);
                self.nested()?;
            }
            Some(first) if is_in_scalar(first) => {
                self.take_until(|byte| !is_in_scalar(byte))?;
            }
            _ => return Err(self.expected("a value")),
        }
        Ok(start..self.text.len())
    }

    fn string(&mut self) -> Result<(), LoadError> {
        self.input.take(&mut self.text);
        loop {
            match self.input.take_until(find_end_or_escape, &mut self.text, self.place.line)? {
                Some(b'"') => {
                    self.input.take(&mut self.text);
                    return Ok(());
                }
                Some(b'\\') => {
                    self.input.take(&mut self.text);
                    if matches!(self.input.peek()?, Some(b'"' | b'\\')) {
                        self.input.take(&mut self.text);
                    }
                }
                _ => return Err(self.expected("a closing quote")),
            }
        }
    }

    /// Reads up to the bracket that closes the one that was just read.
    fn nested(&mut self) -> Result<(), LoadError> {
        let mut depth = 1;
        while depth > 0 {
            match self.take_until(|byte| matches!(byte, b'"' | b'{' | b'}' | b'[' | b']'))? {
                Some(b'"') => self.string()?,
                Some(bracket) => {
                    depth += if matches!(bracket, b'{' | b'[') { 1 } else { -1 };
                    self.input.take(&mut self.text);
                }
                None => return Err(self.expected("a closing bracket")),
            }
        }
        Ok(())
    }

    fn parse<T: DeserializeOwned>(&self, range: Range<usize>) -> Result<T, LoadError> {
        serde_json::from_slice(&self.text[range.clone()]).or_else(|error| {
            let text = self.input.utf8(&self.text, self.place.line)?;
            Err(self.place.refuse(self.input, &not_json(&text[range], &error)))
        })
    }

    fn space(&mut self) -> Result<Option<u8>, LoadError> {
        match self.input.peek()? {
            Some(byte) if byte.is_ascii_whitespace() => self.take_until(|byte| !byte.is_ascii_whitespace()),
            next => Ok(next),
        }
    }

    fn expect(&mut self, byte: u8, what: &str) -> Result<(), LoadError> {
        if self.space()? != Some(byte) {
            return Err(self.expected(what));
        }
        self.input.take(&mut self.text);
        Ok(())
    }

    fn take_until(&mut self, stop: impl Fn(u8) -> bool) -> Result<Option<u8>, LoadError> {
        self.input.take_until(|bytes| bytes.iter().position(|byte| stop(*byte)), &mut self.text, self.place.line)
    }

    fn expected(&mut self, what: &str) -> LoadError {
        expected(self.input, self.place.line, what)
    }
}

/// Finds the first quote, backslash or line end.
fn find_end_or_escape(bytes: &[u8]) -> Option<usize> {
    let found = memchr3(b'"', b'\\', b'\n', bytes);
    memchr(b'\r', &bytes[..found.unwrap_or(bytes.len())]).or(found)
}

fn is_in_scalar(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'+' | b'-' | b'.')
}

/// The error for a wrong next byte, in or after the record that begins in `line`.
pub fn expected(input: &mut Input, line: u64, what: &str) -> LoadError {
    let what = match (input.peek(), TextPosition::of(input)) {
        (Err(error), _) => return error,
        (Ok(None), _) => format!("the input is incomplete: it ends where {what} is expected"),
        (Ok(Some(_)), at) if at.line == line => format!("expected {what} at column {}", at.column),
        (Ok(Some(_)), at) => format!("expected {what} in line {} at column {}", at.line, at.column),
    };
    input.malformed(line, what)
}

/// Describes the error of parsing `text`. The position in the error is left out, because it counts from the start of `text`.
pub fn not_json(text: &str, error: &serde_json::Error) -> String {
    let error = error.to_string();
    let why = error.rsplit_once(" at line ").map_or(error.as_str(), |(why, _)| why);
    let text = shown(text);
    format!("{} is not valid: {}", text.split_ascii_whitespace().collect::<Vec<_>>().join(" "), shown(why))
}

/// Removes the whitespace outside of strings. Numbers, escapes and the order of fields stay as they are.
pub fn compact(json: &str) -> String {
    let (mut in_string, mut escaped) = (false, false);
    let mut compact = json.to_owned();
    compact.retain(|character| {
        in_string ^= character == '"' && !escaped;
        escaped = character == '\\' && !escaped;
        in_string || !character.is_ascii_whitespace()
    });
    compact
}
