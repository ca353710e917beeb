//! `get`, `put`, `delete` and `scan`.

pub mod args;
pub mod item;
pub mod outcome;
pub mod range;

use std::io::{IsTerminal, Read as _, stdout};
use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use bytes::Bytes;
use serde_json::{Map, Value, json};
use understudy_api::convert::escape;
use understudy_api::error::RpcError;
use understudy_client::{
    Client, ClientError, Commit, Compare, Entry, Item, Keys, PutStep, ReadOptions, Reason, Relation, Scan, Step, Txn,
};
use understudy_types::limits::VALUE_BYTES_MAX;
use understudy_types::text::{is_plain_ascii, one_line};

use self::args::{CommitArgs, DeleteArgs, GetArgs, PutArgs, ScanArgs};
use self::item::{info_json, info_text};
use self::outcome::{already_text, commit_report, span_text, write_report};
use crate::args::{KeyArgs, RangeArgs};
use crate::data::dump::format::ttl_ms;
use crate::data::txn;
use crate::data::undo::advice::{SEPARATE_ATTEMPTS, UndoAdvice};
use crate::exit::{Exit, UsageError, repeatable};
use crate::output::{JsonPosition, Printer, Report, Table, counted, insert_bytes, print_note, value_text};

/// The maximum length of a key in a message or in a table on a terminal, and of a value in any table, in characters.
pub const KEY_CHARS_MAX: usize = 60;
pub const VALUE_CHARS_MAX: usize = 40;
/// The number of rows of a scan that are formatted together. Longer scans are printed in several parts, to limit the
/// memory.
const ROWS_MAX: usize = 500;

/// Prints the bare value, or all details as JSON.
pub async fn get(client: &Client, args: GetArgs) -> anyhow::Result<Report> {
    args.read.warn_if_read_from_is_ignored();
    let key = key_of(args.key, args.keys)?;
    let (read, info) = client.read_with_info(key.clone(), args.read.options()).await?;

    let mut json = Map::new();
    insert_bytes(&mut json, "key", &key);
    json.insert("found".to_owned(), read.found.is_some().into());
    if let Some(found) = &read.found {
        insert_bytes(&mut json, "value", &found.value);
        json.insert("version".to_owned(), json!(JsonPosition::from(found.version)));
    }
    json.extend(info.map(|info| ("info".to_owned(), info_json(info))));
    json.insert("read_position".to_owned(), json!(JsonPosition::from(read.position)));
    json.insert("token".to_owned(), json!(read.token.map(|token| token.to_string())));

    let report = Report::empty().json(json);
    Ok(match &read.found {
        Some(found) if args.info => report.text(info_text(&key, found, info)),
        Some(found) => {
            let needs_line_end = stdout().is_terminal() && !found.value.ends_with(b"\n");
            report.bytes(&found.value).text(if needs_line_end { "\n" } else { "" })
        }
        None => {
            let key = escape(&key, KEY_CHARS_MAX);
            let error = format!("error: key \"{key}\" does not exist (position {})", read.position);
            report.text_notes([error]).exit(Exit::Negative)
        }
    })
}

pub fn key_of(text: String, keys: KeyArgs) -> Result<Bytes, UsageError> {
    if !keys.hex_key {
        return Ok(Bytes::from(text));
    }
    let refused = |_| {
        let shown = escape(text.as_bytes(), KEY_CHARS_MAX);
        UsageError(format!("\"{shown}\" is not a hexadecimal key; give two digits per byte, for example 6bff00"))
    };
    hex::decode(&text).map(Bytes::from).map_err(refused)
}

pub async fn put(client: &Client, mut args: PutArgs) -> anyhow::Result<Report> {
    let value = match (args.value.take(), &args.file) {
        (Some(text), None) => Bytes::from(text),
        (None | Some(_), Some(path)) => read_value(path)?,
        (None, None) => Bytes::new(),
    };
    let key = key_of(args.key.clone(), args.keys)?;
    let step = || Step::put(key.clone(), value.clone());
    if let Some(step) = args.ttl.map(|ttl| step().ttl(ttl.0)).or(args.lease.map(|lease| step().lease(lease))) {
        return put_with_expiry(client, key, step, &args).await;
    }
    let mut commit = Commit::new().put(key.clone(), value);
    if args.if_absent {
        commit = commit.if_absent(key.clone());
    }
    let outcome = client.commit(apply_args(commit, key, &args.commit)).await;
    Ok(commit_report(outcome, "committed", None))
}

/// Only a transaction can set an expiry. A compare that does not hold is reported like the precondition of a commit.
async fn put_with_expiry(client: &Client, key: Bytes, step: PutStep, args: &PutArgs) -> anyhow::Result<Report> {
    let (compare, required) = match args.commit.if_version {
        Some(version) => (Some(Compare::version(key.clone(), Relation::Equal, version)), format!("version {version}")),
        None => (args.if_absent.then(|| Compare::absent(key.clone())), "no value".to_owned()),
    };
    let mut put = txn::with_args(Txn::new().then(step), args.commit.write);
    if let Some(compare) = compare {
        put = put.when(compare).otherwise(Step::range(key.clone()).keys_only());
    }
    let outcome = client.txn(put).await.and_then(|outcome| {
        let found = match outcome.results.first().map(|result| result.items()) {
            _ if outcome.succeeded => return Ok(outcome),
            Some([item, ..]) => format!("version {}", item.version),
            Some([]) => "no value".to_owned(),
            None => "another state".to_owned(),
        };
        let message = RpcError::precondition_failed(&key, &required, &found).message;
        Err(ClientError::Aborted {
            key: escape(&key, KEY_CHARS_MAX),
            precondition: required,
            found: found.into(),
            message,
        })
    });
    Ok(write_report(outcome, |outcome| {
        let text = format!("committed at {}{}\n", outcome.position, already_text(outcome.already_done));
        Report::new(text, txn::outcome_json(&outcome))
    }))
}

/// Deletes a key, and reports whether it existed. The commit requires that the key exists, so the report is correct
/// even with concurrent writes. Deleting a key that does not exist counts as success.
pub async fn delete(client: &Client, args: DeleteArgs) -> anyhow::Result<Report> {
    let key = key_of(args.key, args.keys)?;
    if args.dry_run {
        return count_deletion(client, key).await;
    }
    if args.prefix {
        return delete_prefix(client, key, args.yes).await;
    }
    let mut commit = apply_args(Commit::new().delete(key.clone()), key.clone(), &args.commit);
    let is_conditional = args.commit.if_version.is_some();
    if !is_conditional {
        commit = commit.if_present(key.clone());
    }
    let outcome = client.commit(commit).await;
    if is_conditional || outcome.as_ref().err().and_then(ClientError::reason) != Some(Reason::PreconditionFailed) {
        return Ok(commit_report(outcome, "deleted, committed", Some(true)));
    }

    let text = format!("nothing to delete: key \"{}\" does not exist\n", escape(&key, KEY_CHARS_MAX));
    Ok(Report::new(text, json!({ "existed": false })))
}

async fn count_deletion(client: &Client, prefix: Bytes) -> anyhow::Result<Report> {
    let count = client.count(Keys::prefix(prefix), ReadOptions::linearizable()).await?.count;
    let text = format!("would delete {}; nothing was changed\n", counted(count, "key"));
    Ok(Report::new(text, json!({ "dry_run": true, "would_delete": count })))
}

async fn delete_prefix(client: &Client, prefix: Bytes, may_delete_all: bool) -> anyhow::Result<Report> {
    if prefix.is_empty() && !may_delete_all {
        return Err(UsageError("an empty prefix deletes all keys; if you mean that, add --yes".to_owned()).into());
    }

    let advice = UndoAdvice::ask(client).await?;
    let mut first = None;
    // The position is printed at once, because whoever notices a mistake interrupts the command.
    let note_first = |position| {
        if first.is_none() {
            first = Some(position);
            print_note(format!("note: this takes several commits; the first one is at {position}"));
            print_note(format!(
                "note: to undo them, also after an interruption: {}",
                advice.series_command(position, &prefix)
            ));
            print_note(format!("note: {}", advice.validity()));
        }
    };
    let deleted = client.delete_range_with_progress(Keys::prefix(prefix.clone()), note_first).await.map_err(repeatable);
    if deleted.is_err() && first.is_some() {
        print_note(SEPARATE_ATTEMPTS);
    }
    let deleted = deleted.context("the deletion has not finished, and may have deleted some keys")?;

    let first = first.unwrap_or(deleted.position);
    let undo_command = (deleted.count > 0).then(|| advice.series_command(first, &prefix));
    let mut text =
        format!("deleted {}, committed {}\n", counted(deleted.count, "key"), span_text(first, deleted.position));
    text.extend(undo_command.as_ref().map(|command| advice.text(command)));

    let json = json!({
        "deleted": deleted.count,
        "undo_command": undo_command,
        "first_position": JsonPosition::from(first),
        "position": JsonPosition::from(deleted.position),
        "token": deleted.token.map(|token| token.to_string()),
    });
    Ok(Report::new(text, json))
}

fn apply_args(commit: Commit, key: Bytes, args: &CommitArgs) -> Commit {
    let mut commit = args.write.durability.into_iter().fold(commit, Commit::level);
    if let Some(version) = args.if_version {
        commit = commit.if_version(key, version);
    }
    args.write.request_id.into_iter().fold(commit, Commit::request_id)
}

/// Reads a value from a file or standard input. Stops reading at the size limit of values.
fn read_value(path: &Path) -> anyhow::Result<Bytes> {
    let limit = VALUE_BYTES_MAX as u64 + 1;
    let mut value = Vec::new();
    if path == Path::new("-") {
        std::io::stdin().lock().take(limit).read_to_end(&mut value).context("cannot read standard input")?;
    } else {
        let shown = path.display();
        let file = std::fs::File::open(path).map_err(|error| anyhow::anyhow!("cannot open {shown}: {error}"))?;
        file.take(limit).read_to_end(&mut value).map_err(|error| anyhow::anyhow!("cannot read {shown}: {error}"))?;
    }
    if value.len() > VALUE_BYTES_MAX {
        let shown = path.display();
        anyhow::bail!(
            "{shown} has more than {VALUE_BYTES_MAX} bytes, the limit of a value; split it into several keys"
        );
    }
    Ok(value.into())
}

pub fn range_of(args: RangeArgs) -> Result<Scan, UsageError> {
    let key = |text: Option<String>| key_of(text.unwrap_or_default(), args.keys);
    Ok(match args.prefix {
        Some(prefix) => Scan::prefix(key(Some(prefix))?),
        None => Scan::range(key(args.start)?, key(args.end)?),
    })
}

/// Lists keys as a table, or as one JSON object per line.
pub async fn scan(client: &Client, printer: Printer, has_timeout: bool, mut args: ScanArgs) -> anyhow::Result<Report> {
    args.read.warn_if_read_from_is_ignored();
    args.range.prefix = args.range.prefix.or(args.bare_prefix.take());
    if args.count {
        return count(client, has_timeout, args).await;
    }
    let is_terminal = stdout().is_terminal();
    let is_hex = args.range.keys.hex_key;
    let range = range_of(args.range)?.limit(args.limit).read(args.read.options());
    let range = if args.reverse { range.reverse() } else { range };
    let bounds = hex_bounds(&range);
    let mut scan = client.scan(if args.keys_only { range.keys_only() } else { range }).await?;
    // Other programs may process the keys, so they are only truncated on a terminal.
    let key_chars_max = if is_terminal { KEY_CHARS_MAX } else { usize::MAX };
    let mut rows: Vec<Entry> = Vec::new();
    let mut ttls: Vec<Option<Duration>> = Vec::new();
    let mut first = true;
    let mut batch = printer.batch();
    loop {
        let entry = scan.next_item().await;
        let ended = !matches!(entry, Some(Ok(_)));
        if ended || rows.len() == ROWS_MAX {
            let mut unprintable = None;
            let text = || {
                if !args.keys_only {
                    return rows_text(&rows, first, key_chars_max);
                }
                let mut text = String::new();
                unprintable = rows.iter().find(|entry| !add_key_line(&mut text, &entry.key, is_hex, is_terminal));
                text
            };
            batch.add_all(text, rows.iter().zip(&ttls).map(|(entry, ttl)| entry_json(entry, *ttl, !args.keys_only)));
            batch.print()?;
            if let Some(entry) = unprintable {
                anyhow::bail!(
                    "the key \"{}\" is not printable, so the list ends before it; choose the keys only with --hex-key{bounds}, \
                     and give --hex-key to the command that gets them",
                    escape(&entry.key, KEY_CHARS_MAX)
                );
            }
            first = false;
            rows.clear();
            ttls.clear();
        }
        let Some(Item { key, value, version, info, .. }) = entry.transpose()? else { return Ok(Report::empty()) };
        rows.push(Entry { key, value, version });
        ttls.push(info.and_then(|info| info.ttl));
    }
}

async fn count(client: &Client, has_timeout: bool, args: ScanArgs) -> anyhow::Result<Report> {
    let range = range_of(args.range)?;
    let counted = match has_timeout {
        true => client.count(Keys::range(range.start().clone(), range.end().clone()), args.read.options()).await?,
        false => client.count_or_scan(range.read(args.read.options())).await?,
    };

    let json = json!({
        "count": counted.count,
        "read_position": JsonPosition::from(counted.position),
        "token": counted.token.map(|token| token.to_string()),
    });
    Ok(Report::new(format!("{}\n", counted.count), json))
}

/// The flags that choose `range` together with `--hex-key`, each after a space.
fn hex_bounds(range: &Scan) -> String {
    let bounds = [("start", range.start()), ("end", range.end())];
    let given = bounds.iter().filter(|(_, key)| !key.is_empty());
    given.map(|(flag, key)| format!(" --{flag} {}", hex::encode(key))).collect()
}

/// Returns false, and adds nothing, if another command could not take the line from a pipe as it is.
fn add_key_line(text: &mut String, key: &[u8], is_hex: bool, is_terminal: bool) -> bool {
    let printable = std::str::from_utf8(key).ok().filter(|text| is_plain_ascii(key) || one_line(text) == *text);
    match printable {
        _ if is_hex => *text += &hex::encode(key),
        _ if is_terminal => *text += &escape(key, usize::MAX),
        Some(key) => *text += key,
        None => return false,
    }
    text.push('\n');
    true
}

fn rows_text(rows: &[Entry], has_header: bool, key_chars_max: usize) -> String {
    if rows.is_empty() {
        return String::new();
    }

    let text = Table::of(rows)
        .text("KEY", |entry| escape(&entry.key, key_chars_max))
        .text("VERSION", |entry| entry.version)
        .number("BYTES", |entry| entry.value.len())
        .text("VALUE", |entry| value_text(&entry.value, VALUE_CHARS_MAX))
        .render();
    if has_header { text } else { text.split_once('\n').map_or("", |(_, body)| body).to_owned() }
}

fn entry_json(entry: &Entry, ttl: Option<Duration>, has_value: bool) -> Value {
    let mut object = Map::new();
    insert_bytes(&mut object, "key", &entry.key);
    if has_value {
        insert_bytes(&mut object, "value", &entry.value);
    }
    object.insert("version".to_owned(), json!(JsonPosition::from(entry.version)));
    object.extend(ttl.map(|ttl| ("ttl_ms".to_owned(), ttl_ms(ttl).into())));
    object.into()
}

#[cfg(test)]
mod tests {
    use understudy_types::{Lsn, Position, TimelineId};

    use super::*;

    fn entry(key: &'static [u8], value: &'static [u8]) -> Entry {
        let version = Position::new(TimelineId::new(2), Lsn::new(0x0100_00A0));
        Entry { key: Bytes::from_static(key), value: Bytes::from_static(value), version }
    }

    #[test]
    fn a_scan_is_printed_as_a_table_with_escaped_bytes() {
        let rows = [entry(b"a", b"one\ntwo"), entry(b"b\xff", &[b'x'; 50])];
        let text = rows_text(&rows, true, KEY_CHARS_MAX);
        assert_eq!(
            text,
            "KEY    VERSION       BYTES  VALUE\n\
             a      0/010000A0@2      7  one\\ntwo\n\
             b\\xff  0/010000A0@2     50  xxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxx…\n"
        );
        let more = rows_text(&rows, false, KEY_CHARS_MAX);
        assert!(!more.contains("VERSION"), "{more}");
        assert_eq!(rows_text(&[], true, KEY_CHARS_MAX), "");
    }

    #[test]
    fn a_hexadecimal_key_may_contain_any_bytes() {
        let key = |text: &str, hex_key| key_of(text.to_owned(), KeyArgs { hex_key });
        assert_eq!(key("6bff00", true).expect("a key"), Bytes::from_static(b"k\xff\x00"));
        assert_eq!(key("6bff00", false).expect("a key"), "6bff00");
        for text in ["6", "6bf", "xy", "6b ff", "0x6b", "ä1"] {
            assert!(key(text, true).expect_err(text).to_string().contains("two digits per byte"), "{text}");
        }
    }
}
