//! The calls that tell what takes the space, who causes the load, and what has changed.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use futures::TryStreamExt;
use serde::Deserialize;
use serde_json::json;
use understudy_api::v1;

use super::call::{Answer, Call, answer, read_deadline};
use super::keys::decode;

const ACTIVITY_ROWS_MAX: u32 = 20;
const COMMITS_MAX: usize = 50;

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Folder {
    prefix: String,
}

pub async fn usage(Call { console, caller, arguments, .. }: Call<Folder>) -> Answer {
    console.check_shows_data()?;
    let request = v1::KeyUsageRequest { prefix: decode(&arguments.prefix)?, ..Default::default() };
    let mut messages = console.shared.usage.of_keys(&caller, request, read_deadline()).await?;
    let usage = messages.try_next().await?.unwrap_or_default();

    let part = |part: &v1::PartUsage| json!({ "name": BASE64.encode(&part.name), "amount": part.amount });
    let value = |value: &v1::ValueSize| json!({ "key": BASE64.encode(&value.key), "bytes": value.bytes });
    answer(&json!({
        "answered_by": usage.answered_by,
        "total": usage.total,
        "parts": usage.parts.iter().map(part).collect::<Vec<_>>(),
        "other": usage.other,
        "largest_values": usage.largest_values.iter().map(value).collect::<Vec<_>>(),
    }))
}

pub async fn disks(Call { console, caller, .. }: Call) -> Answer {
    answer(&console.shared.usage.of_nodes(&caller).await?)
}

pub async fn activity(Call { console, caller, .. }: Call) -> Answer {
    console.check_shows_data()?;
    let request = v1::ActivityRequest { limit: ACTIVITY_ROWS_MAX, ..Default::default() };
    answer(&console.admin.activity(&caller, request).await?)
}

pub async fn changes(Call { console, caller, .. }: Call) -> Answer {
    console.check_shows_data()?;
    let commits = console.admin.recent_changes(&caller, COMMITS_MAX).await?;

    let commit = |commit: &v1::CommitSummary| {
        json!({
            "position": commit.position,
            "time_us": commit.time_us,
            "user": commit.user,
            "kind": commit.kind(),
            "puts": commit.puts,
            "put_prefix": BASE64.encode(&commit.put_prefix),
            "deletes": commit.deletes,
            "delete_prefix": BASE64.encode(&commit.delete_prefix),
        })
    };
    answer(&json!({ "commits": commits.iter().map(commit).collect::<Vec<_>>() }))
}
