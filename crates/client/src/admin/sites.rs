//! Ends and resumes the writes of a whole cluster, when it moves to another site.

use tokio::time::Instant;
use understudy_api::v1;
use understudy_api::v1::sites_client::SitesClient;
use understudy_types::SystemId;

use super::plan::Plan;
use super::preferred::{StatusError, preferred_status, statuses};
use super::wait::Wait;
use crate::client::Client;
use crate::error::ClientError;

impl Client {
    /// Makes the cluster refuse writes, and waits until it has archived all commits. The call may be repeated.
    ///
    /// # Errors
    /// [`ClientError::Invalid`] when the cluster refuses. After [`ClientError::Unavailable`], the cluster may be demoted, and
    /// then goes on archiving.
    pub async fn demote(&self) -> Result<v1::DemotionStatus, ClientError> {
        let deadline = Instant::now() + self.options().deadline;
        let request = v1::DemoteRequest {};
        let (system_id, plan) = self.only_cluster().await?;
        let begun = self.ask(plan, request, async |link, request| SitesClient::new(link).demote(request).await).await?;

        self.wait_for_status(deadline.saturating_duration_since(Instant::now()), |census| {
            let answers = census.of_all_clusters(self.nodes())?;
            let own: Vec<_> = statuses(&answers).filter(|status| status.system_id == system_id).collect();

            // A concurrent call may have given the demotion a higher number.
            let mut demotions = own.iter().filter_map(|status| status.demotion.as_ref());
            Ok(match demotions.find(|demotion| demotion.number >= begun.number && demotion.end.is_some()) {
                Some(ended) => Wait::Done(ended.clone()),
                None => Wait::NotYet(not_archived_yet(&own)),
            })
        })
        .await
    }

    /// Takes a demotion back. With `force`, it goes on if the repository cannot tell whether a standby was promoted.
    ///
    /// # Errors
    /// [`ClientError::Invalid`] when a standby was promoted.
    pub async fn cancel_demotion(&self, force: bool) -> Result<(), ClientError> {
        let request = v1::CancelDemotionRequest { force };
        let (_, plan) = self.only_cluster().await?;
        self.ask(plan, request, async |link, request| SitesClient::new(link).cancel_demotion(request).await)
            .await
            .map(drop)
    }

    /// Lets the cluster go on although `successor` was made from its data. This needs no majority.
    ///
    /// # Errors
    /// [`ClientError::Invalid`] when the cluster knows no such successor, or when its repository cannot be told.
    pub async fn unfence(&self, successor: SystemId) -> Result<v1::UnfenceResponse, ClientError> {
        self.unfence_with(v1::UnfenceRequest { successor: successor.to_string(), force: false }).await
    }

    /// [`Self::unfence`] with all options.
    ///
    /// # Errors
    /// Those of [`Self::unfence`].
    pub async fn unfence_with(&self, request: v1::UnfenceRequest) -> Result<v1::UnfenceResponse, ClientError> {
        let (_, plan) = self.only_cluster().await?;
        self.ask(plan, request, async |link, request| SitesClient::new(link).unfence(request).await).await
    }

    /// The system id of the cluster, and the plan to ask the members that answer. Other calls pass over a fenced cluster. These must
    /// not guess which of two is meant, and a silent address or a standby of the archive may be the successor a moment later.
    async fn only_cluster(&self) -> Result<(String, Plan), ClientError> {
        self.wait_for_status(self.limit_within_deadline(), |census| {
            let answers = census.of_all_clusters(self.nodes())?;
            let system_id = match preferred_status(&answers) {
                Ok(status) if is_member(status) => status.system_id.clone(),
                Ok(status) => {
                    let why = format!("no member of a cluster answers: {}", status.not_writable_reason);
                    return self.nodes_are_missing(why);
                }
                Err(several @ StatusError::SeveralClusters { .. }) => return Err(ClientError::invalid(several)),
                Err(error) => return self.nodes_are_missing(error.to_string()),
            };

            let members = answers.iter().filter(|node| node.answer.as_ref().is_ok_and(is_member));
            Ok(Wait::Done((system_id, Plan::any_of(members.map(|node| &node.address)))))
        })
        .await
    }
}

fn is_member(status: &v1::StatusResponse) -> bool {
    status.recovery.is_none() && !status.system_id.is_empty()
}

fn not_archived_yet(statuses: &[&v1::StatusResponse]) -> ClientError {
    let tasks = statuses.iter().flat_map(|status| &status.task_problems).filter(|task| task.task == "demotion");
    let archivers = statuses.iter().filter_map(|status| Some(&status.archive.as_ref()?.error));
    let problem = tasks.map(|task| &task.problem).chain(archivers).find(|problem| !problem.is_empty());

    let problem = problem.map_or("see understudy status", String::as_str);
    ClientError::Unavailable { why: format!("the demotion has begun, but not all commits are archived yet: {problem}") }
}
