//! Reads TOML and JSON into one tree. Errors name a line and do not quote it, because it may have a secret.

use std::path::Path;

use anyhow::{Context, anyhow};
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};
use understudy_server::config::{decode_text, parse_toml, pasted_hint};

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
        .map_err(|error| anyhow!("{error}{}", text.lines().nth(error.line().saturating_sub(1)).map_or("", pasted_hint)))
}

fn at_line((line, why): (usize, String)) -> anyhow::Error {
    anyhow!("line {line}: {why}")
}

/// Removes the entry `key`, which may be absent.
pub fn take<T: DeserializeOwned + Default>(table: &mut Table, key: &str) -> anyhow::Result<T> {
    table.remove(key).map_or_else(|| Ok(T::default()), serde_json::from_value).with_context(|| format!("[{key}]"))
}
