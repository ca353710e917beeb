//! Takes the key and the value from a JSON object.

use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde::de::DeserializeOwned;
use understudy_types::text::shown;

use crate::data::dump::format::{Record, parse_ttl};
use crate::data::load::json::scanner::{Object, compact, not_json};

pub type Pair = (Vec<u8>, Vec<u8>);
/// A key and its value, and the TTL if the key expires.
pub type Fields = (Pair, Option<Duration>);

/// What `etcdctl get -w json` prints about a key besides its value.
const ETCD_METADATA: [&str; 4] = ["create_revision", "mod_revision", "version", "lease"];

/// What Consul's export and its HTTP API have besides the key, the value and the flags.
const CONSUL_METADATA: [&str; 8] =
    ["namespace", "partition", "Namespace", "Partition", "LockIndex", "Session", "CreateIndex", "ModifyIndex"];

pub fn parse<T: DeserializeOwned>(text: &str) -> Result<T, String> {
    serde_json::from_str(text).map_err(|error| not_json(text, &error))
}

/// Reads `{"key": ..., "value": ...}`. Unknown fields are refused: they may be data that would be lost, or belong to a
/// format that encodes its values.
pub fn plain(object: &Object) -> Result<Fields, String> {
    if object.get("mod_revision").is_some() {
        return Err("this is a record of etcd without its list; load the whole output of `etcdctl get -w json`".into());
    }
    // `scan -o json` prints the version, which a load cannot set.
    let [key, key_base64, value, value_base64, ttl_ms] =
        select(object, ["key", "key_base64", "value", "value_base64", "ttl_ms"], &["version"])?;
    // Exports of tables have null in the column that they do not use.
    let [key, key_base64, value_base64, ttl_ms] =
        [key, key_base64, value_base64, ttl_ms].map(|text| text.filter(|text| *text != "null"));
    let value = value.filter(|text| *text != "null" || value_base64.is_none());
    if let Some(key) = key.filter(|key| !matches!(key.as_bytes(), [b'"' | b'-' | b'0'..=b'9', ..])) {
        return Err(format!("the key {} is neither a string nor a number", shown(key)));
    }
    let record = Record {
        key: key.map(stored_text).transpose()?,
        key_base64: key_base64.map(parse).transpose()?,
        value: value.map(stored_text).transpose()?,
        value_base64: value_base64.map(parse).transpose()?,
    };
    Ok((record.decode()?, ttl_ms.map(parse_ttl).transpose()?))
}

/// Reads an element of etcdctl's `kvs`, which has no field for an empty value.
pub fn etcd(object: &Object) -> Result<Pair, String> {
    let [key, value] = select(object, ["key", "value"], &ETCD_METADATA)?;
    let decode = |name: &str, text: &str| {
        let bytes = BASE64_STANDARD.decode(parse::<String>(text)?);
        bytes.map_err(|error| format!("the {name} is not base64, as it is in the output of etcdctl: {error}"))
    };
    let key = decode("key", key.ok_or("missing field `key`")?)?;
    Ok((key, value.map_or(Ok(Vec::new()), |value| decode("value", value))?))
}

/// Whether the object has the numeric flags of Consul.
pub fn is_of_consul(object: &Object) -> bool {
    object.fields().any(|(name, text)| name.eq_ignore_ascii_case("flags") && text.parse::<u64>().is_ok())
}

/// Reads an element of `consul kv export`, whose key is text. An empty value may be null.
pub fn consul(object: &Object) -> Result<Pair, String> {
    let [key, value, _] = select(object, ["key", "value", "flags"], &CONSUL_METADATA)?;
    let key: String = parse(key.ok_or("missing field `key`")?)?;
    let value: Option<String> = parse(value.ok_or("missing field `value`")?)?;

    let value = BASE64_STANDARD.decode(value.unwrap_or_default());
    let value = value.map_err(|error| format!("the value is not base64, as it is in an export of Consul: {error}"))?;
    Ok((key.into_bytes(), value))
}

/// A string is stored without its quotes and escapes, anything else as JSON.
fn stored_text(json: &str) -> Result<String, String> {
    if json.starts_with('"') { parse(json) } else { Ok(compact(json)) }
}

/// The JSON texts of the fields `names`, which may have any letter case.
fn select<'a, const N: usize>(
    object: &'a Object,
    names: [&str; N],
    ignored: &[&str],
) -> Result<[Option<&'a str>; N], String> {
    let mut texts = [None; N];
    for (name, text) in object.fields() {
        match names.iter().position(|known| known.eq_ignore_ascii_case(name)) {
            Some(index) if texts[index].is_some() => return Err(format!("duplicate field `{name}`")),
            Some(index) => texts[index] = Some(text),
            None if ignored.contains(&name) => {}
            None => {
                return Err(format!("unknown field `{}`; a record has only `key` and `value`", shown(name)));
            }
        }
    }
    Ok(texts)
}
