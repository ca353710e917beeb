//! `--expect-cluster`: a command does nothing unless it has reached the cluster for which it was meant.

use anyhow::ensure;
use understudy_client::{Client, preferred_status};
use understudy_types::SystemId;

use crate::args::Global;
use crate::command_line::Handling;
use crate::exit::UsageError;

/// Asks all nodes, because some commands go to whichever endpoint answers.
pub async fn check_nodes(client: &Client, global: &Global) -> anyhow::Result<()> {
    let Some(expected) = global.expect_cluster else { return Ok(()) };
    let answers = client.try_status().await?;
    let found = match answers.iter().find_map(|node| node.answer.as_ref().ok()?.system_id.parse::<SystemId>().ok()) {
        // This refuses endpoints of several clusters.
        Some(found) => preferred_status(&answers).map(|_| found)?,
        None => client.system_id().await?,
    };
    check(Some(expected), found, &global.endpoints.join(","), "--endpoints")
}

/// `place` belongs to the cluster `found`, and `flag` chooses another place.
pub fn check(expected: Option<SystemId>, found: SystemId, place: &str, flag: &str) -> anyhow::Result<()> {
    let Some(expected) = expected else { return Ok(()) };
    ensure!(
        found == expected,
        "nothing was done: the command is for cluster {expected}, but {place} belongs to cluster {found}; give the {flag} \
         of the right cluster"
    );
    Ok(())
}

/// Refuses the flag where it would protect nothing.
pub fn refuse_if_unchecked(global: &Global, handling: &Handling) -> Result<(), UsageError> {
    if !handling.checks_cluster && global.expect_cluster.is_some() {
        return Err(UsageError(
            "this command connects to no cluster, so leave out --expect-cluster; in a repository, --system-id chooses the cluster"
                .to_owned(),
        ));
    }
    Ok(())
}
