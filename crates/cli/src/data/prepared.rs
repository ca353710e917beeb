//! `understudy prepared`: lists and finishes prepared transactions.

use clap::{Args, Subcommand};
use serde_json::{Value, json};
use understudy_client::{Client, Finish, Prepared};
use understudy_types::{GlobalId, millis};

use crate::args::WriteArgs;
use crate::data::kv::outcome::commit_report;
use crate::output::{JsonPosition, Report, Table, duration_text, or_dash, time_text};

#[derive(Debug, Subcommand)]
pub enum PreparedCommand {
    /// List the prepared transactions with their age, the oldest first
    List,
    /// Apply the writes of a prepared transaction, and release its locks
    Commit(FinishArgs),
    /// Drop the writes of a prepared transaction, and release its locks
    Rollback(FinishArgs),
}

#[derive(Debug, Args)]
pub struct FinishArgs {
    /// The name under which it was prepared
    pub global_id: GlobalId,
    #[command(flatten)]
    pub write: WriteArgs,
}

pub async fn run(client: &Client, command: PreparedCommand) -> anyhow::Result<Report> {
    let (finish, args, done) = match command {
        PreparedCommand::List => return list(client).await,
        PreparedCommand::Commit(args) => (Finish::commit(&args.global_id), args.write, "committed"),
        PreparedCommand::Rollback(args) => (Finish::rollback(&args.global_id), args.write, "rolled back"),
    };
    let finish = args.durability.into_iter().fold(finish, Finish::level);
    let finish = args.request_id.into_iter().fold(finish, Finish::request_id);
    Ok(commit_report(client.finish_prepared(finish).await, done, None))
}

async fn list(client: &Client) -> anyhow::Result<Report> {
    let all = client.prepared().await?;
    Ok(Report::new(table(&all), all.iter().map(prepared_json).collect::<Value>()))
}

fn table(transactions: &[Prepared]) -> String {
    if transactions.is_empty() {
        return "no prepared transactions\n".to_owned();
    }

    Table::of(transactions)
        .text("GLOBAL ID", |txn| &txn.global_id)
        .number("AGE", |txn| duration_text(txn.age))
        .text("USER", |txn| or_dash(&txn.user))
        .text("POSITION", |txn| txn.position)
        .number("WRITES", |txn| txn.writes)
        .number("READS", |txn| txn.reads)
        .text("PREPARED", |txn| time_text(txn.time))
        .render()
}

fn prepared_json(prepared: &Prepared) -> Value {
    json!({
        "global_id": prepared.global_id.as_str(),
        "user": prepared.user,
        "position": JsonPosition::from(prepared.position),
        "time": time_text(prepared.time),
        "age_ms": millis(prepared.age),
        "writes": prepared.writes,
        "reads": prepared.reads,
    })
}
