//! Reads TOML and JSON into one tree. Errors name a line and do not quote it, because it may have a secret.

use std::collections::BTreeSet;
use std::fmt;
use std::path::Path;

use anyhow::{Context, anyhow};
use serde::de::{Deserialize, DeserializeOwned, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};
use understudy_server::config::{decode_text, parse_toml, pasted_hint};
use understudy_types::text::shown;

use crate::input::{TEXT_BYTES_MAX, read_bytes};

pub type Table = Map<String, Value>;

pub fn read(path: &Path) -> anyhow::Result<String> {
    decode_text(&read_bytes(path, TEXT_BYTES_MAX)?).map_err(at_line)
}

pub fn parse(text: &str) -> anyhow::Result<Table> {
    if !text.trim_start().starts_with('{') {
        return Ok(toml_edit::de::from_document(parse_toml(text).map_err(at_line)?.into_mut())?);
    }

    serde_json::from_str(text)
        .and_then(|UniqueKeys| serde_json::from_str(text))
        .map_err(|error| anyhow!("{error}{}", text.lines().nth(error.line().saturating_sub(1)).map_or("", pasted_hint)))
}

fn at_line((line, why): (usize, String)) -> anyhow::Error {
    anyhow!("line {line}: {why}")
}

/// Removes the entry `key`, which may be absent.
pub fn take<T: DeserializeOwned + Default>(table: &mut Table, key: &str) -> anyhow::Result<T> {
    table.remove(key).map_or_else(|| Ok(T::default()), serde_json::from_value).with_context(|| format!("[{key}]"))
}

/// Any JSON value in which no object repeats a key. TOML forbids that too, but `serde_json` would keep the last value.
struct UniqueKeys;

impl<'de> Deserialize<'de> for UniqueKeys {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Self)
    }
}

impl<'de> Visitor<'de> for UniqueKeys {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<Self, A::Error> {
        let mut keys = BTreeSet::new();
        while let Some(key) = object.next_key::<String>()? {
            if let Some(key) = keys.replace(key) {
                return Err(Error::custom(format!("the key \"{}\" is given twice; remove the duplicate", shown(&key))));
            }
            object.next_value::<Self>()?;
        }
        Ok(self)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut array: A) -> Result<Self, A::Error> {
        while array.next_element::<Self>()?.is_some() {}
        Ok(self)
    }

    fn visit_str<E>(self, _: &str) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_bool<E>(self, _: bool) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_u64<E>(self, _: u64) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_i64<E>(self, _: i64) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_f64<E>(self, _: f64) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_unit<E>(self) -> Result<Self, E> {
        Ok(self)
    }
}
