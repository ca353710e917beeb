//! `understudy subscription conflicts`.

use serde_json::{Map, Value, json};
use understudy_api::convert::escape;
use understudy_api::v1;
use understudy_client::Client;

use crate::data::kv::{KEY_CHARS_MAX, VALUE_CHARS_MAX};
use crate::output::{Report, Table, insert_bytes, quoted_value, value_or_dash};

/// Lists the newest conflicts.
pub(super) async fn list(client: &Client, name: String, limit: usize) -> anyhow::Result<Report> {
    let mut page = client.list_conflicts(v1::ListConflictsRequest { name: name.clone(), before: 0 }).await?;
    let (total, mut conflicts) = (page.total, std::mem::take(&mut page.conflicts));
    while page.next != 0 && conflicts.len() < limit {
        page = client.list_conflicts(v1::ListConflictsRequest { name: name.clone(), before: page.next }).await?;
        conflicts.append(&mut page.conflicts);
    }
    conflicts.truncate(limit);
    let json = json!({ "total": total, "conflicts": conflicts.iter().map(conflict_json).collect::<Value>() });
    Ok(Report::new(table(&conflicts, total, &client.system_id().await?.to_string()), json))
}

/// One of the two writes of a conflict.
struct Row<'a> {
    /// Only the first row of a conflict names it.
    conflict: Option<&'a v1::Conflict>,
    outcome: &'static str,
    write: &'a v1::ConflictWrite,
}

/// `here` is the system id of this cluster.
fn table(conflicts: &[v1::Conflict], total: u64, here: &str) -> String {
    if total == 0 {
        return "no conflicts\n".to_owned();
    }

    let mut rows = Vec::new();
    for conflict in conflicts {
        let mut unnamed = Some(conflict);
        for (outcome, write) in [("won", &conflict.winner), ("lost", &conflict.loser)] {
            if let Some(write) = write {
                rows.push(Row { conflict: unnamed.take(), outcome, write });
            }
        }
    }

    let key = |conflict: &v1::Conflict| format!("\"{}\"", escape(&conflict.key, KEY_CHARS_MAX));
    let value = |value: &[u8]| quoted_value(value, VALUE_CHARS_MAX);
    let table = Table::of(&rows)
        .number("CONFLICT", |row| row.conflict.map_or_else(String::new, |conflict| conflict.number.to_string()))
        .text("KEY", |row| row.conflict.map_or_else(String::new, key))
        .text("WRITE", |row| row.outcome)
        .text("CLUSTER", |row| if row.write.origin == here { "this one" } else { &row.write.origin })
        .text("TIME", |row| value_or_dash(row.write.time))
        .text("VALUE", |row| row.write.value.as_deref().map_or_else(|| "deleted".to_owned(), value))
        .render();

    match conflicts.len() as u64 {
        shown if shown < total => format!("{table}\nthese are the newest {shown} of {total} conflicts\n"),
        _ => table,
    }
}

fn conflict_json(conflict: &v1::Conflict) -> Value {
    let mut object = Map::new();
    object.insert("number".to_owned(), conflict.number.into());
    insert_bytes(&mut object, "key", &conflict.key);
    object.insert("time".to_owned(), json!(conflict.time.map(|time| time.to_string())));
    object.insert("winner".to_owned(), json!(conflict.winner.as_ref().map(write_json)));
    object.insert("loser".to_owned(), json!(conflict.loser.as_ref().map(write_json)));
    object.into()
}

fn write_json(write: &v1::ConflictWrite) -> Value {
    let mut object = Map::new();
    object.insert("origin".to_owned(), write.origin.as_str().into());
    object.insert("time".to_owned(), json!(write.time.map(|time| time.to_string())));
    object.insert("deleted".to_owned(), write.value.is_none().into());
    if let Some(value) = &write.value {
        insert_bytes(&mut object, "value", value);
        object.insert("value_bytes".to_owned(), write.value_bytes.into());
    }
    object.into()
}
