//! Reads TOML and JSON into one tree. Errors name a line and do not quote it, because it may have a secret.

use anyhow::{Context, anyhow};
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};
use toml_edit::DocumentMut;

pub type Table = Map<String, Value>;

pub fn parse(text: &str) -> anyhow::Result<Table> {
    if text.trim_start().starts_with('{') {
        return Ok(serde_json::from_str(text)?);
    }

    let document = text.parse::<DocumentMut>().map_err(|error| {
        let before = text.bytes().take(error.span().map_or(0, |span| span.start));
        anyhow!("line {}: {}", before.filter(|byte| *byte == b'\n').count() + 1, error.message())
    })?;
    Ok(table(&document.into_table().into_inline_table()))
}

/// Removes the entry `key`, which may be absent.
pub fn take<T: DeserializeOwned + Default>(table: &mut Table, key: &str) -> anyhow::Result<T> {
    table.remove(key).map_or_else(|| Ok(T::default()), serde_json::from_value).with_context(|| format!("[{key}]"))
}

fn table(given: &toml_edit::InlineTable) -> Table {
    given.iter().map(|(key, given)| (key.to_owned(), value(given))).collect()
}

fn value(given: &toml_edit::Value) -> Value {
    match given {
        toml_edit::Value::String(text) => text.value().as_str().into(),
        toml_edit::Value::Integer(number) => (*number.value()).into(),
        toml_edit::Value::Float(number) => (*number.value()).into(),
        toml_edit::Value::Boolean(switch) => (*switch.value()).into(),
        toml_edit::Value::Datetime(time) => time.value().to_string().into(),
        toml_edit::Value::Array(items) => items.iter().map(value).collect(),
        toml_edit::Value::InlineTable(entries) => table(entries).into(),
    }
}
