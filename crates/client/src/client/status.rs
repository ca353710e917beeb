//! Asks all nodes about their cluster.

use std::collections::BTreeMap;

use futures::future::join_all;
use tokio::time::timeout;
use tonic::Status;
use understudy_api::error::RpcError;
use understudy_api::v1;
use understudy_api::v1::cluster_client::ClusterClient;

use super::{Client, NodeAnswer};
use crate::error::{ClientError, Error};
use crate::kv::read::{ReadOptions, ReadPreference};
use crate::options::EndpointError;
use crate::transport::call::attempts;
use crate::transport::classify::{denial, describe};
use crate::transport::clusters::Clusters;
use crate::transport::link::Link;
use crate::transport::nodes::{Nodes, cluster};

/// The answers of all nodes at one moment.
#[derive(Default)]
pub(crate) struct Census {
    pub(crate) answers: Vec<NodeAnswer<v1::StatusResponse>>,
    /// By address: the statuses for which `answers` has an error instead.
    passed_over: BTreeMap<String, v1::StatusResponse>,
    denied: Option<ClientError>,
    /// Like `denied`, but never a failed TLS handshake.
    user_denied: Option<ClientError>,
    /// Knows no earlier answers, so that an operator sees whichever cluster runs now.
    clusters: Clusters,
}

impl Census {
    /// The answers. Fails if no node has told its status, and one has refused the credentials or the TLS settings.
    pub(crate) fn admitted(self) -> Result<Vec<NodeAnswer<v1::StatusResponse>>, ClientError> {
        match self.denied {
            Some(denied) if self.answers.iter().all(|node| node.answer.is_err()) => Err(denied),
            Some(_) | None => Ok(self.answers),
        }
    }

    /// Like [`Census::admitted`], but passes over none of the given endpoints.
    pub(crate) fn of_all_clusters(mut self, nodes: &Nodes) -> Result<Vec<NodeAnswer<v1::StatusResponse>>, ClientError> {
        let mut passed_over = std::mem::take(&mut self.passed_over);
        let mut answers = self.admitted()?;
        for node in &mut answers {
            if let Some(status) = passed_over.remove(&node.address)
                && nodes.is_seed(&node.address)
            {
                node.answer = Ok(status);
            }
        }
        Ok(answers)
    }
}

impl Client {
    /// The status of the cluster as each known node reports it: the given endpoints, and the members that they report.
    /// A member that has answered is not asked again at its advertised address, which may not be reachable from here.
    /// If a live cluster answers, the answers of demoted and replaced clusters are errors.
    pub async fn status(&self) -> Vec<NodeAnswer<v1::StatusResponse>> {
        self.census().await.answers
    }

    /// Like [`Client::status`], for callers that would ask again while no node answers.
    ///
    /// # Errors
    /// [`ClientError::Invalid`] when no node tells its status, and one refuses the credentials or the TLS settings.
    pub async fn try_status(&self) -> Result<Vec<NodeAnswer<v1::StatusResponse>>, ClientError> {
        self.census().await.admitted()
    }

    /// Like [`Client::status`], with the error of a node that refuses the user. A failed TLS handshake is no such refusal.
    pub async fn status_and_refusal(&self) -> (Vec<NodeAnswer<v1::StatusResponse>>, Option<ClientError>) {
        let census = self.census().await;
        (census.answers, census.user_denied)
    }

    /// The status as the primary reports it, or as another node does while the primary fails. It is retried until the deadline.
    pub async fn cluster_status(&self) -> Result<v1::StatusResponse, Error> {
        let send = attempts(v1::StatusRequest {}, |link, request| async move { cluster(link).status(request).await });
        let options = ReadOptions::eventual().preference(ReadPreference::Primary);
        self.read_within(self.options().deadline, options, send).await
    }

    pub(crate) async fn census(&self) -> Census {
        let mut census = Census::default();
        loop {
            let new = self.nodes().addresses().into_iter().filter(|address| !is_answered(&census.answers, address));
            let mut round = join_all(new.map(|address| async move { (self.status_of(&address).await, address) })).await;
            if round.is_empty() {
                return census;
            }

            round.sort_by_key(|(_, address)| !self.nodes().is_seed(address));
            for (answer, address) in round {
                match &answer {
                    Ok(status) => census.clusters.note(&address, self.nodes().is_seed(&address), status),
                    Err(error) => {
                        let denied = denial(&address, error).map(ClientError::refused);
                        if RpcError::from_status(error).is_some() {
                            census.user_denied = census.user_denied.or_else(|| denied.clone());
                        }
                        census.denied = census.denied.or(denied);
                    }
                }
                census.answers.push(NodeAnswer { address, answer: answer.map_err(|status| describe(&status)) });
            }

            for NodeAnswer { address, answer } in &mut census.answers {
                match answer {
                    Ok(status) if census.clusters.passes_over(address) => {
                        census.passed_over.insert(address.clone(), status.clone());
                        *answer = Err(why_passed_over(status));
                    }
                    Ok(status) => self.nodes().note_status(address, status),
                    Err(_) => {}
                }
            }
        }
    }

    async fn status_of(&self, address: &str) -> Result<v1::StatusResponse, Status> {
        let status = self.ask_once(address, |mut node| async move { node.status(v1::StatusRequest {}).await }).await?;
        if !status.fenced.is_empty() {
            // The cluster may be switched off before another call sees the fence.
            self.inner.locator.learn(address, &status);
        }
        Ok(status)
    }

    /// Why a call for operators must not go to `address`. Fails if the node does not tell its cluster.
    pub(crate) async fn reason_to_pass_over(&self, address: &str) -> Result<Option<String>, Status> {
        let knows_fence = self.inner.locator.is_fenced();
        if self.nodes().seeds().len() == 1 && (self.nodes().is_seed(address) || !knows_fence) {
            return Ok(None);
        }

        let status = Box::pin(self.status_of(address)).await?;
        if !knows_fence && status.fenced.is_empty() && status.recovery.is_none() {
            return Ok(None);
        }
        Ok(Box::pin(self.census()).await.clusters.passes_over(address).then(|| why_passed_over(&status)))
    }

    /// Every timeline of the cluster, as each of the given endpoints reports it.
    pub async fn history(&self) -> Vec<NodeAnswer<v1::HistoryResponse>> {
        let seeds = self.inner.locator.nodes.seeds().iter().cloned();
        join_all(seeds.map(|address| async move {
            let answer = self.ask_once(&address, |mut node| async move { node.history(v1::HistoryRequest {}).await });
            let answer = match answer.await {
                Ok(history) => self.reason_to_pass_over(&address).await.unwrap_or_default().map_or(Ok(history), Err),
                Err(status) => Err(describe(&status)),
            };
            NodeAnswer { address, answer }
        }))
        .await
    }

    /// Asks one node, which has the attempt timeout to answer.
    async fn ask_once<T, F: Future<Output = Result<tonic::Response<T>, Status>>>(
        &self,
        address: &str,
        call: impl FnOnce(ClusterClient<Link>) -> F,
    ) -> Result<T, Status> {
        let malformed = |error: EndpointError| Status::invalid_argument(error.to_string());
        self.nodes().link(address).map_err(malformed)?.prepare().await?;
        let limit = self.options().attempt_timeout;
        let late = |_| Status::deadline_exceeded(format!("no answer within {limit:?}"));
        let answer = timeout(limit, call(self.nodes().cluster(address).map_err(malformed)?)).await;
        answer.map_err(late)?.map(tonic::Response::into_inner)
    }
}

/// Whether the node at `address` has answered, here or at another address.
fn is_answered(answers: &[NodeAnswer<v1::StatusResponse>], address: &str) -> bool {
    let said = || answers.iter().filter_map(|answer| answer.answer.as_ref().ok());
    let at = said().flat_map(|status| &status.members).find(|member| member.address == address);
    let has_answered = |member: &v1::MemberStatus| said().any(|status| status.answered_by == member.name);
    answers.iter().any(|answer| answer.address == address) || at.is_some_and(has_answered)
}

fn why_passed_over(status: &v1::StatusResponse) -> String {
    let separator = if status.fenced.is_empty() { "" } else { ": " };
    format!("its cluster {} is passed over{separator}{}", status.system_id, status.fenced)
}
