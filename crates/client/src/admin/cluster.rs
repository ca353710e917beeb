//! Calls for operators: replication status, waiting commits, restore points and switchovers, which only the primary answers, and the
//! promotion of a server that belongs to no cluster.

use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;
use understudy_api::v1;
use understudy_api::v1::cancel_waiting_request::Which;
use understudy_api::v1::cluster_client::ClusterClient;
use understudy_types::{Feature, Position, RequestId, RestorePointName};

use crate::client::{Client, NodeAnswer};
use crate::error::ClientError;
use crate::transport::classify::{Next, classify, denial};
use crate::transport::link::Link;

/// The pause before the nodes are asked again.
pub(crate) const PAUSE: Duration = Duration::from_millis(100);

impl Client {
    /// The state of every standby as the primary sees it, and the sync list.
    ///
    /// # Errors
    /// [`ClientError::Unavailable`] when no primary answers before the deadline.
    pub async fn replication(&self) -> Result<v1::ReplicationResponse, ClientError> {
        self.ask_primary(|mut cluster| {
            async move { Ok(cluster.replication(v1::ReplicationRequest {}).await?.into_inner()) }.boxed()
        })
        .await
    }

    /// The oldest commits that wait to be acknowledged, and for which nodes they wait. `limit` is the maximum number of
    /// commits; 0 means the server's maximum.
    pub async fn waiting(&self, limit: u32) -> Result<v1::WaitingResponse, ClientError> {
        self.ask_primary(move |mut cluster| {
            async move { Ok(cluster.waiting(v1::WaitingRequest { limit }).await?.into_inner()) }.boxed()
        })
        .await
    }

    /// Ends the wait of the commit with this request id, or of all waiting commits. Their clients are told that the
    /// outcome is unknown. Returns the number of ended waits.
    pub async fn cancel_waiting(&self, request_id: Option<RequestId>) -> Result<u64, ClientError> {
        let which = match request_id {
            Some(id) => Which::RequestId(Bytes::copy_from_slice(id.as_bytes())),
            None => Which::All(true),
        };
        let request = v1::CancelWaitingRequest { which: Some(which) };
        self.ask_primary(move |mut cluster| {
            let request = request.clone();
            async move { Ok(cluster.cancel_waiting(request).await?.into_inner().cancelled) }.boxed()
        })
        .await
    }

    /// Makes another node the primary: the one with this name, or else the best standby. If the election chooses otherwise,
    /// the response names the winner, and `missed_reason` says why.
    ///
    /// # Errors
    /// [`ClientError::Invalid`] when this is not possible now; the old primary then goes on. Also when a failover has
    /// replaced it meanwhile.
    pub async fn switchover(&self, to: Option<String>) -> Result<v1::SwitchoverResponse, ClientError> {
        let request = v1::SwitchoverRequest { to: to.unwrap_or_default(), from_timeline: self.timeline().await? };
        self.ask_primary_within(self.options().deadline, move |mut cluster| {
            let request = request.clone();
            async move { Ok(cluster.switchover(request).await?.into_inner()) }.boxed()
        })
        .await
    }

    /// Gives the present position of the WAL a name, to which a backup can be restored. After a failover during the call
    /// there may be two restore points with the name, with no commit of this client between them.
    ///
    /// # Errors
    /// [`ClientError::Unavailable`] when no primary confirms it before the deadline. It may exist nevertheless.
    pub async fn create_restore_point(
        &self,
        name: &RestorePointName,
    ) -> Result<v1::CreateRestorePointResponse, ClientError> {
        let request = v1::CreateRestorePointRequest { name: name.to_string() };
        self.ask_primary_within(self.options().deadline, move |mut cluster| {
            let request = request.clone();
            async move { Ok(cluster.create_restore_point(request).await?.into_inner()) }.boxed()
        })
        .await
    }

    /// Ends the current WAL segment, so that it can be archived now. Returns the start of the next one; `None` if WAL is
    /// not archived and nothing was written since the current one began.
    pub async fn switch_segment(&self) -> Result<Option<Position>, ClientError> {
        let answer = self.ask_primary_within(self.options().deadline, |mut cluster| {
            async move { Ok(cluster.switch_segment(v1::SwitchSegmentRequest {}).await?.into_inner()) }.boxed()
        });
        Ok(answer.await?.position.map(Position::from))
    }

    /// Makes the data of a server that follows an archive, or shows a paused restore, that of a new cluster. Waits as long as
    /// the server replays the archive. The server then starts again, and this client cannot be used with the new cluster,
    /// except for its status. With `allow_data_loss`, it goes on although the archive cannot be replayed to its end.
    ///
    /// # Errors
    /// [`ClientError::Invalid`] when the server is a member of a cluster, or unless there is exactly one endpoint. A finished
    /// promotion is confirmed instead, until the first restart or failover of its cluster.
    pub async fn promote(&self, allow_data_loss: bool) -> Result<v1::PromoteResponse, ClientError> {
        self.promote_with(v1::PromoteRequest { allow_data_loss, ..Default::default() }).await
    }

    /// [`Self::promote`] with all options of the request.
    ///
    /// # Errors
    /// Those of [`Self::promote`].
    pub async fn promote_with(&self, request: v1::PromoteRequest) -> Result<v1::PromoteResponse, ClientError> {
        let [address] = self.nodes().seeds() else {
            let message = "a promotion concerns one server; give its address, for example --endpoints 127.0.0.1:7400";
            return Err(ClientError::Invalid { message: message.to_owned() });
        };
        let deadline = Instant::now() + self.options().deadline;
        // The request is sent only once, so this waits until the server answers.
        while self.options().wait_for_nodes
            && Instant::now() < deadline
            && self.try_status().await?.iter().all(|node| node.answer.is_err())
        {
            sleep(PAUSE).await;
        }
        if request.replace || request.no_archive {
            let is_old = |status: v1::StatusResponse| status.newest_version < Feature::Fate.since().get();
            if self.try_status().await?.into_iter().flat_map(|node| node.answer).any(is_old) {
                return Err(ClientError::invalid("this server would ignore --replace and --copy; upgrade it first"));
            }
        }
        let promoted = self.nodes().cluster(address)?.promote(request).await;
        promoted.map(tonic::Response::into_inner).map_err(|status| {
            let failed = classify(&status);
            match failed.next {
                Next::Reject(error) => ClientError::Invalid { message: error.message },
                Next::Redirect { .. } | Next::Find | Next::Pause => {
                    ClientError::Unavailable { why: format!("{address}: {}", failed.why) }
                }
            }
        })
    }

    async fn ask_primary<T, F>(&self, call: F) -> Result<T, ClientError>
    where
        F: Fn(ClusterClient<Link>) -> BoxFuture<'static, Result<T, Status>>,
    {
        self.ask_primary_within(self.options().attempt_timeout, call).await
    }

    /// `attempt_timeout` is the time for one answer.
    async fn ask_primary_within<T, F>(&self, attempt_timeout: Duration, call: F) -> Result<T, ClientError>
    where
        F: Fn(ClusterClient<Link>) -> BoxFuture<'static, Result<T, Status>>,
    {
        let deadline = Instant::now() + self.options().deadline;
        loop {
            let mut why = "no node knows a primary".to_owned();
            let (mut answers, mut silent) = (Vec::new(), Vec::new());
            for NodeAnswer { address, answer } in self.try_status().await? {
                match answer {
                    // The advertised address may not be reachable from here.
                    Ok(status) if status.primary == status.answered_by => {
                        answers.push(v1::StatusResponse { primary_address: address, ..status });
                    }
                    Ok(status) => answers.push(status),
                    Err(why) => silent.push(format!("{address}: {why}")),
                }
            }
            if answers.is_empty() {
                why = super::preferred::no_answer_text(&silent.join("; "), "");
                if !self.options().wait_for_nodes {
                    return Err(ClientError::Unavailable { why });
                }
            }
            // First the nodes that report themselves as the primary, the latest timeline first; then the primaries that
            // others report.
            answers.sort_by_key(|status| std::cmp::Reverse((status.primary == status.answered_by, status.timeline)));
            for address in answers.iter().map(|status| &status.primary_address).filter(|address| !address.is_empty()) {
                let cluster = self.nodes().cluster(address)?;
                // A frozen standby may have used up the time, which must not keep the primary from answering.
                let left = deadline.saturating_duration_since(Instant::now()).max(self.options().attempt_timeout);
                match timeout(attempt_timeout.min(left), call(cluster)).await {
                    Ok(Ok(answer)) => return Ok(answer),
                    Ok(Err(status)) => {
                        let failed = classify(&status);
                        if let Some(error) = denial(address, &status) {
                            return Err(ClientError::refused(error));
                        }
                        if let Next::Reject(error) = failed.next {
                            return Err(ClientError::Invalid { message: error.message });
                        }
                        why = format!("{address}: {}", failed.why);
                    }
                    Err(_) => why = format!("{address} did not answer"),
                }
                if Instant::now() >= deadline {
                    break;
                }
            }
            // The nodes know more than a failed connection shows.
            let reason = answers.first().map(|status| &status.not_writable_reason);
            if let Some(reason) = reason.filter(|reason| !why.contains(*reason)) {
                why = format!("{reason}; {why}");
            }
            if Instant::now() + PAUSE >= deadline {
                return Err(ClientError::Unavailable { why });
            }
            sleep(PAUSE).await;
        }
    }
}
