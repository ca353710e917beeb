//! `understudy prepared`: lists and finishes prepared transactions.

use clap::{Args, Subcommand};
use serde_json::{Value, json};
use understudy_client::{Client, Finish, Prepared};
use understudy_types::{GlobalId, millis};

use crate::args::{Output, WriteArgs};
use crate::data::kv::outcome::{print_commit, reported};
use crate::exit::Exit;
use crate::output::{Grid, JsonPosition, duration_text, or_dash, print, print_json, time_text};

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

pub async fn run(client: &Client, output: Output, command: PreparedCommand) -> anyhow::Result<Exit> {
    let (finish, args, done) = match command {
        PreparedCommand::List => return list(client, output).await,
        PreparedCommand::Commit(args) => (Finish::commit(&args.global_id), args.write, "committed"),
        PreparedCommand::Rollback(args) => (Finish::rollback(&args.global_id), args.write, "rolled back"),
    };
    let finish = args.durability.into_iter().fold(finish, Finish::level);
    let finish = args.request_id.into_iter().fold(finish, Finish::request_id);
    print_commit(output, reported(output, client.finish_prepared(finish).await)?, done, None)
}

async fn list(client: &Client, output: Output) -> anyhow::Result<Exit> {
    let all = client.prepared().await?;
    match output {
        Output::Table if all.is_empty() => print("no prepared transactions\n")?,
        Output::Table => {
            let mut grid = Grid::new(&["GLOBAL ID", ">AGE", "USER", "POSITION", ">WRITES", ">READS", "PREPARED"]);
            for it in &all {
                let (id, age, position) = (it.global_id.to_string(), duration_text(it.age), it.position.to_string());
                let (writes, reads) = (it.writes.to_string(), it.reads.to_string());
                grid.row(vec![id, age, or_dash(&it.user), position, writes, reads, time_text(it.time)]);
            }
            print(&grid.render())?;
        }
        Output::Json => print_json(&all.iter().map(prepared_json).collect::<Value>())?,
    }
    Ok(Exit::Done)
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
