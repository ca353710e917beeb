//! `understudy changes`: one line for each commit.

use anyhow::Context;
use serde_json::{Map, Value, json};
use understudy_api::convert::escape;
use understudy_api::v1;
use understudy_backup::restore::time_text;
use understudy_client::Client;
use understudy_types::Position;

use super::args::ChangesArgs;
use super::{progress_bar, show_progress};
use crate::args::Output;
use crate::data::kv::KEY_CHARS_MAX;
use crate::exit::Exit;
use crate::output::{JsonPosition, counted, insert_bytes, json_line, or_dash, position_text, print, print_note};

pub async fn run(client: &Client, output: Output, args: ChangesArgs) -> anyhow::Result<Exit> {
    let mut messages = client.list_changes(args.filter.selection(Some(args.since))?).await?;
    let bar = progress_bar();
    let mut is_empty = true;
    while let Some(message) = messages.next().await.context("cannot list all changes")? {
        show_progress(&bar, message.progress.as_ref());
        if !message.warning.is_empty() {
            bar.suspend(|| print_note(format!("warning: {}", message.warning)));
        }

        let mut text = String::new();
        for commit in message.commits.iter().filter(|commit| !args.deletes || commit.deletes > 0) {
            text += &match output {
                Output::Table if is_empty => row("TIME", "POSITION", "USER", "CHANGES") + &commit_text(commit),
                Output::Table => commit_text(commit),
                Output::Json => json_line(&commit_json(commit))?,
            };
            is_empty = false;
        }
        bar.suspend(|| print(&text))?;
    }

    if is_empty && matches!(output, Output::Table) {
        bar.suspend(|| print_note("no commit matches; an earlier --since looks further back"));
    }
    Ok(Exit::Done)
}

/// The widths are fixed, because the rows are printed as they arrive.
fn row(time: &str, position: &str, user: &str, changes: &str) -> String {
    format!("{time:<27}  {position:<13}  {user:<10}  {changes}\n")
}

pub(super) fn commit_text(commit: &v1::CommitSummary) -> String {
    let mut changes = Vec::new();
    for (count, noun, prefix) in
        [(commit.puts, "put", &commit.put_prefix), (commit.deletes, "delete", &commit.delete_prefix)]
    {
        if count > 0 {
            let more = if count > 1 { "*" } else { "" };
            changes.push(format!("{} \"{}\"{more}", counted(count, noun), escape(prefix, KEY_CHARS_MAX)));
        }
    }
    row(&time_text(commit.time_us), &position_text(commit.position), &or_dash(&commit.user), &changes.join(", "))
}

pub(super) fn commit_json(commit: &v1::CommitSummary) -> Value {
    let mut object = Map::new();
    object.insert("time".to_owned(), time_text(commit.time_us).into());
    object.insert("position".to_owned(), json!(commit.position.map(Position::from).map(JsonPosition::from)));
    object.insert("user".to_owned(), json!((!commit.user.is_empty()).then_some(&commit.user)));
    object.insert("puts".to_owned(), commit.puts.into());
    insert_bytes(&mut object, "put_prefix", &commit.put_prefix);
    object.insert("deletes".to_owned(), commit.deletes.into());
    insert_bytes(&mut object, "delete_prefix", &commit.delete_prefix);
    object.into()
}
