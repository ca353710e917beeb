//! `understudy members`: lists and changes the members of the cluster.

use clap::{Args, Subcommand, ValueEnum};
use serde_json::json;
use understudy_api::status::is_sync_spare;
use understudy_api::v1;
use understudy_client::{Client, ClientError, preferred_status};
use understudy_types::address;
use understudy_types::text::KEEP_OLD_DIRECTORY;

use crate::backup::carried::{CarriedOver, RecoveryKind};
use crate::cluster::verify::{ReseedArgs, reseed};
use crate::output::{Report, Table, counted, or_dash, yes_or_no};

#[derive(Debug, Subcommand)]
pub enum MembersCommand {
    /// List the members with their ids, addresses and roles
    List,
    /// Add the empty server at this address; it can also add itself, with server --join
    Add {
        /// Address of the new node for the other nodes
        #[arg(value_name = "HOST:PORT")]
        peer_address: String,
        /// Succeed without a change if a member has this address
        #[arg(long)]
        if_not_exists: bool,
    },
    /// Remove a member permanently; the primary first hands its role over
    Remove {
        /// Name of the member
        name: String,
        /// Succeed if there is no such member
        #[arg(long)]
        if_exists: bool,
    },
    /// Replace a member that lost its data directory; first start its server with an empty directory
    Replace(ReplaceArgs),
    /// Replace the data of a member by a copy from another one, and keep its old data in damaged/
    Reseed(ReseedArgs),
    /// Let servers with --auto-join use the names of removed members again; succeeds for other names, too
    Admit {
        /// Names of the members; their servers need not run yet
        #[arg(value_name = "NAME", required = true)]
        names: Vec<String>,
    },
    /// Give a non-voter a vote, or take the vote from a standby; it keeps running, with its data
    SetVote {
        /// Name of the member
        name: String,
        /// Whether it shall vote
        #[arg(value_enum)]
        votes: Votes,
    },
    /// Tell the cluster the new address of a member; first start its server there
    SetAddress {
        /// Name of the member
        name: String,
        /// Its new address for the other nodes
        #[arg(value_name = "HOST:PORT")]
        peer_address: String,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Votes {
    Yes,
    No,
}

#[derive(Debug, Args)]
pub struct ReplaceArgs {
    /// Name of the member
    pub name: String,
    /// Address of the new node for the other nodes, host:port [default: the one of the old node]
    #[arg(long, value_name = "HOST:PORT")]
    pub peer_address: Option<String>,
}

pub async fn run(client: &Client, command: MembersCommand) -> anyhow::Result<Report> {
    match command {
        MembersCommand::List => list(client).await,
        MembersCommand::Add { peer_address, if_not_exists } => add(client, &peer_address, if_not_exists).await,
        MembersCommand::Remove { name, if_exists } => remove(client, &name, if_exists).await,
        MembersCommand::Replace(args) => replace(client, args).await,
        MembersCommand::Reseed(args) => reseed(client, args).await,
        MembersCommand::Admit { names } => admit(client, &names).await,
        MembersCommand::SetVote { name, votes } => set_vote(client, &name, votes == Votes::Yes).await,
        MembersCommand::SetAddress { name, peer_address } => set_address(client, &name, &peer_address).await,
    }
}

async fn add(client: &Client, peer_address: &str, if_not_exists: bool) -> anyhow::Result<Report> {
    let is_there = |member: &v1::MemberStatus| member.peer_address == address::bare(peer_address);
    let unchanged = || Ok(Report::unchanged(&format!("the server at {peer_address} is a member already")));
    // The client does not take the refusal as final, and would repeat the call until --timeout.
    if if_not_exists && has_member(client, is_there).await.unwrap_or(false) {
        return unchanged();
    }

    let name = match client.add_member(peer_address).await {
        Err(_) if if_not_exists && has_member(client, is_there).await? => return unchanged(),
        added => added?,
    };
    let text = format!("{name} is a member now and copies the data; see understudy status\n");
    Ok(Report::new(text, json!({ "added": name })))
}

async fn remove(client: &Client, name: &str, if_exists: bool) -> anyhow::Result<Report> {
    let is_named = |member: &v1::MemberStatus| member.name.eq_ignore_ascii_case(name);
    let node_id = match client.remove_member(name).await {
        Err(ClientError::Invalid { .. }) if if_exists && !has_member(client, is_named).await? => {
            return Ok(Report::unchanged(&format!("{name} is not a member")));
        }
        removed => removed?,
    };

    let text = format!("{name} is not a member any more; stop its server, and {KEEP_OLD_DIRECTORY}\n");
    Ok(Report::new(text, json!({ "removed": name, "node_id": node_id })))
}

async fn admit(client: &Client, names: &[String]) -> anyhow::Result<Report> {
    for name in names {
        client.admit_member(name).await?;
    }
    Ok(Report::new(format!("admitted {}\n", names.join(", ")), json!({ "admitted": names })))
}

async fn set_vote(client: &Client, name: &str, votes: bool) -> anyhow::Result<Report> {
    let voters = client.set_vote(name, votes).await?;
    let kind = if votes { "a voter" } else { "a non-voter" };
    // The vote has changed, whether a status arrives or not.
    let status = client.preferred_status().await.unwrap_or_default();
    let effect = effect_of_vote(&status, name, voters);
    let text = format!("{name} is {kind}; the cluster has {}{effect}\n", counted(voters.into(), "voter"));
    Ok(Report::new(text, json!({ "name": name, "votes": votes, "voters": voters })))
}

/// What writes need after the vote of `name` has changed. Continues a sentence.
fn effect_of_vote(status: &v1::StatusResponse, name: &str, voters: u32) -> String {
    if !status.sync_problem.is_empty() {
        format!(", but {}", status.sync_problem)
    } else if status.members.iter().any(|member| member.name.eq_ignore_ascii_case(name) && is_sync_spare(member)) {
        format!(", and commits still wait for {name}")
    } else if voters == 2 {
        ", and writes need both".to_owned()
    } else {
        String::new()
    }
}

async fn has_member(client: &Client, is_wanted: impl Fn(&v1::MemberStatus) -> bool) -> anyhow::Result<bool> {
    Ok(client.preferred_status().await?.members.iter().any(is_wanted))
}

async fn set_address(client: &Client, name: &str, peer_address: &str) -> anyhow::Result<Report> {
    let was_writable = client.preferred_status().await.is_ok_and(|status| status.writable);
    client.set_member_address(name, peer_address).await?;

    let text = format!("the cluster reaches {name} at {peer_address} now\n");
    let json = json!({ "name": name, "peer_address": peer_address });
    if was_writable {
        // The member catches up with the primary, so its disk brings nothing back.
        return Ok(Report::new(text, json));
    }

    let carried = CarriedOver::ask_after_move(client).await;
    Ok(Report::new(text + &carried.text(RecoveryKind::Moved), carried.json(&json)))
}

async fn list(client: &Client) -> anyhow::Result<Report> {
    let answers = client.try_status().await?;
    let mut members = preferred_status(&answers)?.members.clone();
    members.sort_by(|first, second| first.name.cmp(&second.name));
    Ok(Report::new(table(&members), &members).notes(super::reach::warnings(&answers)))
}

fn table(members: &[v1::MemberStatus]) -> String {
    Table::of(members)
        .text("MEMBER", |member| &member.name)
        .text("ID", |member| &member.node_id)
        .text("ADDRESS", |member| or_dash(&member.address))
        .text("PEER ADDRESS", |member| &member.peer_address)
        .text("ROLE", |member| or_dash(&member.role().to_string()))
        .text("STATE", |member| member.state())
        .text("VOTES", |member| if member.non_voter { "never" } else { yes_or_no(member.voter) })
        .number("PRIORITY", |member| member.failover_priority)
        .text("SITE", |member| or_dash(&member.site))
        .render()
}

/// Replaces a member with the empty node at its address.
async fn replace(client: &Client, args: ReplaceArgs) -> anyhow::Result<Report> {
    let done = client.replace_member(args.name.as_str(), args.peer_address).await?;
    let text = format!(
        "{}: node {} replaced node {} and is now copying the data; see understudy status\n",
        args.name, done.new_node_id, done.old_node_id
    );
    Ok(Report::new(text, done))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_loss_of_a_vote_says_what_commits_wait_for() {
        let non_voter = v1::MemberStatus { name: "c".to_owned(), non_voter: true, ..Default::default() };
        let mut status = v1::StatusResponse { members: vec![non_voter], ..Default::default() };
        assert_eq!(effect_of_vote(&status, "c", 1), "");
        assert_eq!(effect_of_vote(&status, "c", 2), ", and writes need both");

        // The setting names only c, which does not count beside two voters.
        let unmet = v1::StatusResponse { sync_problem: "no standby can acknowledge".to_owned(), ..status.clone() };
        assert_eq!(effect_of_vote(&unmet, "c", 2), ", but no standby can acknowledge");

        status.members[0].set_sync_state(v1::SyncState::Sync);
        assert_eq!(effect_of_vote(&status, "c", 1), ", and commits still wait for c");
    }
}
