//! `understudy doctor`. Only failures count for the exit code, so that a script can tell them from advice about how the cluster is
//! set up.

use futures::future::try_join;
use understudy_admin::doctor::examine;
use understudy_api::v1::{self, Finding};
use understudy_client::{Client, ClientError, preferred_status};
use understudy_types::unix_ms;

use super::status::restorable_text;
use crate::args::Output;
use crate::exit::Exit;
use crate::output::{one_line, print, print_json};

pub async fn run(client: &Client, output: Output) -> anyhow::Result<Exit> {
    let (findings, status) = findings(client).await?;
    let restore = status.repository_health().map(|health| format!("\na restore is {}\n", restorable_text(health)));
    match output {
        Output::Json => print_json(&findings)?,
        Output::Table => print(&(text(&findings) + &restore.unwrap_or_default()))?,
    }
    Ok(if findings.iter().any(|finding| finding.failing) { Exit::Negative } else { Exit::Done })
}

/// The findings of a server, unless it could examine fewer nodes than this machine can.
async fn findings(client: &Client) -> anyhow::Result<(Vec<Finding>, v1::StatusResponse)> {
    let of_nodes = async {
        let answers = client.try_status().await?;
        anyhow::Ok((preferred_status(&answers)?.clone(), answers))
    };
    let of_server = async {
        match client.doctor().await {
            Err(ClientError::Unavailable { .. }) => Ok(None),
            answer => anyhow::Ok(answer?),
        }
    };
    let ((status, answers), of_server) = try_join(of_nodes, of_server).await?;
    let nodes: Vec<&v1::StatusResponse> = answers.iter().filter_map(|node| node.answer.as_ref().ok()).collect();
    if let Some(answer) =
        of_server.filter(|answer| nodes.iter().all(|node| answer.examined.contains(&node.answered_by)))
    {
        return Ok((answer.findings, status));
    }
    let explanation = async { client.explain().await.ok().map(|why| why.summary) };
    let backups = async { client.list_backups().await.map_err(|error| error.to_string()) };
    let findings = examine(&status, &nodes, explanation, backups, unix_ms()).await.findings;
    Ok((findings, status))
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
        Finding { failing, problem: problem.to_owned(), advice: advice.to_owned() }
    }

    #[test]
    fn advice_alone_is_not_a_failure() {
        let (risk, failure) = (finding(false, "a", "b"), finding(true, "c", "d"));
        assert_eq!(text(&[]), "no problems found\n");
        assert_eq!(text(std::slice::from_ref(&risk)), "nothing is failing; what could be safer:\n\na\n  -> b\n");
        assert_eq!(text(&[failure, risk]), "c\n  -> d\na\n  -> b\n");
    }

    #[test]
    fn json_is_a_list_of_findings() {
        let json = serde_json::to_string(&[finding(true, "a", "b")]).expect("JSON");
        assert_eq!(json, r#"[{"failing":true,"problem":"a","advice":"b"}]"#);
    }
}
