//! `understudy lease`.

use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::{Map, Value, json};
use tokio::time::{Instant, sleep_until};
use understudy_api::convert::escape;
use understudy_client::{Client, ClientError, LeaseId, LeaseInfo};
use understudy_types::millis;

use crate::args::{Ttl, parse_lease, parse_lease_ttl};
use crate::data::kv::outcome::span_text;
use crate::output::{JsonPosition, Printer, Report, Table, duration_text, fields, insert_bytes, or_dash, print_note};

#[derive(Debug, Subcommand)]
pub enum LeaseCommand {
    /// Make a lease, and print its id; put --lease attaches keys to it
    Grant {
        /// How long the lease lasts without a keep-alive; at least 1s
        #[arg(value_parser = parse_lease_ttl)]
        ttl: Ttl,
    },
    /// Keep a lease alive until Ctrl-C; fails when the lease has ended
    KeepAlive {
        #[command(flatten)]
        lease: LeaseArg,
        /// Renew the lease once, and exit
        #[arg(long)]
        once: bool,
    },
    /// End a lease, and delete its keys
    Revoke(LeaseArg),
    /// Show the remaining time and the keys of a lease
    Show(LeaseArg),
    /// List the leases that you may use
    List,
}

#[derive(Debug, Clone, Copy, Args)]
pub struct LeaseArg {
    /// The id that lease grant has printed
    #[arg(value_parser = parse_lease)]
    pub id: LeaseId,
}

/// Keep-alives in one ttl.
const RENEWALS: u32 = 3;
/// Timers stand still while the machine is suspended, so even the longest lease is renewed this often.
const RENEWAL_INTERVAL_MAX: Duration = Duration::from_secs(600);
/// The least time between two keep-alives, if the first one has failed.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

pub async fn run(client: &Client, printer: Printer, command: LeaseCommand) -> anyhow::Result<Report> {
    match command {
        LeaseCommand::Grant { ttl } => {
            let id = client.grant_lease(ttl.0).await?;
            Ok(Report::new(format!("{id}\n"), json!({ "lease": id.to_string(), "ttl_ms": millis(ttl.0) })))
        }
        LeaseCommand::KeepAlive { lease, once } => renew(client, printer, lease.id, once).await,
        LeaseCommand::Revoke(lease) => revoke(client, lease.id).await,
        LeaseCommand::Show(lease) => show(client, lease.id).await,
        LeaseCommand::List => {
            let leases = client.leases().await?;
            Ok(Report::new(table(&leases), leases.iter().map(lease_json).collect::<Value>()))
        }
    }
}

async fn renew(client: &Client, printer: Printer, id: LeaseId, once: bool) -> anyhow::Result<Report> {
    let sent = Instant::now();
    let ttl = client.keep_alive(id).await?;
    let json = json!({ "lease": id.to_string(), "ttl_ms": millis(ttl) });
    if once {
        return Ok(Report::new(format!("lease {id} lasts another {}\n", duration_text(ttl)), json));
    }

    let text = format!("keeping lease {id} alive; it ends {} after this command\n", duration_text(ttl));
    printer.print(Report::new(text, json))?;
    Err(keep_alive(client, id, sent, ttl).await.into())
}

async fn revoke(client: &Client, id: LeaseId) -> anyhow::Result<Report> {
    let (first, revoked) = client.revoke_lease_with_start(id).await.map_err(crate::exit::repeatable)?;

    let text = format!("revoked {}\n", span_text(first.unwrap_or(revoked.position), revoked.position));
    let json = json!({
        "first_position": first.map(JsonPosition::from),
        "position": JsonPosition::from(revoked.position),
        "token": revoked.token.map(|token| token.to_string()),
    });
    let has_several_commits = first.is_some_and(|first| first != revoked.position);
    let note = "note: no undo brings back a lease or its keys; a restore to before the first position has them";
    Ok(Report::new(text, json).notes(has_several_commits.then_some(note)))
}

async fn show(client: &Client, id: LeaseId) -> anyhow::Result<Report> {
    let (lease, keys) = client.show_lease(id).await?;

    let mut lines = vec![
        ("lease", lease.id.to_string()),
        ("ttl", duration_text(lease.ttl)),
        ("remaining", duration_text(lease.remaining)),
        ("user", or_dash(&lease.user)),
        ("keys", keys.len().to_string()),
    ];
    lines.extend(keys.iter().map(|key| ("", escape(key, usize::MAX))));

    let key_json = |key| {
        let mut object = Map::new();
        insert_bytes(&mut object, "key", key);
        Value::Object(object)
    };
    let mut json = lease_json(&lease);
    json["keys"] = keys.iter().map(key_json).collect();
    Ok(Report::new(fields(11, lines), json))
}

/// Renews the lease until the cluster refuses that. An outage is no reason to stop: the lease may well survive it.
async fn keep_alive(client: &Client, id: LeaseId, sent: Instant, ttl: Duration) -> ClientError {
    let interval = (ttl / RENEWALS).min(RENEWAL_INTERVAL_MAX);
    let (mut next, mut is_failing) = (sent + interval, false);
    loop {
        sleep_until(next).await;
        let sent = Instant::now();
        (next, is_failing) = match client.keep_alive(id).await {
            Ok(_) => (sent + interval, false),
            Err(ClientError::Unavailable { why }) => {
                if !is_failing {
                    print_note(format!("warning: cannot renew lease {id}, still trying: {why}"));
                }
                (sent + RETRY_INTERVAL, true)
            }
            Err(error) => return error,
        };
    }
}

fn table(leases: &[LeaseInfo]) -> String {
    if leases.is_empty() {
        return "no leases\n".to_owned();
    }

    Table::of(leases)
        .text("LEASE", |lease| lease.id)
        .number("TTL", |lease| duration_text(lease.ttl))
        .number("REMAINING", |lease| duration_text(lease.remaining))
        .text("USER", |lease| or_dash(&lease.user))
        .render()
}

fn lease_json(lease: &LeaseInfo) -> Value {
    json!({
        "lease": lease.id.to_string(),
        "ttl_ms": millis(lease.ttl),
        "remaining_ms": millis(lease.remaining),
        "user": lease.user,
    })
}
