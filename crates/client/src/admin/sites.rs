//! Ends and resumes the writes of a whole cluster, when it moves to another site.

use tokio::time::{Instant, sleep};
use tonic::{Code, Response, Status};
use understudy_api::error::RpcError;
use understudy_api::v1;
use understudy_api::v1::sites_client::SitesClient;
use understudy_types::SystemId;

use crate::admin::cluster::PAUSE;
use crate::admin::preferred::{StatusError, preferred_status};
use crate::client::Client;
use crate::error::ClientError;
use crate::transport::link::Link;

impl Client {
    /// Makes the cluster refuse writes, and waits until it has archived all commits. The call may be repeated.
    ///
    /// # Errors
    /// [`ClientError::Invalid`] when the cluster refuses. After [`ClientError::Unavailable`], the cluster may be demoted, and
    /// then goes on archiving.
    pub async fn demote(&self) -> Result<v1::DemotionStatus, ClientError> {
        let deadline = Instant::now() + self.options().deadline;
        let (system_id, members) = self.only_cluster().await?;
        let begun = self.ask_sites(members, |mut node| async move { node.demote(v1::DemoteRequest {}).await }).await?;
        loop {
            let answers = self.status_of_all_clusters().await?;
            let statuses =
                || answers.iter().filter_map(|node| node.answer.as_ref().ok()).filter(|it| it.system_id == system_id);
            let mut demotions = statuses().filter_map(|status| status.demotion.as_ref());
            // A concurrent call may have given the demotion a higher number.
            if let Some(ended) = demotions.find(|demotion| demotion.number >= begun.number && demotion.end.is_some()) {
                return Ok(ended.clone());
            }

            if Instant::now() >= deadline {
                let tasks = statuses().flat_map(|status| &status.task_problems).filter(|it| it.task == "demotion");
                let archivers = statuses().filter_map(|status| Some(&status.archive.as_ref()?.error));
                let problem = tasks.map(|task| &task.problem).chain(archivers).find(|problem| !problem.is_empty());
                let problem = problem.map_or("see understudy status", String::as_str);
                let why = format!("the demotion has begun, but not all commits are archived yet: {problem}");
                return Err(ClientError::Unavailable { why });
            }
            sleep(PAUSE).await;
        }
    }

    /// Takes a demotion back. With `force`, it goes on if the repository cannot tell whether a standby was promoted.
    ///
    /// # Errors
    /// [`ClientError::Invalid`] when a standby was promoted.
    pub async fn cancel_demotion(&self, force: bool) -> Result<(), ClientError> {
        let request = v1::CancelDemotionRequest { force };
        let (_, members) = self.only_cluster().await?;
        self.ask_sites(members, |mut node| async move { node.cancel_demotion(request).await }).await.map(drop)
    }

    /// Lets the cluster go on although `successor` was made from its data. This needs no majority.
    ///
    /// # Errors
    /// [`ClientError::Invalid`] when the cluster knows no such successor.
    pub async fn unfence(&self, successor: SystemId) -> Result<v1::UnfenceResponse, ClientError> {
        let request = &v1::UnfenceRequest { successor: successor.to_string() };
        let (_, members) = self.only_cluster().await?;
        self.ask_sites(members, |mut node| async move { node.unfence(request.clone()).await }).await
    }

    /// The system id of the cluster, and the addresses at which its members answer. Other calls pass over a fenced cluster. These must
    /// not guess which of two is meant, and a silent address or a standby of the archive may be the successor a moment later.
    async fn only_cluster(&self) -> Result<(String, Vec<String>), ClientError> {
        let deadline = Instant::now() + self.options().deadline;
        loop {
            let answers = self.status_of_all_clusters().await?;
            let why = match preferred_status(&answers) {
                Ok(status) if status.recovery.is_none() && !status.system_id.is_empty() => {
                    let is_member =
                        |other: &v1::StatusResponse| other.recovery.is_none() && !other.system_id.is_empty();
                    let members = answers.iter().filter(|node| node.answer.as_ref().is_ok_and(is_member));
                    return Ok((status.system_id.clone(), members.map(|node| node.address.clone()).collect()));
                }
                Ok(status) => format!("no member of a cluster answers: {}", status.not_writable_reason),
                Err(several @ StatusError::SeveralClusters { .. }) => {
                    return Err(ClientError::Invalid { message: several.to_string() });
                }
                Err(error) => error.to_string(),
            };

            if !self.options().wait_for_nodes || Instant::now() + PAUSE >= deadline {
                return Err(ClientError::Unavailable { why });
            }
            sleep(PAUSE).await;
        }
    }

    async fn ask_sites<T, F>(
        &self,
        members: Vec<String>,
        ask: impl Fn(SitesClient<Link>) -> F,
    ) -> Result<T, ClientError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let ask = &ask;
        self.first_answer_of(
            members,
            |nodes, address| Ok(SitesClient::new(nodes.link(address)?)),
            |node| async move {
                ask(node).await.map(Response::into_inner).map_err(|status| match status.code() == Code::Unimplemented {
                    true => RpcError::refused("this", "the server is older than version 0.3.0; upgrade it").into(),
                    false => status,
                })
            },
        )
        .await
    }
}
