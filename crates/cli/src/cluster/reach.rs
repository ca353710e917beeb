//! Which members this client reaches. The members talk over their peer ports, so no server knows that.

use understudy_api::status::{own_wait, show_waiting};
use understudy_api::v1;
use understudy_client::{Client, NodeAnswer, preferred_status};

use crate::output::{Printer, Report};

type Answers = [NodeAnswer<v1::StatusResponse>];

pub fn statuses(answers: &Answers) -> impl Iterator<Item = &v1::StatusResponse> {
    answers.iter().filter_map(|node| node.answer.as_ref().ok())
}

pub fn unreached_text(member: &v1::MemberStatus, why: &str) -> String {
    format!("this client cannot reach {} at {}: {why}", member.name, member.address)
}

/// The members that have answered at no address, each with a sentence. A member that waits may refuse all clients.
pub fn unreached<'a>(status: &'a v1::StatusResponse, answers: &Answers) -> Vec<(&'a v1::MemberStatus, String)> {
    let mut found = Vec::new();
    for member in &status.members {
        if member.waiting || statuses(answers).any(|own| own.answered_by == member.name) {
            continue;
        }
        let why = match answers.iter().find(|node| node.address == member.address).map(|node| &node.answer) {
            Some(Err(why)) => why,
            Some(Ok(other)) => &format!("{} answers there", other.answered_by),
            None => "its address is not known yet",
        };
        found.push((member, unreached_text(member, why)));
    }
    found
}

/// Adds the waits of members that answer this client and not the cluster, for example at a new address.
pub fn with_waits(status: &v1::StatusResponse, answers: &Answers) -> v1::StatusResponse {
    let mut status = status.clone();
    for member in status.members.iter_mut().filter(|member| member.state() == v1::MemberState::Unreachable) {
        if let Some(why) = statuses(answers).filter(|own| own.answered_by == member.name).find_map(own_wait) {
            show_waiting(member, why);
        }
    }
    status
}

/// Runs a command that reports the view of one server, and then names the members that this client cannot reach. The report is
/// printed first, because a frozen member delays the warnings.
pub async fn with_warnings(
    client: Client,
    printer: Printer,
    command: impl AsyncFnOnce(&Client) -> anyhow::Result<Report>,
) -> anyhow::Result<Report> {
    let exit = printer.print(command(&client).await?)?;
    Ok(Report::from(exit).notes(warnings(&client.status().await)))
}

pub fn warnings(answers: &Answers) -> Vec<String> {
    let Ok(status) = preferred_status(answers) else { return Vec::new() };
    unreached(status, answers).into_iter().map(|(_, text)| format!("warning: {text}")).collect()
}
