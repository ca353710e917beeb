//! Parses JSON in any layout. An input is a sequence of these:
//!
//! | text | meaning |
//! |---|---|
//! | `{"key": ..., "value": ...}` | a record, which may also have `ttl_ms` |
//! | `[..., ...]` | an array of records |
//! | `{"header": ..., "kvs": [...]}` | the output of `etcdctl get -w json` |
//! | `{"key": ..., "flags": 0, "value": ...}` | a record of `consul kv export` |
//! | `{"dump_format": ...}`, `{"records": ...}` | the header and the trailer of a dump, see [`crate::data::dump::format`] |

mod record;
mod scanner;

use serde::de::DeserializeOwned;
use understudy_types::text::shown;

use crate::data::dump::format::{FORMAT, Header, Trailer};
use crate::data::load::LoadError;
use crate::data::load::args::{Format, Risk};
use crate::data::load::encoding::Base64Parts;
use crate::data::load::input::{Input, RECORD_BYTES_MAX};
use crate::data::load::json::record::{Fields, Pair, parse};
use crate::data::load::json::scanner::{Object, Scanner, TextPosition, compact, expected};
use crate::data::load::source::ParsedRecord;

const INCOMPLETE_DUMP: &str = "the dump is incomplete: it ends without its last line";
/// For the header and the trailer of a dump.
const DUMP_LINE_BYTES_MAX: usize = 16 << 10;

#[derive(Default)]
pub struct Json {
    /// The arrays that are open. The inner one is etcdctl's, which may be an element of the outer one.
    array: Option<List>,
    etcd_records: Option<List>,
    /// Some key of the current output of etcdctl is known to have a value, so a missing one is empty.
    has_etcd_values: bool,
    /// Where the last object begins.
    place: TextPosition,
    /// What was read of the current dump; `None` outside of dumps.
    dump: Option<Trailer>,
    /// `--format consul` was given.
    expects_consul: bool,
    /// The last record came from a database whose format says which bytes it has.
    is_exact: bool,
    /// The last object was a record of Consul.
    is_of_consul: bool,
}

#[derive(Default)]
struct List {
    needs_comma: bool,
}

impl List {
    /// Moves to the next element, or behind the closing bracket. Returns whether there is an element.
    fn advance(&mut self, input: &mut Input) -> Result<bool, LoadError> {
        loop {
            match (skip_space(input)?, self.needs_comma) {
                (Some(b']'), _) => {
                    input.consume(1);
                    return Ok(false);
                }
                (Some(b','), true) => {
                    input.consume(1);
                    self.needs_comma = false;
                }
                (_, true) => return Err(expected(input, input.line(), "`,` or `]`")),
                (_, false) => {
                    self.needs_comma = true;
                    return Ok(true);
                }
            }
        }
    }
}

fn skip_space(input: &mut Input) -> Result<Option<u8>, LoadError> {
    loop {
        let next = input.skip_while(|byte| byte.is_ascii_whitespace())?;
        if !input.skip_byte_order_mark()? {
            return Ok(next);
        }
    }
}

/// Whether a value follows in the list of etcdctl. Keys are in base64, so they contain no quote and no bracket.
fn etcd_value_follows(input: &mut Input) -> Result<bool, LoadError> {
    const FIELD: &[u8] = b"\"value\"";
    let mut from = 0;
    while let Some(at) = input.find(from, RECORD_BYTES_MAX, |byte| matches!(byte, b'"' | b']'))? {
        if input.ahead(at + 1)?[at] == b']' {
            break;
        }
        if input.ahead(at + FIELD.len())?[at..].starts_with(FIELD) {
            return Ok(true);
        }
        from = at + 1;
    }
    Ok(false)
}

impl Json {
    pub fn new(format: Format) -> Self {
        Self { expects_consul: format == Format::Consul, ..Self::default() }
    }

    /// Whether the format leaves open how the last record is encoded.
    pub fn may_be_encoded(&self) -> bool {
        !self.is_exact && self.dump.is_none() && self.etcd_records.is_none()
    }

    /// Of the last record.
    pub fn base64_parts(&self) -> Base64Parts {
        let is_of_etcd = self.etcd_records.is_some();
        Base64Parts { key: is_of_etcd, value: is_of_etcd || self.is_of_consul }
    }

    /// Whether the last record, or the last error, was in a dump.
    pub fn is_in_dump(&self) -> bool {
        self.dump.is_some()
    }

    /// Whether the last record was an element of an array.
    pub fn is_in_array(&self) -> bool {
        self.array.is_some() || self.etcd_records.is_some()
    }

    /// An error about the last record.
    pub fn refuse(&self, input: &Input, what: &str) -> LoadError {
        self.place.refuse(input, what)
    }

    /// The next record; `None` at the end.
    pub fn next(&mut self, input: &mut Input) -> Result<Option<ParsedRecord>, LoadError> {
        loop {
            let fields = if let Some(list) = &mut self.etcd_records {
                let has_record = list.advance(input)?;
                self.place = TextPosition::of(input);
                if !has_record {
                    let rest = Scanner::new(input).rest_of_object()?;
                    self.etcd_output(&rest, input).map_err(|what| self.refuse(input, &what))?;
                    continue;
                }
                Some((self.etcd_record(input)?, None))
            } else if let Some(list) = &mut self.array {
                if !list.advance(input)? {
                    self.array = None;
                    continue;
                }
                self.object(input)?
            } else {
                match skip_space(input)? {
                    Some(b'[') => {
                        input.consume(1);
                        self.array = Some(List::default());
                        continue;
                    }
                    Some(_) => self.object(input)?,
                    None if self.is_in_dump() => return Err(self.refuse(input, INCOMPLETE_DUMP)),
                    None => return Ok(None),
                }
            };
            if let Some(((key, value), ttl)) = fields {
                return Ok(Some(ParsedRecord { key, value, ttl, line: self.place.line }));
            }
        }
    }

    /// Reads an object, and returns it if it is a record.
    fn object(&mut self, input: &mut Input) -> Result<Option<Fields>, LoadError> {
        self.place = TextPosition::of(input);
        let object = Scanner::new(input).object()?;
        let result = if object.get("dump_format").is_some() {
            self.begin_dump(&object).map(|()| None)
        } else if object.get("records").is_some() && object.get("crc32c").is_some() {
            self.end_dump(&object).map(|()| None)
        } else {
            add_to_dump(&mut self.dump, 1, &object.text);
            self.is_of_consul = self.expects_consul || record::is_of_consul(&object);
            // etcdctl prints only its header if it has found no keys.
            if object.opens_etcd_records || object.get("header").is_some_and(|header| header.contains("\"revision\"")) {
                self.etcd_output(&object, input).map(|()| None)
            } else if self.is_of_consul {
                self.is_exact = true;
                self.consul_record(&object, input).map(|pair| Some((pair, None)))
            } else {
                // `scan -o json` prints the version.
                self.is_exact = object.get("version").is_some();
                record::plain(&object).map(Some)
            }
        };
        result.map_err(|what| self.refuse(input, &what))
    }

    /// Takes the fields before or after the records of etcdctl.
    fn etcd_output(&mut self, object: &Object, input: &Input) -> Result<(), String> {
        if let Some((name, _)) = object.fields().find(|(name, _)| !matches!(*name, "header" | "count" | "more")) {
            return Err(format!("unknown field `{}`; expected the output of `etcdctl get -w json`", shown(name)));
        }
        if object.get("more") == Some("true") {
            input.check_allowed(Risk::Incomplete, "etcd has more keys than it printed; run etcdctl without --limit")?;
        }
        self.has_etcd_values = false;
        self.etcd_records = object.opens_etcd_records.then(List::default);
        Ok(())
    }

    fn etcd_record(&mut self, input: &mut Input) -> Result<Pair, LoadError> {
        let object = Scanner::new(input).object()?;
        let pair = match object.opens_etcd_records {
            true => Err("unknown field `kvs`".to_owned()),
            false => record::etcd(&object),
        };
        let pair = pair.map_err(|what| self.refuse(input, &what))?;
        if object.get("lease").is_some_and(|lease| lease.trim_matches('"') != "0") {
            let what = "the key has a lease in etcd, and would never expire here; use `import etcd`";
            input.check_allowed(Risk::LostExpiry, what).map_err(|what| self.refuse(input, &what))?;
        }

        // etcdctl omits an empty value, so only the other keys tell that from --keys-only.
        self.has_etcd_values |= object.get("value").is_some();
        if !self.has_etcd_values {
            let what = "no key has a value; run etcdctl without --keys-only";
            if let Err(what) = input.check_allowed(Risk::EmptyValues, what) {
                self.has_etcd_values = etcd_value_follows(input)?;
                if !self.has_etcd_values {
                    return Err(self.refuse(input, &what));
                }
            }
        }
        Ok(pair)
    }

    fn consul_record(&self, object: &Object, input: &mut Input) -> Result<Pair, String> {
        let pair = record::consul(object)?;

        let line = self.place.line;
        if !self.expects_consul {
            input.warn(
                line,
                "this looks like an export of Consul, so values are decoded from base64, as with --format consul",
            );
        }
        for (name, text) in object.fields() {
            if matches!(text.trim_matches('"'), "" | "0" | "default" | "null") {
                continue;
            }
            if name.eq_ignore_ascii_case("session") {
                let what = "the key has a session in Consul, and would never expire here; leave it out";
                input.check_allowed(Risk::LostExpiry, what)?;
            } else if ["flags", "namespace", "partition"].iter().any(|it| it.eq_ignore_ascii_case(name)) {
                input.warn(line, &format!("Consul's field {name} is not loaded"));
            }
        }
        Ok(pair)
    }

    fn begin_dump(&mut self, object: &Object) -> Result<(), String> {
        if self.dump.replace(Trailer::default()).is_some() {
            return Err(INCOMPLETE_DUMP.to_owned());
        }
        let header: Header = parse_dump_line(object)?;
        if header.dump_format > FORMAT {
            return Err(format!("the dump has format {}; load it with a newer version", header.dump_format));
        }
        add_to_dump(&mut self.dump, 0, &object.text);
        Ok(())
    }

    fn end_dump(&mut self, object: &Object) -> Result<(), String> {
        let Some(read) = self.dump else {
            self.dump = Some(Trailer::default());
            return Err("this is a dump without its first line, so records may be missing; to load it all the same, \
                        delete its last line"
                .to_owned());
        };
        let written: Trailer = parse_dump_line(object)?;
        if written == read {
            self.dump = None;
            return Ok(());
        }
        let what = match read.records == written.records {
            true => "its checksum does not match".to_owned(),
            false => format!("it has {} records instead of {}", read.records, written.records),
        };
        Err(format!("the dump was changed or damaged: {what}; to load it all the same, delete its first and last line"))
    }
}

/// The size is limited, because the error for a string in place of a number quotes all of it, with up to six bytes for each one.
fn parse_dump_line<T: DeserializeOwned>(object: &Object) -> Result<T, String> {
    if object.text.len() > DUMP_LINE_BYTES_MAX {
        return Err(format!("the dump is damaged: its first or last line has more than {DUMP_LINE_BYTES_MAX} bytes"));
    }
    parse(&object.text)
}

/// Adds a line to the checksum. An object that was indented afterwards counts as the line that it was.
fn add_to_dump(dump: &mut Option<Trailer>, records: u64, text: &str) {
    if let Some(read) = dump {
        match text.contains('\n') {
            true => read.add(records, compact(text).as_bytes()),
            false => read.add(records, text.as_bytes()),
        }
        read.add(0, b"\n");
    }
}

#[cfg(test)]
mod tests;
