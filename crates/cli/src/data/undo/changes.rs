//! `understudy changes`: one line for each commit.

use anyhow::Context;
use serde_json::{Map, Value, json};
use understudy_api::convert::escape;
use understudy_api::v1::{self, CommitKind};
use understudy_backup::restore::time_text;
use understudy_client::Client;
use understudy_types::Position;

use super::args::ChangesArgs;
use super::values::{value_json, value_text};
use super::{progress_bar, show_progress};
use crate::data::kv::KEY_CHARS_MAX;
use crate::output::{JsonPosition, Printer, Report, counted, insert_bytes, or_dash, position_text, print_note};

/// The width is fixed, because the rows are printed as they arrive.
struct Column {
    header: &'static str,
    width: usize,
    cell: fn(&v1::CommitSummary) -> String,
}

const COLUMNS: [Column; 5] = [
    Column { header: "TIME", width: 27, cell: |commit| time_text(commit.time_us) },
    Column { header: "POSITION", width: 13, cell: |commit| position_text(commit.position) },
    Column { header: "USER", width: 10, cell: |commit| or_dash(&commit.user) },
    Column { header: "KIND", width: 18, cell: kind_text },
    Column { header: "CHANGES", width: 0, cell: changes_text },
];

pub async fn run(client: &Client, printer: Printer, args: ChangesArgs) -> anyhow::Result<Report> {
    let selection = args.filter.selection(args.since)?;
    let values = args.values || selection.single_key;

    let mut messages = client.list_changes_with(v1::ListChangesRequest { selection: Some(selection), values }).await?;
    let bar = progress_bar();
    let mut is_empty = true;
    while let Some(message) = messages.next().await.context("cannot list all changes")? {
        show_progress(&bar, message.progress.as_ref());
        for warning in [&message.warning, &message.user_warning].into_iter().filter(|text| !text.is_empty()) {
            bar.suspend(|| print_note(format!("warning: {warning}")));
        }

        let mut batch = printer.batch();
        for commit in message.commits.iter().filter(|commit| !args.deletes || commit.deletes > 0) {
            let header = if is_empty { row(|column| column.header.to_owned()) } else { String::new() };
            batch.add(|| header + &commit_text(commit), || commit_json(commit));
            is_empty = false;
        }
        bar.suspend(|| batch.print())?;
    }

    Ok(Report::empty().text_notes(is_empty.then_some("no commit matches; an earlier --since looks further back")))
}

fn row(cell: impl Fn(&Column) -> String) -> String {
    COLUMNS.map(|column| format!("{:<1$}", cell(&column), column.width)).join("  ") + "\n"
}

fn changes_text(commit: &v1::CommitSummary) -> String {
    let mut changes = Vec::new();
    for (count, noun, prefix) in
        [(commit.puts, "put", &commit.put_prefix), (commit.deletes, "delete", &commit.delete_prefix)]
    {
        if count > 0 {
            let more = if count > 1 { "*" } else { "" };
            changes.push(format!("{} \"{}\"{more}", counted(count, noun), escape(prefix, KEY_CHARS_MAX)));
        }
    }
    changes.join(", ")
}

pub(super) fn commit_text(commit: &v1::CommitSummary) -> String {
    let mut text = row(|column| (column.cell)(commit));

    for write in &commit.writes {
        let [old, new] = [&write.old, &write.new].map(|value| value_text(value.as_ref()));
        text += &format!("  \"{}\": {old} -> {new}\n", escape(&write.key, usize::MAX));
    }
    let unlisted = (commit.puts + commit.deletes).saturating_sub(commit.writes.len() as u64);
    if unlisted > 0 && !commit.writes.is_empty() {
        text += &format!("  and {unlisted} more; --prefix narrows the list\n");
    }
    text
}

fn kind_text(commit: &v1::CommitSummary) -> String {
    match commit.kind() {
        CommitKind::Unspecified => "-".to_owned(),
        CommitKind::Client => "client".to_owned(),
        CommitKind::Expiry => "expiry".to_owned(),
        CommitKind::Undo => "undo".to_owned(),
        CommitKind::Subscription if commit.subscription.is_empty() => "subscription".to_owned(),
        CommitKind::Subscription => format!("subscription {}", commit.subscription),
    }
}

/// For example `client, user ada, at 0/01000210@1, 2026-12-17T07:15:09.441030Z`.
pub(super) fn author_text(commit: &v1::CommitSummary) -> String {
    let user = if commit.user.is_empty() { String::new() } else { format!(", user {}", commit.user) };
    format!("{}{user}, at {}, {}", kind_text(commit), position_text(commit.position), time_text(commit.time_us))
}

pub(super) fn author_json(commit: &v1::CommitSummary) -> Map<String, Value> {
    let mut object = Map::new();
    object.insert("time".to_owned(), time_text(commit.time_us).into());
    object.insert("position".to_owned(), json!(commit.position.map(Position::from).map(JsonPosition::from)));
    object.insert("user".to_owned(), json!((!commit.user.is_empty()).then_some(&commit.user)));
    object.insert("kind".to_owned(), json!(commit.kind()));
    object.insert("subscription".to_owned(), json!((!commit.subscription.is_empty()).then_some(&commit.subscription)));
    object
}

pub(super) fn commit_json(commit: &v1::CommitSummary) -> Value {
    let mut object = author_json(commit);
    object.insert("puts".to_owned(), commit.puts.into());
    insert_bytes(&mut object, "put_prefix", &commit.put_prefix);
    object.insert("deletes".to_owned(), commit.deletes.into());
    insert_bytes(&mut object, "delete_prefix", &commit.delete_prefix);
    if !commit.writes.is_empty() {
        object.insert("writes".to_owned(), commit.writes.iter().map(write_json).collect());
    }
    object.into()
}

fn write_json(write: &v1::WrittenKey) -> Value {
    let mut object = Map::new();
    insert_bytes(&mut object, "key", &write.key);
    object.insert("old".to_owned(), value_json(write.old.as_ref()));
    object.insert("new".to_owned(), value_json(write.new.as_ref()));
    object.into()
}
