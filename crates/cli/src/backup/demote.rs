//! `understudy demote`, `understudy fence` and `understudy unfence`.

use clap::Args;
use serde_json::json;
use understudy_api::v1;
use understudy_backup::repository::Repository;
use understudy_client::Client;
use understudy_types::{Position, SystemId, command_for};

use crate::args::repository_url;
use crate::backup::KeyFileArgs;
use crate::exit::Exit;
use crate::output::{Report, one_line};

#[derive(Debug, Args)]
pub struct DemoteArgs {
    /// Take the demotion back, unless a standby was promoted
    #[arg(long)]
    cancel: bool,
    /// Take it back although the repository cannot tell whether a standby was promoted
    #[arg(long, requires = "cancel")]
    force: bool,
}

pub async fn run(client: &Client, args: DemoteArgs) -> anyhow::Result<Report> {
    if args.cancel {
        client.cancel_demotion(args.force).await?;
        return Ok(Report::new("no demotion is in force now\n", json!({ "demoted": false })));
    }

    let cluster = client.system_id().await?;
    let demotion = client.demote().await?;

    let end = Position::from(demotion.end.unwrap_or_default());
    let who = match one_line(&demotion.repository).as_str() {
        "" => "with archive_command or archive_mode=always, a standby".to_owned(),
        url => format!("a standby that cannot write to {url}"),
    };
    let text = format!(
        "cluster {cluster} refuses writes, and has archived all commits, up to {end}\n\
         {who} is promoted without the guarantee that nothing is lost, and does not prevent --cancel\n\n\
         promote the standby:\n  {}\nor take this back:\n  {}\n",
        command_for(cluster, "promote --replace --endpoints STANDBY"),
        command_for(cluster, "demote --cancel"),
    );
    Ok(Report::new(text, &demotion))
}

#[derive(Debug, Args)]
pub struct FenceArgs {
    /// The system id of the cluster that is to refuse writes
    old: SystemId,
    /// The system id of the cluster that has replaced it
    #[arg(long, value_name = "ID")]
    by: SystemId,
    /// The archive_url of the old cluster
    #[arg(long = "in", value_name = "URL")]
    url: String,
    #[command(flatten)]
    key: KeyFileArgs,
}

pub async fn fence(args: FenceArgs) -> anyhow::Result<Report> {
    let repository = Repository::open(&repository_url(args.url), args.old, args.key.encryption())?;
    let effect = repository.fence(args.by).await.map_err(anyhow::Error::msg)?;
    Ok(Report::new(format!("{}\n", one_line(&effect)), json!({ "effect": effect })))
}

pub async fn unfence(client: &Client, successor: SystemId, force: bool) -> anyhow::Result<Report> {
    let answer = client.unfence_with(v1::UnfenceRequest { successor: successor.to_string(), force }).await?;
    let (mut text, exit) = match one_line(&answer.fenced).as_str() {
        "" => (format!("cluster {successor} is dismissed, and this cluster is not fenced\n"), Exit::Done),
        why => (format!("cluster {successor} is dismissed, but {why}\n"), Exit::Negative),
    };
    if !answer.warning.is_empty() {
        text += &format!("warning: {}\n", one_line(&answer.warning));
    }
    Ok(Report::new(text, answer).exit(exit))
}
