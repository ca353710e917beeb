//! Calls for operators: replication status, waiting commits, restore points and switchovers, which only the primary answers, and the
//! promotion of a server that belongs to no cluster.

use bytes::Bytes;
use understudy_api::v1;
use understudy_api::v1::cancel_waiting_request::Which;
use understudy_types::{Position, RequestId, RestorePointName};

use super::plan::Plan;
use super::preferred::{statuses, why_silent};
use super::wait::Wait;
use crate::client::Client;
use crate::error::ClientError;
use crate::transport::nodes::cluster;

impl Client {
    /// The state of every standby as the primary sees it, and the sync list.
    ///
    /// # Errors
    /// [`ClientError::Unavailable`] when no primary answers before the deadline.
    pub async fn replication(&self) -> Result<v1::ReplicationResponse, ClientError> {
        let request = v1::ReplicationRequest {};
        let plan = Plan::primary(self.options().attempt_timeout);
        self.ask(plan, request, async |link, request| cluster(link).replication(request).await).await
    }

    /// The oldest commits that wait to be acknowledged, and for which nodes they wait. `limit` is the maximum number of
    /// commits; 0 means the server's maximum.
    pub async fn waiting(&self, limit: u32) -> Result<v1::WaitingResponse, ClientError> {
        let request = v1::WaitingRequest { limit };
        let plan = Plan::primary(self.options().attempt_timeout);
        self.ask(plan, request, async |link, request| cluster(link).waiting(request).await).await
    }

    /// Ends the wait of the commit with this request id, or of all waiting commits. Their clients are told that the
    /// outcome is unknown. Returns the number of ended waits.
    pub async fn cancel_waiting(&self, request_id: Option<RequestId>) -> Result<u64, ClientError> {
        let which = match request_id {
            Some(id) => Which::RequestId(Bytes::copy_from_slice(id.as_bytes())),
            None => Which::All(true),
        };

        let request = v1::CancelWaitingRequest { which: Some(which) };
        let plan = Plan::primary(self.options().attempt_timeout);
        let answer = self.ask(plan, request, async |link, request| cluster(link).cancel_waiting(request).await).await?;
        Ok(answer.cancelled)
    }

    /// Makes another node the primary: the one with this name, or else the best standby. If the election chooses otherwise,
    /// the response names the winner, and `missed_reason` says why.
    ///
    /// # Errors
    /// [`ClientError::Invalid`] when this is not possible now; the old primary then goes on. Also when a failover has
    /// replaced it meanwhile.
    pub async fn switchover(&self, to: Option<String>) -> Result<v1::SwitchoverResponse, ClientError> {
        let request = v1::SwitchoverRequest { to: to.unwrap_or_default(), from_timeline: self.timeline().await? };
        let plan = Plan::primary(self.options().deadline);
        self.ask(plan, request, async |link, request| cluster(link).switchover(request).await).await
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
        let plan = Plan::primary(self.options().deadline);
        self.ask(plan, request, async |link, request| cluster(link).create_restore_point(request).await).await
    }

    /// Ends the current WAL segment, so that it can be archived now. Returns the start of the next one; `None` if WAL is
    /// not archived and nothing was written since the current one began.
    pub async fn switch_segment(&self) -> Result<Option<Position>, ClientError> {
        let request = v1::SwitchSegmentRequest {};
        let plan = Plan::primary(self.options().deadline);
        let answer = self.ask(plan, request, async |link, request| cluster(link).switch_segment(request).await).await?;
        Ok(answer.position.map(Position::from))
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

        // The request is sent only once, so this waits until the server answers.
        if self.options().wait_for_nodes {
            self.wait_for_any_status().await?;
        }

        let plan = Plan::once_at(address);
        self.ask(plan, request, async |link, request| cluster(link).promote(request).await).await
    }

    /// Fails only if the nodes refuse this client. After the deadline, the next call reports why they do not answer.
    async fn wait_for_any_status(&self) -> Result<(), ClientError> {
        let waited = self.wait_for_status(self.options().deadline, |census| {
            let answers = census.admitted()?;
            if statuses(&answers).next().is_none() {
                return self.nodes_are_missing(why_silent(&answers));
            }
            Ok(Wait::Done(()))
        });

        match waited.await {
            Err(ClientError::Unavailable { .. }) => Ok(()),
            outcome => outcome,
        }
    }
}
