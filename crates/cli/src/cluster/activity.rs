//! `understudy activity`: who causes the load, on which keys, and which calls are slow.

use std::net::{IpAddr, SocketAddr};

use clap::{Args, Subcommand};
use understudy_api::{convert, v1};
use understudy_client::Client;
use understudy_types::text::cut;

use crate::exit::Exit;
use crate::output::{Report, Table, bytes_text, duration_text, or_dash, print_note};

/// For the keys in a table with many columns.
const KEY_CHARS_MAX: usize = 40;
const STAGES_MAX: usize = 3;

#[derive(Debug, Args)]
pub struct ActivityArgs {
    #[command(subcommand)]
    command: Option<ActivityCommand>,
    /// List each open connection, instead of the sum for each client
    #[arg(long)]
    connections: bool,
    /// Show only the clients of this user
    #[arg(long, value_name = "USER")]
    by: Option<String>,
    /// Show only the clients at this IP address
    #[arg(long, value_name = "IP")]
    from: Option<IpAddr>,
    /// Maximum number of rows in each table
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=1000))]
    limit: u32,
}

impl ActivityArgs {
    pub fn only_reads(&self) -> bool {
        self.command.is_none()
    }
}

#[derive(Debug, Subcommand)]
enum ActivityCommand {
    /// Close the connection of a client; its open commits may still take effect
    End {
        /// The node to which the client is connected
        node: String,
        /// The IP address and port of the client, as `activity --connections` shows them
        address: SocketAddr,
    },
}

pub async fn run(client: &Client, args: ActivityArgs) -> anyhow::Result<Report> {
    if let Some(ActivityCommand::End { node, address }) = args.command {
        return end(client, &node, address).await;
    }

    let host = args.from.map_or_else(String::new, |host| host.to_string());
    let answer =
        client.activity(v1::ActivityRequest { limit: args.limit, user: args.by.unwrap_or_default(), host }).await?;
    for v1::MissingNode { name, problem } in &answer.missing {
        print_note(format!("warning: the clients of {name} are missing, because it {problem}"));
    }
    Ok(Report::new(text(&answer, args.connections), &answer))
}

async fn end(client: &Client, node: &str, address: SocketAddr) -> anyhow::Result<Report> {
    let ended = client.end_connection(node, &address.to_string()).await?;
    let text = match ended {
        true => format!("ended the connection from {address} to {node}; the client may connect again\n"),
        false => format!("{node} has no connection from {address}; see `understudy activity --connections`\n"),
    };
    let exit = if ended { Exit::Done } else { Exit::Negative };
    Ok(Report::new(text, v1::EndConnectionResponse { ended }).exit(exit))
}

fn text(answer: &v1::ActivityResponse, lists_connections: bool) -> String {
    let (what, rows, total) = match lists_connections {
        true => ("connections", &answer.connections, answer.connections_total),
        false => ("clients", &answer.clients, answer.clients_total),
    };
    let mut text = format!("{what} of {}, per second in the last 10 s\n{}", answer.nodes.join(", "), rates(rows));
    if total > rows.len() as u64 {
        text += &format!("and {} more; see --limit\n", total - rows.len() as u64);
    }

    let is_holding = |row: &&v1::ClientActivity| row.watches + row.leases + row.open_calls > 0;
    let holding: Vec<_> = rows.iter().filter(is_holding).collect();
    if !holding.is_empty() {
        text += &format!("\nopen now\n{}", open(&holding));
    }
    if !answer.prefixes.is_empty() {
        text += &format!("\nbusiest keys, per second, estimated from a sample\n{}", prefixes(&answer.prefixes));
    }
    if !answer.slow_calls.is_empty() {
        text += &format!("\nlatest slow calls\n{}", slow_calls(&answer.slow_calls));
    }
    text
}

/// The columns that tell the clients apart.
fn clients<'a>(rows: impl IntoIterator<Item = &'a v1::ClientActivity>) -> Table<'a, v1::ClientActivity> {
    Table::of(rows)
        .text("NODE", |row| or_dash(&row.node))
        .text("USER", |row| or_dash(&row.user))
        .text("ADDRESS", |row| or_dash(&row.address))
        .text("API", |row| or_dash(&row.api))
}

fn rates(rows: &[v1::ClientActivity]) -> String {
    clients(rows)
        .text("AGENT", |row| or_dash(&row.agent))
        .number("CONNECTS", |row| rate_text(row.new_connections_per_second))
        .number("CALLS", |row| rate_text(row.calls_per_second))
        .number("READS", |row| rate_text(row.reads_per_second))
        .number("WRITES", |row| rate_text(row.writes_per_second))
        .number("IN", |row| bytes_text(row.received_bytes_per_second as u64))
        .number("OUT", |row| bytes_text(row.sent_bytes_per_second as u64))
        .text("MOSTLY", |row| keys_text(row.busiest_prefix.as_ref(), KEY_CHARS_MAX))
        .render()
}

fn open(rows: &[&v1::ClientActivity]) -> String {
    clients(rows.iter().copied())
        .number("CONNS", |row| row.open_connections)
        .number("WATCHES", |row| row.watches)
        .number("LEASES", |row| row.leases)
        .number("CALLS", |row| row.open_calls)
        .number("IDLE SCANS", |row| row.idle_scans)
        .text("OLDEST CALL", |row| call_text(row.oldest_call.as_ref()))
        .render()
}

fn prefixes(rows: &[v1::PrefixActivity]) -> String {
    Table::of(rows)
        .text("KEYS", |row| keys_text(row.keys.as_ref(), usize::MAX))
        .number("READS", |row| rate_text(row.reads_per_second))
        .number("WRITES", |row| rate_text(row.writes_per_second))
        .render()
}

fn slow_calls(rows: &[v1::SlowCall]) -> String {
    let end_second = |row: &v1::SlowCall| {
        let mut ended = row.end_time.unwrap_or_default();
        ended.nanos = 0;
        ended
    };
    Table::of(rows)
        .text("ENDED", end_second)
        .text("NODE", |row| &row.node)
        .text("USER", |row| or_dash(&row.user))
        .text("ADDRESS", |row| &row.address)
        .text("CALL", |row| call_text(row.call.as_ref()))
        .render()
}

/// For example `Kv/Commit greeting 2s (standbys 1.9s, commit 50ms)`.
fn call_text(call: Option<&v1::CallActivity>) -> String {
    let Some(call) = call else { return or_dash("") };
    let time = |duration: Option<_>| duration_text(duration.and_then(convert::duration).unwrap_or_default());

    let mut words = vec![call.method.clone()];
    words.extend(call.keys.as_ref().map(|keys| keys_text(Some(keys), KEY_CHARS_MAX)));
    words.push(time(call.duration));
    if !call.stages.is_empty() {
        let stages =
            call.stages.iter().take(STAGES_MAX).map(|stage| format!("{} {}", stage.name, time(stage.duration)));
        words.push(format!("({})", stages.collect::<Vec<_>>().join(", ")));
    }
    words.join(" ")
}

fn keys_text(keys: Option<&v1::ActiveKeys>, chars_max: usize) -> String {
    match keys {
        None => or_dash(""),
        Some(keys) if keys.hidden => "(hidden)".to_owned(),
        Some(keys) if keys.is_prefix => format!("{}*", cut(&keys.text, chars_max)),
        Some(keys) => cut(&keys.text, chars_max),
    }
}

fn rate_text(rate: f64) -> String {
    if rate > 0.0 && rate < 10.0 { format!("{rate:.1}") } else { format!("{rate:.0}") }
}
