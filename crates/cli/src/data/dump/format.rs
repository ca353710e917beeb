//! The format of dumps: JSON lines, one for each record, between a header and a trailer.
//!
//! ```text
//! {"dump_format":1,"system_id":"69d5e2c04c1bd6e1","position":{"timeline":1,"lsn":16780712},"time":"2026-12-17T07:15:00.000Z"}
//! {"key":"greeting","value":"hello"}
//! {"key_base64":"/w==","value":""}
//! {"key":"session","value":"ada","ttl_ms":29500}
//! {"records":3,"crc32c":3808858755}
//! ```
//!
//! Header and trailer are recognized by the names of their fields. `ttl_ms` needs no format number of its own: a version that
//! does not know this field refuses the record.

use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde::{Deserialize, Serialize};
use understudy_types::limits::TTL_MAX;
use understudy_types::text::shown;

use crate::output::JsonPosition;

/// The newest format that this version reads, and the one that it writes.
pub const FORMAT: u32 = 1;

#[derive(Debug, Serialize, Deserialize)]
pub struct Header {
    pub dump_format: u32,
    /// The cluster; `None` if the node did not send a token.
    pub system_id: Option<String>,
    /// The records are what was written up to here.
    pub position: JsonPosition,
    /// When the dump began, in UTC.
    pub time: String,
}

/// A key and its value, each either as text or, if it is not UTF-8, in base64.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Record<T> {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<T>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<T>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value_base64: Option<String>,
}

impl<'a> Record<&'a str> {
    pub fn new(key: &'a [u8], value: &'a [u8]) -> Self {
        let ((key, key_base64), (value, value_base64)) = (encode(key), encode(value));
        Self { key, key_base64, value, value_base64 }
    }
}

impl Record<String> {
    /// The key and the value. The error says which field is missing or malformed.
    pub fn decode(self) -> Result<(Vec<u8>, Vec<u8>), String> {
        Ok((decode("key", self.key, self.key_base64)?, decode("value", self.value, self.value_base64)?))
    }
}

/// The record of a key that has a TTL or a lease.
#[derive(Debug, Serialize)]
pub struct ExpiringRecord<'a> {
    #[serde(flatten)]
    record: Record<&'a str>,
    ttl_ms: u64,
}

impl<'a> ExpiringRecord<'a> {
    pub fn new(record: Record<&'a str>, remaining: Duration) -> Self {
        Self { record, ttl_ms: ttl_ms(remaining) }
    }
}

/// The time is rounded up to a TTL that a load accepts: a key may still exist when none of it remains.
pub fn ttl_ms(remaining: Duration) -> u64 {
    let rounded = remaining.as_nanos().div_ceil(1_000_000).clamp(1, TTL_MAX.as_millis());
    u64::try_from(rounded).expect("at most 100 years")
}

/// Reads the JSON text of the field `ttl_ms`.
pub fn parse_ttl(text: &str) -> Result<Duration, String> {
    let ttl = text.parse().ok().map(Duration::from_millis).filter(|ttl| !ttl.is_zero() && *ttl <= TTL_MAX);
    ttl.ok_or_else(|| format!("ttl_ms is {}; expected whole milliseconds, from 1 to 100 years", shown(text)))
}

fn encode(bytes: &[u8]) -> (Option<&str>, Option<String>) {
    match std::str::from_utf8(bytes) {
        Ok(text) => (Some(text), None),
        Err(_) => (None, Some(BASE64_STANDARD.encode(bytes))),
    }
}

fn decode(name: &str, text: Option<String>, base64: Option<String>) -> Result<Vec<u8>, String> {
    match (text, base64) {
        (Some(text), None) => Ok(text.into_bytes()),
        (None, Some(base64)) => {
            BASE64_STANDARD.decode(base64).map_err(|error| format!("{name}_base64 is not base64: {error}"))
        }
        (None, None) => Err(format!("missing field `{name}`")),
        (Some(_), Some(_)) => Err(format!("both `{name}` and `{name}_base64`")),
    }
}

/// The number of records, and the checksum of all lines before this one with their line feeds.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trailer {
    pub records: u64,
    pub crc32c: u32,
}

impl Trailer {
    /// Adds a part of the dump that has `records` records.
    pub fn add(&mut self, records: u64, text: &[u8]) {
        self.records += records;
        self.crc32c = crc32c::crc32c_append(self.crc32c, text);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_remaining_time_is_written_as_a_ttl_that_can_be_loaded() {
        let ms = Duration::from_millis;
        for (remaining, ttl) in [(ms(0), ms(1)), (Duration::from_micros(1_001), ms(2)), (TTL_MAX + ms(5), TTL_MAX)] {
            let line = serde_json::to_string(&ExpiringRecord::new(Record::new(b"k", b"v"), remaining)).expect("JSON");
            let written =
                line.strip_prefix(r#"{"key":"k","value":"v","ttl_ms":"#).and_then(|rest| rest.strip_suffix('}'));
            assert_eq!(written.map(parse_ttl), Some(Ok(ttl)), "{line}");
        }
    }
}
