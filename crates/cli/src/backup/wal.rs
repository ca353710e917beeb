//! `understudy wal`: reads WAL files, and ends the current segment.

pub mod args;
mod dump;
mod receive;

use chrono::{DateTime, SecondsFormat};
use serde_json::json;
use understudy_client::Client;

pub use self::dump::dump;
pub use self::receive::receive;
use crate::args::Output;
use crate::exit::Exit;
use crate::output::{JsonPosition, print, print_json};

pub async fn switch(client: &Client, output: Output) -> anyhow::Result<Exit> {
    let position = client.switch_segment().await?;
    match (output, position) {
        (Output::Table, Some(position)) => print(&format!("the next segment begins at {position}\n"))?,
        (Output::Table, None) => print("nothing was written since the current segment began, so it continues\n")?,
        (Output::Json, position) => print_json(&json!({ "position": position.map(JsonPosition::from) }))?,
    }
    Ok(Exit::Done)
}

/// The time of a WAL record: RFC 3339 with microseconds, which tell most commits apart.
pub fn time_text(time_us: i64) -> String {
    let time = DateTime::from_timestamp_micros(time_us);
    time.map_or_else(|| format!("{time_us} us"), |time| time.to_rfc3339_opts(SecondsFormat::Micros, true))
}
