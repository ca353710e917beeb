//! `understudy usage`: what takes the space. The keys and the nodes need different rights, so a user may get only one of the two.

use bytes::Bytes;
use clap::Args;
use futures::future::{OptionFuture, join};
use indicatif::ProgressBar;
use serde_json::{Map, Value, json};
use understudy_api::convert::escape;
use understudy_api::v1;
use understudy_client::{Client, ClientError};

use super::kv::key_of;
use crate::args::KeyArgs;
use crate::output::{Report, Table, bytes_text, counted, insert_bytes, one_line, or_dash, print_note, value_or_dash};

const NAME_CHARS_MAX: usize = 70;
/// JSON has more of both.
const VALUES_SHOWN_MAX: usize = 5;
const HOLDERS_SHOWN_MAX: usize = 2;

#[derive(Debug, Args)]
pub struct UsageArgs {
    /// Only the keys that begin with this; without it, all keys and the nodes
    prefix: Option<String>,
    /// The same as the argument PREFIX
    #[arg(long = "prefix", value_name = "PREFIX", conflicts_with = "prefix")]
    prefix_flag: Option<String>,
    /// Read all keys instead of estimating
    #[arg(long)]
    exact: bool,
    /// Levels of folders to tell apart
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    depth: u32,
    /// The character that ends the name of a folder
    #[arg(long, default_value = "/", value_name = "CHARACTER", value_parser = one_byte)]
    separator: u8,
    /// Maximum number of names, the largest ones
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=200))]
    limit: u32,
    #[command(flatten)]
    keys: KeyArgs,
}

fn one_byte(text: &str) -> Result<u8, &'static str> {
    match text.as_bytes() {
        [byte] => Ok(*byte),
        _ => Err("give one ASCII character, such as / or :"),
    }
}

pub async fn run(client: &Client, args: UsageArgs) -> anyhow::Result<Report> {
    let UsageArgs { prefix, prefix_flag, exact, depth, separator, limit, keys } = args;
    let prefix = key_of(prefix.or(prefix_flag).unwrap_or_default(), keys)?;
    let of_nodes = OptionFuture::from(prefix.is_empty().then(|| client.node_usage()));
    let request = v1::KeyUsageRequest { prefix, exact, separator: vec![separator].into(), depth, limit };

    let spinner = ProgressBar::new_spinner();
    let progress = |so_far: v1::DataAmount| {
        spinner.set_message(format!("counted {} with {}", counted(so_far.keys, "key"), bytes_text(so_far.bytes)));
    };
    let answers = join(client.key_usage(request, progress), of_nodes).await;
    spinner.finish_and_clear();

    let (keys, nodes) = match answers {
        (Err(error @ ClientError::Invalid { .. }), Some(Ok(nodes))) => {
            print_note(format!("the keys are not shown: {error}"));
            (None, Some(nodes))
        }
        (Ok(keys), Some(Err(error @ ClientError::Invalid { .. }))) => {
            print_note(format!("the nodes are not shown: {error}"));
            (Some(keys), None)
        }
        (keys, nodes) => (Some(keys?), nodes.transpose()?),
    };

    let sections: Vec<String> = keys.iter().map(keys_text).chain(nodes.as_deref().map(nodes_text)).collect();
    Ok(Report::new(sections.join("\n"), json!({ "keys": keys.as_ref().map(keys_json), "nodes": nodes })))
}

/// The totals for `status`: those of the primary, or else of any member.
pub fn totals_line(status: &v1::StatusResponse) -> Option<String> {
    let measured = status.members.iter().filter(|member| member.usage.is_some());
    let member = measured.max_by_key(|member| (member.name == status.primary, member.apply_lsn))?;
    let usage = member.usage?;

    let keys = key_count_text(usage.data);
    let live = live_text(usage.data);
    let history = history_text(usage.data);
    let noun = if keys == "1" { "key" } else { "keys" };
    let [store, wal] = [usage.store_bytes, usage.wal_bytes].map(bytes_text);
    Some(format!("{keys} {noun}, {live} live, {history} history; on {}: store {store}, WAL {wal}", member.name))
}

fn key_count_text(amount: Option<v1::DataAmount>) -> String {
    marked(amount, |amount| if amount.estimated { three_digits(amount.keys) } else { amount.keys }.to_string())
}

fn live_text(amount: Option<v1::DataAmount>) -> String {
    marked(amount, |amount| bytes_text(amount.bytes))
}

fn history_text(amount: Option<v1::DataAmount>) -> String {
    marked(amount, |amount| bytes_text(amount.history_bytes))
}

/// A figure of the amount, with a mark if it is an estimate.
fn marked(amount: Option<v1::DataAmount>, figure: impl Fn(v1::DataAmount) -> String) -> String {
    value_or_dash(amount.map(|amount| format!("{}{}", if amount.estimated { "~" } else { "" }, figure(amount))))
}

/// More digits would claim a precision that an estimate does not have.
fn three_digits(number: u64) -> u64 {
    let unit = 10_u64.pow(number.max(1).ilog10().saturating_sub(2));
    number.saturating_add(unit / 2) / unit * unit
}

fn keys_text(usage: &v1::KeyUsageResponse) -> String {
    let mut rows: Vec<_> = usage.parts.iter().map(|part| (escape(&part.name, NAME_CHARS_MAX), part.amount)).collect();
    if usage.other.is_some_and(|other| other.bytes > 0 || other.history_bytes > 0) {
        rows.push(("(other names)".to_owned(), usage.other));
    }
    rows.push((format!("(total on {})", usage.answered_by), usage.total));

    let mut text = Table::of(&rows)
        .text("NAME", |(name, _)| name)
        .number("KEYS", |(_, amount)| key_count_text(*amount))
        .number("LIVE", |(_, amount)| live_text(*amount))
        .number("HISTORY", |(_, amount)| history_text(*amount))
        .render();
    let is_estimate = usage.total.is_some_and(|total| total.estimated);
    if is_estimate {
        text += "~ marks an estimate; --exact counts\n";
    }

    if !usage.largest_values.is_empty() {
        let header = if is_estimate { "LARGEST VALUES SEEN" } else { "LARGEST VALUES" };
        let values = Table::of(usage.largest_values.iter().take(VALUES_SHOWN_MAX))
            .text(header, |value| escape(&value.key, NAME_CHARS_MAX))
            .number("SIZE", |value| bytes_text(value.bytes));
        text += &format!("\n{}", values.render());
    }
    text
}

fn nodes_text(nodes: &[v1::MemberUsage]) -> String {
    let size = |bytes: Option<u64>| value_or_dash(bytes.map(bytes_text));
    let mut text = Table::of(nodes)
        .text("NODE", |node| &node.name)
        .number("LIVE", |node| live_text(node.usage.and_then(|usage| usage.data)))
        .number("HISTORY", |node| history_text(node.usage.and_then(|usage| usage.data)))
        .number("STORE", |node| size(node.usage.map(|usage| usage.store_bytes)))
        .number("WAL", |node| size(node.usage.map(|usage| usage.wal_bytes)))
        .number("FREE", |node| size(node.disk_free_bytes))
        .text("WAL IS KEPT FOR", holders_text)
        .render();

    for node in nodes.iter().filter(|node| !node.problem.is_empty()) {
        text += &format!("{} {}; this is its last report\n", node.name, one_line(&node.problem));
    }
    text
}

fn holders_text(node: &v1::MemberUsage) -> String {
    let holders = node.wal_holders.iter().take(HOLDERS_SHOWN_MAX);
    let holders: Vec<String> = holders.map(|it| format!("{} {}", it.name, bytes_text(it.bytes))).collect();
    or_dash(&holders.join(", "))
}

fn keys_json(usage: &v1::KeyUsageResponse) -> Value {
    let object = |label: &str, name: &Bytes, field: &str, value: Value| {
        let mut object = Map::new();
        insert_bytes(&mut object, label, name);
        object.insert(field.to_owned(), value);
        object
    };
    let parts: Vec<_> = usage.parts.iter().map(|it| object("name", &it.name, "amount", json!(it.amount))).collect();
    let values: Vec<_> =
        usage.largest_values.iter().map(|it| object("key", &it.key, "bytes", json!(it.bytes))).collect();
    json!({
        "answered_by": usage.answered_by,
        "position": usage.position,
        "total": usage.total,
        "parts": parts,
        "other": usage.other,
        "largest_values": values,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_estimates_are_marked_and_rounded() {
        let cells = |amount| [key_count_text(amount), live_text(amount), history_text(amount)];
        let exact = v1::DataAmount { keys: 19_987_654, bytes: 7, history_bytes: 0, estimated: false };
        assert_eq!(cells(Some(exact)), ["19987654", "7 B", "0 B"]);
        assert_eq!(cells(Some(v1::DataAmount { estimated: true, ..exact })), ["~20000000", "~7 B", "~0 B"]);
        assert_eq!([0, 999, 1_234].map(three_digits), [0, 999, 1_230]);
    }
}
