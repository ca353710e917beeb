//! `understudy stop` and `understudy restart`.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use understudy_api::v1;
use understudy_client::Client;

use crate::args::{Output, RestartArgs, StopArgs, StopMode};
use crate::exit::Exit;
use crate::health::{describe, is_healthy, not_working};
use crate::output::{millis_text, print, print_json};
use crate::status::preferred;

const POLL: Duration = Duration::from_millis(100);
/// How long a restarted server may take to recover and to catch up, without `--timeout`.
const BACK_MAX: Duration = Duration::from_secs(600);
/// How long a rolling restart waits for a member that is not well, without `--timeout`.
const WELL_MAX: Duration = Duration::from_secs(10);

/// Waits until the server has stopped, or until `deadline`.
pub async fn stop(client: &Client, output: Output, deadline: Duration, args: StopArgs) -> anyhow::Result<Exit> {
    let mode = match args.mode {
        StopMode::Smart => v1::StopMode::Smart,
        StopMode::Fast => v1::StopMode::Fast,
        StopMode::Immediate => v1::StopMode::Immediate,
    };
    let until = Instant::now() + deadline;
    let request = v1::StopRequest { mode: mode.into(), restart: false, force: args.force };
    let address = client.stop(&args.name, request).await?;
    // A node that was busy for a moment answers the second time. In mode smart, its port is closed first.
    while answers(client, &address).await
        || answers(client, &address).await
        || (args.mode == StopMode::Smart && is_seen(client, &args.name).await)
    {
        let name = &args.name;
        anyhow::ensure!(Instant::now() < until, "{name} is still stopping; it ends when the open requests have ended");
        sleep(POLL).await;
    }
    // The process may still run if no other node can tell.
    let is_certain = args.mode != StopMode::Smart || client.status().await.iter().any(|node| node.answer.is_ok());
    let (field, text) = match is_certain {
        true => ("stopped", "has stopped"),
        false => ("stopping", "takes no new requests, and stops when the open ones have ended"),
    };
    match output {
        Output::Table => print(&format!("{} {text}\n", args.name))?,
        Output::Json => print_json(&serde_json::json!({ field: args.name }))?,
    }
    Ok(Exit::Done)
}

async fn answers(client: &Client, address: &str) -> bool {
    client.status().await.iter().any(|node| node.address == address && node.answer.is_ok())
}

/// Whether another node still hears from the server.
async fn is_seen(client: &Client, name: &str) -> bool {
    let sees = |status: &v1::StatusResponse| {
        let mut members = status.members.iter();
        members.any(|member| member.name.eq_ignore_ascii_case(name) && member.state() != v1::MemberState::Unreachable)
    };
    client.status().await.iter().any(|node| node.answer.as_ref().is_ok_and(sees))
}

/// Restarts one server, or all of them one after the other: standbys first, the primary last. It hands its role over
/// before it stops. `timeout` is the time for each server.
pub async fn restart(
    client: &Client,
    output: Output,
    timeout: Option<Duration>,
    args: RestartArgs,
) -> anyhow::Result<Exit> {
    let status = status(client).await?;
    let names = match &args.name {
        Some(name) => vec![name.clone()],
        None => in_order(&status),
    };
    let count = names.len();
    for (number, name) in (1..).zip(names) {
        let began = Instant::now();
        if args.name.is_none() {
            wait_all_well(client, began + timeout.unwrap_or(WELL_MAX)).await?;
        }
        restart_one(client, &name, timeout.unwrap_or(BACK_MAX)).await?;
        let took = began.elapsed();
        match output {
            Output::Table => print(&format!("{name} is back after {}, {number} of {count}\n", millis_text(took)))?,
            Output::Json => print_json(&serde_json::json!({ "restarted": name, "seconds": took.as_secs_f64() }))?,
        }
    }
    Ok(Exit::Done)
}

pub async fn status(client: &Client) -> anyhow::Result<v1::StatusResponse> {
    preferred(&client.status().await).cloned()
}

/// Another member may have failed since the last restart, or may only need a moment.
async fn wait_all_well(client: &Client, until: Instant) -> anyhow::Result<()> {
    loop {
        match status(client).await.and_then(|status| check_all_well(&status)) {
            Err(_) if Instant::now() < until => sleep(POLL).await,
            outcome => return outcome,
        }
    }
}

/// Fails if a member is not well, because the restart of another one could then interrupt writes.
fn check_all_well(status: &v1::StatusResponse) -> anyhow::Result<()> {
    if let Some(why) = not_working(status) {
        anyhow::bail!(why);
    }
    if let Some(member) = status.members.iter().find(|member| !is_healthy(member)) {
        anyhow::bail!(
            "{}; bring it back first, so that the restart of another node interrupts nothing",
            describe(member)
        );
    }
    Ok(())
}

/// All members in the order of a rolling restart.
fn in_order(status: &v1::StatusResponse) -> Vec<String> {
    let leader = status.raft.as_ref().map(|raft| raft.leader.as_str()).unwrap_or_default();
    let mut members: Vec<&v1::MemberStatus> = status.members.iter().collect();
    members.sort_by_key(|member| (member.name == status.primary, member.name == leader, &member.name));
    members.into_iter().map(|member| member.name.clone()).collect()
}

/// Returns when the new process does the work of the old one.
async fn restart_one(client: &Client, name: &str, timeout: Duration) -> anyhow::Result<()> {
    let of = |status: &v1::StatusResponse| {
        status.members.iter().find(|member| member.name.eq_ignore_ascii_case(name)).cloned()
    };
    let listed = |status: &v1::StatusResponse| status.sync.as_ref().map_or(0, |sync| sync.members.len());
    let before = status(client).await?;
    let Some(v1::MemberStatus { incarnation, .. }) = of(&before) else {
        anyhow::bail!("{name} is not a member of the cluster")
    };
    client.stop(name, v1::StopRequest { restart: true, ..v1::StopRequest::default() }).await?;
    let until = Instant::now() + timeout;
    loop {
        sleep(POLL).await;
        let status = status(client).await;
        let is_back = |status: &v1::StatusResponse| {
            of(status).is_some_and(|member| {
                // It returns to the sync list unless another node has its place.
                let is_awaited = member.sync_state() == v1::SyncState::Potential && listed(status) < listed(&before);
                member.incarnation != incarnation && is_healthy(&member) && !is_awaited
            })
        };
        if status.as_ref().is_ok_and(|status| not_working(status).is_none() && is_back(status)) {
            return Ok(());
        }
        anyhow::ensure!(
            Instant::now() < until,
            "{name} is not back {timeout:?} after its restart; see its log and understudy status, and repeat the command afterwards"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(name: &str, state: v1::MemberState) -> v1::MemberStatus {
        v1::MemberStatus { name: name.to_owned(), state: state.into(), ..v1::MemberStatus::default() }
    }

    #[test]
    fn the_primary_is_restarted_last_and_only_if_all_are_well() {
        let standby = |name| member(name, v1::MemberState::Streaming);
        let mut status = v1::StatusResponse {
            writable: true,
            primary: "a".to_owned(),
            raft: Some(v1::RaftStatus { leader: "b".to_owned(), ..v1::RaftStatus::default() }),
            members: vec![member("a", v1::MemberState::Running), standby("b"), standby("c")],
            ..v1::StatusResponse::default()
        };
        assert_eq!(in_order(&status), ["c", "b", "a"]);
        check_all_well(&status).expect("all are well");
        status.members[2].state = v1::MemberState::Unreachable.into();
        assert!(check_all_well(&status).expect_err("refused").to_string().starts_with("c is unreachable"));
        (status.writable, status.not_writable_reason) = (false, "an election".to_owned());
        assert_eq!(
            check_all_well(&status).expect_err("refused").to_string(),
            "the cluster accepts no writes: an election"
        );
    }
}
