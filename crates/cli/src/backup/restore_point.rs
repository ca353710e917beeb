//! `understudy restore-point`: names the present position of the WAL.

use understudy_api::v1;
use understudy_client::Client;
use understudy_types::{Position, RestorePointName};

use crate::output::{Report, value_or_dash};

pub async fn run(client: &Client, name: RestorePointName) -> anyhow::Result<Report> {
    let created = client.create_restore_point(&name).await?;
    Ok(Report::new(text(&name, &created), created))
}

fn text(name: &RestorePointName, created: &v1::CreateRestorePointResponse) -> String {
    let position: Position = created.position.unwrap_or_default().into();
    format!("restore point \"{name}\" at {position}, {}\n", value_or_dash(created.time))
}
