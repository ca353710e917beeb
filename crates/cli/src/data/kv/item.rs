//! Shows a key with what the database records about it.

use serde_json::{Map, Value, json};
use understudy_api::convert::escape;
use understudy_client::{Item, KeyInfo, Versioned};
use understudy_types::millis;

use crate::output::{JsonPosition, duration_text, fields, insert_bytes, value_or_dash, value_text};

pub fn item_json(item: &Item, has_value: bool) -> Map<String, Value> {
    let mut object = Map::new();
    insert_bytes(&mut object, "key", &item.key);
    if has_value {
        insert_bytes(&mut object, "value", &item.value);
    }
    object.insert("version".to_owned(), json!(JsonPosition::from(item.version)));
    object.extend(item.info.map(|info| ("info".to_owned(), info_json(info))));
    object
}

pub fn info_json(info: KeyInfo) -> Value {
    json!({
        "created_lsn": info.created_lsn.get(),
        "write_count": info.write_count,
        "lease": info.lease.map(|lease| lease.to_string()),
        "ttl_ms": info.ttl.map(millis),
    })
}

/// The lines of `get --info`.
pub(super) fn info_text(key: &[u8], found: &Versioned, info: Option<KeyInfo>) -> String {
    let mut lines = vec![
        ("key", escape(key, usize::MAX)),
        ("value", value_text(&found.value, super::VALUE_CHARS_MAX)),
        ("bytes", found.value.len().to_string()),
        ("version", found.version.to_string()),
    ];
    if let Some(info) = info {
        lines.extend([
            ("created", info.created_lsn.to_string()),
            ("writes", info.write_count.to_string()),
            ("lease", value_or_dash(info.lease)),
            ("expires", info.ttl.map_or_else(|| "never".to_owned(), |ttl| format!("in {}", duration_text(ttl)))),
        ]);
    }
    fields(9, lines)
}
