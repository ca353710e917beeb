//! Reads the configuration file: TOML, with the server settings at the top level and the settings of a new cluster
//! under `[cluster]`.
//!
//! Values are returned as text with their line numbers; [`super::load()`] parses them. Unknown keys are errors that
//! suggest the most similar setting. All errors are collected.

use std::collections::BTreeMap;
use std::io::Read;
use std::ops::Range;
use std::path::Path;

use toml_edit::{Document, Item, Table, TableLike, Value};
use understudy_rules::settings::{SETTINGS, Setting, SettingError, nearest};
use understudy_types::decode::{self, NotText};
use understudy_types::keyword::spells;
use understudy_types::text::shown;

use super::origin::Origin;
use super::table::{SERVER_SETTINGS, ServerKind};
use super::{ConfigError, parse_member, setting_names};

const FILE_BYTES_MAX: u64 = 1 << 20;
/// The name of the table with the settings of a new cluster.
const CLUSTER: &str = "cluster";

/// The given value of a setting.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GivenValue {
    pub text: String,
    pub origin: Origin,
}

/// Reads the file. Appends its errors to `errors`.
pub fn read(path: &Path, errors: &mut Vec<ConfigError>) -> BTreeMap<String, GivenValue> {
    match read_text(path) {
        Ok(text) => parse(path, &text, errors),
        Err(error) => {
            errors.push(error);
            BTreeMap::new()
        }
    }
}

fn read_text(path: &Path) -> Result<String, ConfigError> {
    let failed = |why: String| ConfigError::File { path: path.to_owned(), why };
    let mut bytes = Vec::new();
    let read = std::fs::File::open(path).and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes));
    if read.map_err(|error| failed(error.to_string()))? as u64 > FILE_BYTES_MAX {
        return Err(failed(format!("it has more than {FILE_BYTES_MAX} bytes")));
    }
    decode_text(&bytes).map_err(|(line, why)| ConfigError::Line { path: path.to_owned(), line, why })
}

/// The error is the number of a line, and what is wrong with that line.
pub fn decode_text(bytes: &[u8]) -> Result<String, (usize, String)> {
    let not_text =
        |NotText { line }| (line, "this line is neither UTF-8 nor UTF-16; save the file as UTF-8".to_owned());
    // TOML allows no CR alone.
    Ok(decode::decode_text(bytes).map_err(not_text)?.replace("\r\n", "\n").replace('\r', "\n"))
}

/// Fails like [`decode_text`], and does not quote the line, which may have a secret.
pub fn parse_toml(text: &str) -> Result<Document<&str>, (usize, String)> {
    Document::parse(text).map_err(|error| {
        let line = line_at(text, error.span());
        let why = error.message().lines().collect::<Vec<_>>().join(", ");
        (line, format!("invalid TOML: {why}{}", text.lines().nth(line - 1).map_or("", pasted_hint)))
    })
}

/// The line number, counted from 1.
fn line_at(text: &str, span: Option<Range<usize>>) -> usize {
    text.bytes().take(span.map_or(0, |span| span.start)).filter(|byte| *byte == b'\n').count() + 1
}

/// Like [`read`], for text that is already in memory.
pub fn parse(path: &Path, text: &str, errors: &mut Vec<ConfigError>) -> BTreeMap<String, GivenValue> {
    let mut reader = Reader { path, text, given: BTreeMap::new(), errors };
    match parse_toml(text) {
        Ok(document) => reader.read_top_level(document.as_table()),
        Err((line, why)) => reader.refuse(line, why),
    }
    reader.given
}

/// Names what a line has kept from the web page or document from which it was copied.
pub fn pasted_hint(line: &str) -> &'static str {
    if line.starts_with("```") {
        "; remove the Markdown fence"
    } else if line.contains(['\u{a0}', '\u{200b}', '\u{202f}']) {
        "; the line has an invisible character such as a no-break space, so type it again"
    } else if line.contains(['\u{2018}', '\u{2019}', '\u{201c}', '\u{201d}']) {
        "; replace the typographic quotes by straight ones"
    } else {
        ""
    }
}

struct Reader<'a> {
    path: &'a Path,
    text: &'a str,
    given: BTreeMap<String, GivenValue>,
    errors: &'a mut Vec<ConfigError>,
}

impl Reader<'_> {
    fn refuse(&mut self, line: usize, why: String) {
        self.errors.push(ConfigError::Line { path: self.path.to_owned(), line, why });
    }

    /// `text` is the value of `item`, or `None` if it has the wrong type.
    fn insert(&mut self, name: &str, line: usize, item: &Item, text: Option<String>, bounds: &str) {
        match text {
            Some(text) => {
                let origin = Origin::File { path: self.path.to_owned(), line };
                if self.given.insert(name.to_owned(), GivenValue { text, origin }).is_some() {
                    self.refuse(line, format!("{name} is given twice; give it once"));
                }
            }
            None => self.refuse(line, format!("{name} has the wrong type, {}; expected {bounds}", item.type_name())),
        }
    }

    fn line_of(&self, table: &dyn TableLike, key: &str) -> usize {
        let span = table.get_key_value(key).and_then(|(key, item)| key.span().or_else(|| item.span()));
        line_at(self.text, span)
    }

    fn read_top_level(&mut self, table: &Table) {
        for (key, item) in table {
            let line = self.line_of(table, key);
            let server = SERVER_SETTINGS.iter().find(|setting| spells(key, setting.name));
            match (server, item.as_table_like()) {
                (Some(setting), _) => {
                    let list = match setting.kind {
                        ServerKind::Members => members_text(item),
                        ServerKind::Addresses => array_text(item),
                        ServerKind::Text
                        | ServerKind::Address
                        | ServerKind::Number
                        | ServerKind::Size
                        | ServerKind::Switch => None,
                    };
                    self.insert(setting.name, line, item, list.or_else(|| text_of(item)), setting.bounds);
                }
                (None, Some(cluster)) if spells(key, CLUSTER) => self.read_cluster_table(cluster),
                (None, _) if Setting::find(key).is_ok() => {
                    self.refuse(line, format!("{key} is a cluster setting; move it below [cluster]"))
                }
                (None, _) => {
                    self.refuse(line, unknown(key, nearest(key, setting_names().chain([CLUSTER]))));
                }
            }
        }
    }

    fn read_cluster_table(&mut self, table: &dyn TableLike) {
        for (key, item) in table.iter() {
            let line = self.line_of(table, key);
            match Setting::find(key) {
                Ok(setting) => self.insert(setting.name, line, item, text_of(item), &setting.bounds()),
                Err(_) if SERVER_SETTINGS.iter().any(|setting| spells(key, setting.name)) => {
                    self.refuse(line, format!("{key} is a server setting; move it above [cluster]"))
                }
                Err(_) => {
                    let known = SETTINGS.iter().map(|setting| setting.name);
                    self.refuse(line, unknown(key, nearest(key, known)));
                }
            }
        }
    }
}

fn unknown(key: &str, nearest: Option<&str>) -> String {
    SettingError::Unknown { name: shown(key), nearest: nearest.map(str::to_owned) }.to_string()
}

/// The value as the text that a flag would have.
fn text_of(item: &Item) -> Option<String> {
    let number = || item.as_integer().map(|number| number.to_string());
    let whole_float = || item.as_float().filter(|number| number.fract() == 0.0).map(|number| number.to_string());
    let switch = || item.as_bool().map(|switch| switch.to_string());
    item.as_str().map(str::to_owned).or_else(number).or_else(whole_float).or_else(switch)
}

/// Converts an array of strings to the text that a flag would have.
fn array_text(item: &Item) -> Option<String> {
    item.as_array()?.iter().map(Value::as_str).collect::<Option<Vec<_>>>().map(|members| members.join(","))
}

/// Converts an array or a table of members to the text that a flag would have.
fn members_text(item: &Item) -> Option<String> {
    if item.is_array() {
        return array_text(item);
    }
    let members = item.as_table_like()?.iter().map(|(name, address)| {
        let member = format!("{name}={}", address.as_str()?);
        // A name with a comma would be read as two members.
        parse_member(&member).is_ok().then_some(member)
    });
    members.collect::<Option<Vec<_>>>().map(|members| members.join(","))
}
