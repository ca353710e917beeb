//! The calls of the browser for keys. Keys and values travel in base64.
//!
//! A page follows changes by listing its keys again, and then asks only for the values whose version has changed. Unlike a watch,
//! this costs the same however much is written.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::json;
use understudy_api::error::RpcError;
use understudy_database::reads::Consistency;
use understudy_rules::writes::Flow;
use understudy_types::limits;

use super::call::{Answer, Call, answer, read_deadline};

const PAGE_KEYS_MAX: usize = 50;
/// The beginnings of the values in one answer.
const SENT_BYTES_MAX: usize = 64 << 10;
/// The whole values that one call reads. One value may go beyond.
const READ_BYTES_MAX: usize = 4 << 20;
/// Any node with data can answer, also during a failover.
const CONSISTENCY: Consistency = Consistency::Eventual { max_staleness_ms: None };

pub(super) fn decode(text: &str) -> Result<Bytes, RpcError> {
    let key = BASE64.decode(text).map_err(|_| RpcError::invalid_argument("a key is malformed; send it in base64"))?;
    if !key.is_empty() {
        limits::check_key(&key)?;
    }
    Ok(key.into())
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct List {
    prefix: String,
    /// The `next` of the previous page.
    start: String,
}

#[derive(Serialize)]
struct Key {
    key: String,
    version: String,
    writes: u64,
    ttl_ms: Option<u128>,
}

pub async fn list(Call { console, caller, arguments, .. }: Call<List>) -> Answer {
    console.check_shows_data()?;
    let prefix = decode(&arguments.prefix)?;
    let start = decode(&arguments.start)?;
    let listing = console.shared.database.list_folder(&caller, prefix, start, read_deadline()).await?;

    let keys = listing.keys.iter().map(|item| Key {
        key: BASE64.encode(&item.key),
        version: item.version.to_string(),
        writes: item.meta.writes,
        ttl_ms: item.ttl.map(|ttl| ttl.as_millis()),
    });
    let folders: Vec<String> = listing.folders.iter().map(|folder| BASE64.encode(folder)).collect();
    let next = BASE64.encode(listing.next.unwrap_or_default());
    answer(
        &json!({ "folders": folders, "keys": keys.collect::<Vec<_>>(), "next": next, "partial": listing.is_partial }),
    )
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Get {
    keys: Vec<String>,
    /// How much of each value is wanted.
    bytes_max: usize,
}

#[derive(Serialize)]
struct Value {
    beginning: String,
    size: usize,
    version: String,
}

/// The values are in the order of the keys, with `null` for a key that does not exist. They end early at a limit.
pub async fn values(Call { console, caller, arguments, .. }: Call<Get>) -> Answer {
    console.check_shows_data()?;
    let (mut values, mut sent, mut read, deadline) = (Vec::new(), 0, 0, read_deadline());
    for key in arguments.keys.iter().take(PAGE_KEYS_MAX) {
        let key = decode(key)?;
        limits::check_key(&key).map_err(RpcError::from)?;
        let found = console.shared.database.get(&caller, Flow::Server, key, &CONSISTENCY, deadline).await?;
        values.push(found.value.map(|item| {
            let size = item.value.len();
            let beginning = &item.value[..size.min(arguments.bytes_max).min(SENT_BYTES_MAX)];
            (sent, read) = (sent + beginning.len(), read + size);
            Value { beginning: BASE64.encode(beginning), size, version: item.version.to_string() }
        }));
        if sent >= SENT_BYTES_MAX || read >= READ_BYTES_MAX {
            break;
        }
    }
    answer(&json!({ "values": values }))
}
