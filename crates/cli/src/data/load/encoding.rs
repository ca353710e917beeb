//! Decodes keys and values that a file has as encoded text. A file does not tell a binary column from a text that looks like one,
//! so only a flag decodes it.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use clap::{Args, ValueEnum};
use memchr::memchr;

use crate::data::load::input::Input;
use crate::data::load::source::ParsedRecord;

#[derive(Debug, Clone, Copy, Default, Args)]
pub struct Encodings {
    /// How the keys are encoded [default: text]
    #[arg(long, value_name = "ENCODING")]
    pub key_encoding: Option<Encoding>,
    /// How the values are encoded; bytea is a binary column of PostgreSQL, in its hex or escape form [default: text]
    #[arg(long, value_name = "ENCODING")]
    pub value_encoding: Option<Encoding>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Encoding {
    Text,
    #[value(alias = "escape")]
    Bytea,
    Hex,
    Base64,
}

/// The parts of a record that its format has in base64, and that its parser has therefore decoded.
#[derive(Debug, Clone, Copy, Default)]
pub struct Base64Parts {
    pub key: bool,
    pub value: bool,
}

impl Encodings {
    /// The flags describe the file, so base64 is decoded only once. Many texts, such as `5432`, are valid base64 again.
    pub fn decode(self, record: &mut ParsedRecord, decoded: Base64Parts) -> Result<(), String> {
        let remaining = |given: Option<Encoding>, is_decoded: bool| {
            if is_decoded && given == Some(Encoding::Base64) { None } else { given }
        };
        if let Some(encoding) = remaining(self.key_encoding, decoded.key) {
            record.key = encoding.decode("key", &record.key)?;
        }
        if let Some(encoding) = remaining(self.value_encoding, decoded.value) {
            record.value = encoding.decode("value", &record.value)?;
        }
        Ok(())
    }

    /// Refuses a cell of a table that looks like a binary column of PostgreSQL, unless a flag says what it is.
    pub fn check_bytea(self, record: &ParsedRecord, decoded: Base64Parts) -> Result<(), String> {
        let parts = [
            ("key", self.key_encoding.is_some() || decoded.key, &record.key[..]),
            ("value", self.value_encoding.is_some() || decoded.value, &record.value[..]),
        ];
        match parts.into_iter().find(|(_, is_known, text)| !is_known && looks_like_bytea(text)) {
            Some((name, ..)) => Err(format!(
                "the {name} looks like PostgreSQL's bytea; give --{name}-encoding bytea to decode it, or text to keep it"
            )),
            None => Ok(()),
        }
    }

    /// Names the flag for a key or value that looks encoded, unless that flag is given.
    pub fn warn(self, record: &ParsedRecord, input: &mut Input) {
        let parts = [("key", self.key_encoding, &record.key[..]), ("value", self.value_encoding, &record.value[..])];
        for (name, _, text) in parts.into_iter().filter(|(_, given, _)| given.is_none()) {
            let (what, encoding) = if looks_like_bytea(text) {
                ("PostgreSQL's bytea", "bytea")
            } else if looks_like_base64(text) {
                ("base64", "base64")
            } else {
                continue;
            };
            let warning =
                format!("{name}s that look like {what} are loaded as text; --{name}-encoding {encoding} decodes them");
            input.warn(record.line, &warning);
        }
    }
}

impl Encoding {
    fn decode(self, name: &str, text: &[u8]) -> Result<Vec<u8>, String> {
        let (decoded, expected) = match self {
            Self::Text => return Ok(text.to_vec()),
            Self::Bytea => (bytea(text), r"bytea, such as \x00ff or \000\377"),
            Self::Hex => {
                (hex::decode(text.strip_prefix(br"\x").unwrap_or(text)).ok(), "two hexadecimal digits for each byte")
            }
            Self::Base64 => (base64(text), "base64"),
        };
        decoded.ok_or_else(|| format!("the {name} is not {expected}; check --{name}-encoding and --format"))
    }
}

/// PostgreSQL breaks the line after 76 characters.
fn base64(text: &[u8]) -> Option<Vec<u8>> {
    let joined: Vec<u8> = text.iter().copied().filter(|byte| !matches!(byte, b'\n' | b'\r')).collect();
    BASE64_STANDARD.decode(joined).ok()
}

/// The byte that these digits stand for.
pub fn byte_of(digits: &[u8], radix: u32) -> Option<u8> {
    let number =
        digits.iter().try_fold(0, |number, digit| Some(number * radix + char::from(*digit).to_digit(radix)?))?;
    number.try_into().ok()
}

fn bytea(mut text: &[u8]) -> Option<Vec<u8>> {
    if let Some(digits) = text.strip_prefix(br"\x") {
        return hex::decode(digits).ok();
    }

    let mut bytes = Vec::new();
    loop {
        let (byte, length) = match text {
            [] => return Some(bytes),
            [b'\\', b'\\', ..] => (b'\\', 2),
            [b'\\', rest @ ..] => (byte_of(rest.get(..3)?, 8)?, 4),
            [byte, ..] => (*byte, 1),
        };
        bytes.push(byte);
        text = &text[length..];
    }
}

/// Also with the doubled backslashes of psql's text format.
fn looks_like_bytea(text: &[u8]) -> bool {
    if let Some(digits) = text.strip_prefix(br"\x").or_else(|| text.strip_prefix(br"\\x")) {
        return digits.iter().all(u8::is_ascii_hexdigit);
    }
    let is_octal = |part: &[u8]| part[0] == b'\\' && byte_of(&part[1..], 8).is_some();
    memchr(b'\\', text).is_some() && text.windows(4).any(is_octal) && bytea(text).is_some()
}

/// Many words are valid base64, and tokens and hashes are meant to stay encoded. So this needs padding, and text as the result.
fn looks_like_base64(text: &[u8]) -> bool {
    text.ends_with(b"=") && base64(text).is_some_and(|bytes| std::str::from_utf8(&bytes).is_ok())
}
