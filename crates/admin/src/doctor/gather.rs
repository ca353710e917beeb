//! Asks the other members for what only they know. The request is this member's own: it carries nothing of the caller.

use std::future::ready;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, timeout};
use understudy_api::error::RpcError;
use understudy_api::internal::examination_client::ExaminationClient;
use understudy_api::internal::{OwnStatusRequest, OwnStatusResponse};
use understudy_api::status::{decode, encode, is_from_leader, knowledge};
use understudy_api::{convert, v1};
use understudy_database::Database;
use understudy_database::slots::slot_reports;
use understudy_member::node::NodeHandles;
use understudy_net::{Dialer, Tuning};
use understudy_rules::access::{Caller, Need};
use understudy_subscriber::Workers;
use understudy_types::{NodeId, WatchExt, unix_ms};

use super::{examine, slots, subscriptions};
use crate::Admin;
use crate::backups::Backups;
use crate::explain::explain;
use crate::permit::Door;
use crate::status::{hide_commands, whole_status};

/// How long a member may take to answer, including the connection.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(2);
const BACKUPS_TIMEOUT: Duration = Duration::from_secs(20);

/// What one node says.
struct Answer {
    status: v1::StatusResponse,
    explanation: String,
    /// Those that do not follow from the status.
    findings: Vec<v1::Finding>,
}

impl Answer {
    fn of(node: &NodeHandles, database: &Database, workers: &Workers) -> Self {
        let view = node.view.get();
        let mut findings: Vec<_> =
            slot_reports(&view, database.slot_consumers()).iter().filter_map(slots::of).collect();
        findings.extend(workers.report().iter().flat_map(subscriptions::of));
        Self { status: whole_status(node), explanation: explain(&view).summary, findings }
    }
}

impl Admin {
    /// A member that does not answer, or is too old to, is examined only by what the others know about it.
    pub async fn doctor(&self, caller: &Caller, backups: &Backups) -> Result<v1::DoctorResponse, RpcError> {
        let permit = self.door.admit(caller, "an examination of the cluster", Need::Monitor)?;
        let turn = self.examinations.acquire().await;
        let (node, began) = (self.node(), Instant::now());
        let (mut answers, cluster) =
            (vec![Answer::of(node, &self.database, &self.workers)], node.view.get().cluster.clone());
        let others = cluster.members.iter().filter(|(id, _)| **id != node.me.node_id);
        let asked = others
            .map(|(id, member)| ask(node.machine.dialer.to_member(*id, &member.name), *id, &member.address, began));
        answers.extend(join_all(asked).await.into_iter().flatten());
        drop(turn);
        if !self.shows_commands(caller) {
            answers.iter_mut().for_each(|answer| hide_commands(&mut answer.status));
        }
        let best = answers.iter().max_by_key(|answer| knowledge(&answer.status)).expect("this node has answered");
        let explanation = &answers.iter().find(|answer| is_from_leader(&answer.status)).unwrap_or(best).explanation;
        let nodes: Vec<&v1::StatusResponse> = answers.iter().map(|answer| &answer.status).collect();
        let listed = async {
            match timeout(BACKUPS_TIMEOUT, backups.list_backups(caller, v1::ListBackupsRequest::default())).await {
                Ok(list) => list.map_err(|error| error.message),
                Err(_) => Err(format!("the repository does not answer within {BACKUPS_TIMEOUT:?}")),
            }
        };
        let mut found = examine(&best.status, &nodes, ready(Some(explanation.clone())), listed, unix_ms()).await;
        found.findings.extend(answers.into_iter().flat_map(|answer| answer.findings));
        found.findings.sort_by_key(|finding| !finding.failing);
        permit.check_now().map(|()| found)
    }
}

/// Answers another member's [`Admin::doctor`].
pub fn own_status(
    node: &NodeHandles,
    database: &Database,
    workers: &Workers,
    caller: &Caller,
    request: OwnStatusRequest,
) -> Result<OwnStatusResponse, RpcError> {
    // The answer contains the output of shell commands.
    Door::of(node).admit(caller, "the status for another member", Need::Admin)?;
    let (target, me) = (NodeId::new(request.target_node_id), node.me.node_id);
    if target != me {
        return Err(RpcError::invalid_argument(format!("expected node {target} at this address, found node {me}")));
    }
    let Answer { status, explanation, findings } = Answer::of(node, database, workers);
    let findings = encode(&v1::DoctorResponse { findings, examined: Vec::new() }).into();
    Ok(OwnStatusResponse { status: encode(&status).into(), explanation, findings })
}

/// The time in the status is what the member's clock showed at `began`, so that a late answer does not look like a wrong clock.
async fn ask(dialer: Dialer, member: NodeId, address: &str, began: Instant) -> Option<Answer> {
    let asking = async {
        let mut client = ExaminationClient::new(dialer.connect(address, &Tuning::PEER).await.ok()?);
        client.own_status(OwnStatusRequest { target_node_id: member.get() }).await.ok()
    };
    let OwnStatusResponse { status, explanation, findings } = timeout(MEMBER_TIMEOUT, asking).await.ok()??.into_inner();
    let mut status: v1::StatusResponse = decode(&status)?;
    let waited_ms = i64::try_from(began.elapsed().as_millis()).unwrap_or(i64::MAX);
    status.time =
        status.time.map(|time| convert::timestamp_from_millis(convert::millis(time).saturating_sub(waited_ms)));
    Some(Answer { status, explanation, findings: decode::<v1::DoctorResponse>(&findings)?.findings })
}
