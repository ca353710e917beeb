//! `understudy wal`: reads WAL files, and ends the current segment.

pub mod args;
mod dump;
mod receive;

use chrono::{DateTime, SecondsFormat};
use serde_json::json;
use understudy_client::Client;

pub use self::dump::dump;
pub use self::receive::receive;
use crate::output::{JsonPosition, Report};

pub async fn switch(client: &Client) -> anyhow::Result<Report> {
    let position = client.switch_segment().await?;
    let text = match position {
        Some(position) => format!("the next segment begins at {position}\n"),
        None => "nothing was written since the current segment began, so it continues\n".to_owned(),
    };
    Ok(Report::new(text, json!({ "position": position.map(JsonPosition::from) })))
}

/// The time of a WAL record: RFC 3339 with microseconds, which tell most commits apart.
pub fn time_text(time_us: i64) -> String {
    let time = DateTime::from_timestamp_micros(time_us);
    time.map_or_else(|| format!("{time_us} us"), |time| time.to_rfc3339_opts(SecondsFormat::Micros, true))
}
