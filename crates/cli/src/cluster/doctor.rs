//! `understudy doctor`. Only failures count for the exit code, so that a script can tell them from advice about how the cluster is
//! set up.

use futures::future::try_join;
use understudy_admin::doctor::{Kind, WAIT_ADVICE, examine, failure, risk};
use understudy_api::status::{is_heard, own_wait};
use understudy_api::v1::{self, Finding};
use understudy_client::{Client, ClientError, NodeAnswer, preferred_status};
use understudy_types::{command_for, unix_ms};

use super::reach::{statuses, unreached, with_waits};
use super::status::restorable_text;
use crate::exit::Exit;
use crate::output::{Report, one_line};

pub async fn run(client: &Client) -> anyhow::Result<Report> {
    let (findings, status) = findings(client).await?;
    let restore = status.repository_health().map(|health| format!("\na restore is {}\n", restorable_text(health)));
    let exit = if findings.iter().any(|finding| finding.failing) { Exit::Negative } else { Exit::Done };
    Ok(Report::new(text(&findings) + &restore.unwrap_or_default(), &findings).exit(exit))
}

/// The findings of a server, unless it could examine fewer members than this machine can, and those that only a client can make.
async fn findings(client: &Client) -> anyhow::Result<(Vec<Finding>, v1::StatusResponse)> {
    let of_nodes = async {
        let answers = client.try_status().await?;
        anyhow::Ok((with_waits(preferred_status(&answers)?, &answers), answers))
    };
    let of_server = async {
        match client.doctor().await {
            Err(ClientError::Unavailable { .. }) => Ok(None),
            answer => anyhow::Ok(answer?),
        }
    };
    let ((status, answers), of_server) = try_join(of_nodes, of_server).await?;
    let nodes: Vec<&v1::StatusResponse> = statuses(&answers).collect();
    let is_complete = |answer: &v1::DoctorResponse| {
        nodes.iter().all(|node| answer.examined.contains(&node.answered_by) || !has_member(&status, &node.answered_by))
    };
    let mut findings = if let Some(answer) = of_server.filter(is_complete) {
        answer.findings
    } else {
        let explanation = async { client.explain().await.ok().map(|why| why.summary) };
        let backups = async { client.list_backups().await.map_err(|error| error.to_string().into()) };
        let mut findings = examine(&status, &nodes, explanation, backups, unix_ms()).await.findings;
        let advice = "see understudy slot list and understudy subscription list";
        findings.push(risk(
            Kind::SlotsNotExamined,
            "slots and subscriptions were not examined, because no server could ask all members",
            advice,
        ));
        findings
    };

    findings.extend(of_reach(&status, &answers));
    findings.sort_by_key(|finding| !finding.failing);
    Ok((findings, status))
}

fn has_member(status: &v1::StatusResponse, name: &str) -> bool {
    status.members.iter().any(|member| member.name == name)
}

/// The members that only the cluster reaches, and the nodes that only this client does.
fn of_reach(status: &v1::StatusResponse, answers: &[NodeAnswer<v1::StatusResponse>]) -> Vec<Finding> {
    let mut findings = Vec::new();
    let (members, texts): (Vec<_>, Vec<_>) =
        unreached(status, answers).into_iter().filter(|(it, _)| is_heard(it)).unzip();
    if !members.is_empty() {
        let problem = texts.join("; ");
        let check = "check the settings listen and advertise there, the hosts in the certificate, and the firewall";
        findings.push(if members.iter().any(|member| member.name == status.primary) {
            // The status has taken the way of a write: through a node that relays, unless the address is a given endpoint.
            let mut advice = format!("{check}; or, to reach it through another node, leave it out of the endpoints");
            if !statuses(answers).any(|node| node.relays) {
                advice += &format!(", and run: {}", command_for(&status.system_id, "config set forward_to_primary=on"));
            }
            failure(
                Kind::ClientCannotReach,
                format!("{problem}; {} is the primary, so this client cannot write", status.primary),
                advice,
            )
        } else {
            risk(
                Kind::ClientCannotReach,
                problem,
                format!("{check}; clients cannot write while they do not reach the primary, also after a failover"),
            )
        });
    }

    for node in
        statuses(answers).filter(|it| it.answered_by != status.answered_by && !has_member(status, &it.answered_by))
    {
        findings.extend(
            own_wait(node)
                .map(|why| risk(Kind::NodeWaits, format!("{} runs, but waits: {why}", node.answered_by), WAIT_ADVICE)),
        );
    }
    findings
}

/// `findings` begin with the failures.
fn text(findings: &[Finding]) -> String {
    let each = findings
        .iter()
        .map(|Finding { problem, advice, .. }| format!("{}\n  -> {}\n", one_line(problem), one_line(advice)));
    let each = each.collect::<String>();
    match findings.first() {
        None => "no problems found\n".to_owned(),
        Some(first) if first.failing => each,
        Some(_) => format!("nothing is failing; what could be safer:\n\n{each}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn finding(failing: bool, problem: &str, advice: &str) -> Finding {
        Finding { failing, problem: problem.to_owned(), advice: advice.to_owned(), kind: "k".to_owned() }
    }

    #[test]
    fn advice_alone_is_not_a_failure() {
        let (risk, failure) = (finding(false, "a", "b"), finding(true, "c", "d"));
        assert_eq!(text(&[]), "no problems found\n");
        assert_eq!(text(std::slice::from_ref(&risk)), "nothing is failing; what could be safer:\n\na\n  -> b\n");
        assert_eq!(text(&[failure, risk]), "c\n  -> d\na\n  -> b\n");
    }

    /// The cluster of the primary a and the standby b, of which only `reached` answers.
    fn answers(reached: &str) -> (v1::StatusResponse, [NodeAnswer<v1::StatusResponse>; 2]) {
        let member =
            |name: &str| v1::MemberStatus { name: name.into(), address: format!("{name}:1"), ..Default::default() };
        let members = vec![member("a"), member("b")];
        let status =
            v1::StatusResponse { primary: "a".into(), answered_by: reached.into(), members, ..Default::default() };
        let answers = ["a", "b"].map(|name| NodeAnswer {
            address: format!("{name}:1"),
            answer: if name == reached { Ok(status.clone()) } else { Err("refused".to_owned()) },
        });
        (status, answers)
    }

    #[test]
    fn a_member_that_this_client_misses_is_named_and_fails_if_it_stops_writes() {
        for (reached, missed, relays, failing) in
            [("b", "a", false, true), ("b", "a", true, true), ("a", "b", false, false)]
        {
            let (status, mut answers) = answers(reached);
            answers.iter_mut().flat_map(|node| &mut node.answer).for_each(|own| own.relays = relays);
            let [found] = &of_reach(&status, &answers)[..] else { panic!("not one finding") };
            assert_eq!(found.advice.contains("forward_to_primary"), failing && !relays);
            assert!(found.problem.contains(&format!("{missed} at {missed}:1: refused")), "{found:?}");
            assert_eq!(found.failing, failing);
        }
    }

    #[test]
    fn a_member_that_the_cluster_misses_is_not_named_again_and_may_only_wait() {
        let (mut status, mut answers) = answers("a");
        status.members[1].set_state(v1::MemberState::Unreachable);
        assert_eq!(of_reach(&status, &answers), []);

        let not_writable_reason = "it has moved".to_owned();
        answers[1].answer =
            Ok(v1::StatusResponse { answered_by: "b".into(), not_writable_reason, ..Default::default() });
        let shown = with_waits(&status, &answers).members.remove(1);
        assert_eq!((shown.state(), shown.problem.as_str()), (v1::MemberState::StaysOut, "it has moved"));
    }

    #[test]
    fn json_is_a_list_of_findings() {
        let json = serde_json::to_string(&[finding(true, "a", "b")]).expect("JSON");
        assert_eq!(json, r#"[{"failing":true,"problem":"a","advice":"b","kind":"k"}]"#);
    }
}
