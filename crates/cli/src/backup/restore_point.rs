//! `understudy restore-point`: names the present position of the WAL.

use understudy_api::v1;
use understudy_client::Client;
use understudy_types::{Position, RestorePointName};

use crate::args::Output;
use crate::exit::Exit;
use crate::output::{print, print_json, value_or_dash};

pub async fn run(client: &Client, output: Output, name: RestorePointName) -> anyhow::Result<Exit> {
    let created = client.create_restore_point(&name).await?;
    match output {
        Output::Table => print(&text(&name, &created))?,
        Output::Json => print_json(&created)?,
    }
    Ok(Exit::Done)
}

fn text(name: &RestorePointName, created: &v1::CreateRestorePointResponse) -> String {
    let position: Position = created.position.unwrap_or_default().into();
    format!("restore point \"{name}\" at {position}, {}\n", value_or_dash(created.time))
}
