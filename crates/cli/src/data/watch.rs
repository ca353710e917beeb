//! `understudy watch`: prints the changes of keys. A signal ends it, as it ends `tail -f`.

pub mod args;
mod slot;

use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;
use serde_json::{Map, Value, json};
use understudy_api::convert::escape;
use understudy_client::{Change, Client, ClientError, Keys, Position, Watch, WatchEvent};

use self::args::WatchArgs;
use crate::cluster::history;
use crate::data::kv::item::{info_json, item_json};
use crate::data::kv::key_of;
use crate::output::{JsonPosition, Printer, Report, insert_bytes, print_note, quoted_value, time_text};

pub async fn run(client: &Client, printer: Printer, mut args: WatchArgs) -> anyhow::Result<Report> {
    if let Some(name) = &args.slot {
        return slot::run(client, printer, name, args.limit).await;
    }
    history::complete(client, &mut args.from).await?;
    let watch = Watch::new(Keys::prefix(key_of(args.one_prefix()?, args.keys)?)).progress();
    let watch = args.from.into_iter().fold(watch, Watch::after);
    let mut events = client.watch(if args.previous { watch.previous() } else { watch }).await?;
    let mut printed = events.position();
    printer.print(start_report(printed))?;
    let mut is_closed = tokio::task::spawn_blocking(wait_for_closed_output);
    let (mut commits, mut is_failing) = (0, false);
    let mut batch = printer.batch();
    while args.limit.is_none_or(|limit| commits < limit) {
        let next = tokio::select! {
            next = events.next() => next,
            _ = &mut is_closed => break,
        };
        let event = match next {
            Some(Ok(event)) => event,
            Some(Err(ClientError::Unavailable { why })) => {
                if !std::mem::replace(&mut is_failing, true) {
                    print_note(format!(
                        "warning: the watch has paused after {}, still trying: {why}",
                        events.position()
                    ));
                }
                continue;
            }
            Some(Err(error)) => anyhow::bail!("the watch has ended after {}: {error}", events.position()),
            None => break,
        };

        let new = (event.position != printed).then_some(&event);
        batch.add_all(|| lines(&event), new.iter().map(|event| event_json(event.position, Some(event))));
        batch.print()?;

        (printed, is_failing) = (event.position, false);
        commits += u64::from(!event.changes.is_empty());
    }
    Ok(Report::empty())
}

fn start_report(start: Position) -> Report {
    Report::empty().json(event_json(start, None)).text_notes([format!("watching after {start}")])
}

/// Returns when the reader has closed the pipe. A write would notice that only with the next change.
fn wait_for_closed_output() {
    let stdout = std::io::stdout();
    // Without requested events, only errors and hang-ups are reported.
    while poll(&mut [PollFd::new(&stdout, PollFlags::empty())], None) == Err(Errno::INTR) {}
}

/// One line for each change. Keys and values are quoted and complete.
fn lines(event: &WatchEvent) -> String {
    let quoted = |bytes: &[u8]| format!("\"{}\"", escape(bytes, usize::MAX));
    let line = |change: &Change| {
        let what = match &change.value {
            Some(value) => format!("put {} {}", quoted(&change.key), quoted_value(value, usize::MAX)),
            None => format!("delete {}", quoted(&change.key)),
        };
        let previous = match &change.previous {
            Some(item) => format!(" was {}", quoted_value(&item.value, usize::MAX)),
            None if change.previous_omitted => " (previous value omitted)".to_owned(),
            None => String::new(),
        };
        format!("{} {what}{previous}\n", event.position)
    };
    event.changes.iter().map(line).collect()
}

/// One commit; without changes, only how far the watch has come.
fn event_json(position: Position, event: Option<&WatchEvent>) -> Value {
    let changes: Value = event.into_iter().flat_map(|event| &event.changes).map(change_json).collect();
    let time = event.and_then(|event| event.time).map(time_text);
    json!({ "position": JsonPosition::from(position), "time": time, "changes": changes })
}

fn change_json(change: &Change) -> Value {
    let mut object = Map::new();
    insert_bytes(&mut object, "key", &change.key);
    object.insert("deleted".to_owned(), change.value.is_none().into());
    if let Some(value) = &change.value {
        insert_bytes(&mut object, "value", value);
    }
    object.extend(change.info.map(|info| ("info".to_owned(), info_json(info))));
    object.extend(change.previous.as_ref().map(|item| ("previous".to_owned(), item_json(item, true).into())));
    object.extend(change.previous_omitted.then(|| ("previous_omitted".to_owned(), true.into())));
    object.into()
}
