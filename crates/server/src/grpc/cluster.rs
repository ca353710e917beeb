//! The `Cluster` service: the state of the cluster (see `status`), and requests that change the cluster.
//!
//! Only the primary knows the state of its standbys and which commits wait for them; see `replication` and `waiting`.

use std::sync::Arc;

use tokio::sync::watch;
use tonic::{Request, Response, Status};
use understudy_api::error::RpcError;
use understudy_api::{convert, v1};
use understudy_database::Database;
use understudy_engine::{Engine, RestorePoint};
use understudy_member::agent::sync_list::SyncListHandle;
use understudy_member::agent::upstream::Upstream;
use understudy_member::directory::recovery::Promoted;
use understudy_member::mesh::confirmer::Confirmer;
use understudy_member::mesh::join::JoinService;
use understudy_member::node::{NodeHandles, StopMode, StopOrder};
use understudy_member::switchover::{fail_over, require_majority, switch_over};
use understudy_member::view::NodeView;
use understudy_member::{schedule, stop};
use understudy_types::{NameError, NodeId, NodeName, RestorePointName, TimelineId, WatchExt};

use super::kv::{commit_deadline, deadline};
use super::settings::SettingsHandler;
use super::status::{explain, history, name_of, status};
use super::{members, replication, waiting};

pub struct ClusterService {
    view: watch::Receiver<Arc<NodeView>>,
    confirmer: Confirmer,
    upstream: Arc<Upstream>,
    changes: Changes,
}

/// Handles for the requests that change the cluster.
pub struct Changes {
    pub node: Arc<NodeHandles>,
    pub settings: SettingsHandler,
    pub database: Arc<Database>,
}

impl ClusterService {
    /// `view` is published by the agent.
    pub fn new(
        view: watch::Receiver<Arc<NodeView>>,
        confirmer: Confirmer,
        upstream: Arc<Upstream>,
        changes: Changes,
    ) -> Self {
        Self { view, confirmer, upstream, changes }
    }

    /// This node as the primary. The error names the actual primary.
    fn primary(&self, asked: &str) -> Result<Primary, RpcError> {
        let view = self.view.get();
        Primary::of(&view, &self.upstream).ok_or_else(|| view.refusal(asked))
    }
}

/// A snapshot of this node as the primary.
pub(super) struct Primary {
    pub view: NodeView,
    pub engine: Engine,
    pub sync: SyncListHandle,
}

impl Primary {
    /// Returns `None` if this node is not the primary.
    pub fn of(view: &NodeView, upstream: &Upstream) -> Option<Primary> {
        let engine = view.engine.clone().filter(|engine| engine.primary_timeline().is_some())?;
        Some(Primary { view: view.clone(), engine, sync: upstream.sync()? })
    }

    pub fn name_of(&self, id: NodeId) -> String {
        name_of(&self.view.cluster, id)
    }
}

/// `None` for an empty text.
fn optional_name(text: &str) -> Result<Option<NodeName>, RpcError> {
    let name = (!text.is_empty()).then(|| text.parse()).transpose();
    name.map_err(|error: NameError| RpcError::invalid_argument(error.to_string()))
}

fn optional_timeline(number: u32) -> Option<TimelineId> {
    (number > 0).then(|| TimelineId::new(number))
}

#[tonic::async_trait]
impl v1::cluster_server::Cluster for ClusterService {
    async fn status(&self, _request: Request<v1::StatusRequest>) -> Result<Response<v1::StatusResponse>, Status> {
        let confirmed_here = self.confirmer.is_confirmed();
        let mut status = status(&self.view.get(), &self.changes.node.config.name, confirmed_here);
        status.task_problems = super::archive::task_problems(&self.changes.node.problems);
        if let Ok(primary) = self.primary("the list of waiting commits") {
            if let Some(why) = waiting::too_few_connected(&primary).filter(|_| status.writable) {
                (status.writable, status.not_writable_reason) = (false, why);
            }
            let waiting = waiting::waiting(&primary, 1);
            status.waiting_commits = waiting.total;
            status.oldest_waiting = waiting.oldest_waiting;
            status.waiting_for = waiting.commits.into_iter().next().map_or_else(String::new, |commit| commit.why);
        }
        Ok(Response::new(status))
    }

    async fn history(&self, _request: Request<v1::HistoryRequest>) -> Result<Response<v1::HistoryResponse>, Status> {
        Ok(Response::new(history(&self.view.get().cluster)))
    }

    async fn events(&self, request: Request<v1::EventsRequest>) -> Result<Response<v1::EventsResponse>, Status> {
        let limit = usize::try_from(request.into_inner().limit).ok().filter(|limit| *limit > 0);
        let cluster = Arc::clone(&self.view.get().cluster);
        let skipped = cluster.events.len().saturating_sub(limit.unwrap_or(usize::MAX));
        let events = cluster.events.iter().skip(skipped).map(|event| v1::Event {
            time: Some(convert::timestamp_from_millis(event.time_ms)),
            generation: event.generation.get(),
            text: event.text.clone(),
        });
        Ok(Response::new(v1::EventsResponse { events: events.collect() }))
    }

    async fn explain(&self, _request: Request<v1::ExplainRequest>) -> Result<Response<v1::ExplainResponse>, Status> {
        Ok(Response::new(explain(&self.view.get())))
    }

    async fn replace_member(
        &self,
        request: Request<v1::ReplaceMemberRequest>,
    ) -> Result<Response<v1::ReplaceMemberResponse>, Status> {
        let answer = members::replace(&self.changes.node, request.into_inner()).await?;
        Ok(Response::new(answer))
    }

    async fn switchover(
        &self,
        request: Request<v1::SwitchoverRequest>,
    ) -> Result<Response<v1::SwitchoverResponse>, Status> {
        let request = request.into_inner();
        let to = optional_name(&request.to)?;
        let why = "switchover requested by an operator".to_owned();
        let done =
            switch_over(Arc::clone(&self.changes.node), optional_timeline(request.from_timeline), to, why).await?;
        let cluster = Arc::clone(&self.view.get().cluster);
        Ok(Response::new(v1::SwitchoverResponse {
            from: cluster.name_of(done.from),
            to: cluster.name_of(done.to),
            timeline: done.timeline.get(),
            paused: Some(convert::duration_message(done.paused)),
        }))
    }

    async fn schedule_switchover(
        &self,
        request: Request<v1::ScheduleSwitchoverRequest>,
    ) -> Result<Response<v1::ScheduleSwitchoverResponse>, Status> {
        let request = request.into_inner();
        let (to, node) = (optional_name(&request.to)?, &self.changes.node);
        let scheduled = match request.at {
            Some(at) => schedule::schedule(node, to, convert::millis(at)).await?,
            None if to.is_some() => {
                return Err(RpcError::invalid_argument("a switchover at once is the call Switchover").into());
            }
            None => schedule::cancel(node).await.map(|()| String::new())?,
        };
        Ok(Response::new(v1::ScheduleSwitchoverResponse { scheduled }))
    }

    async fn failover(&self, request: Request<v1::FailoverRequest>) -> Result<Response<v1::FailoverResponse>, Status> {
        let request = request.into_inner();
        let to = optional_name(&request.to)?;
        let done = fail_over(&self.changes.node, optional_timeline(request.from_timeline), to, request.allow_data_loss)
            .await?;
        let to = self.view.get().cluster.name_of(done.to);
        Ok(Response::new(v1::FailoverResponse { to, timeline: done.timeline.get() }))
    }

    async fn stop(&self, request: Request<v1::StopRequest>) -> Result<Response<v1::StopResponse>, Status> {
        let request = request.into_inner();
        let mode = match request.mode() {
            v1::StopMode::Smart => StopMode::Smart,
            v1::StopMode::Fast | v1::StopMode::Unspecified => StopMode::Fast,
            v1::StopMode::Immediate if request.restart => {
                let why = "a server cannot start again after an immediate stop; choose the mode fast";
                return Err(RpcError::invalid_argument(why).into());
            }
            v1::StopMode::Immediate => StopMode::Immediate,
        };
        if request.restart {
            self.changes.settings.check_restart().await?;
        }
        stop::order(&self.changes.node, StopOrder { mode, restart: request.restart }, request.force).await?;
        Ok(Response::new(v1::StopResponse { name: self.changes.node.config.name.to_string() }))
    }

    async fn add_member(
        &self,
        request: Request<v1::AddMemberRequest>,
    ) -> Result<Response<v1::AddMemberResponse>, Status> {
        let address = request.into_inner().peer_address;
        let address = understudy_types::address::bare(&address);
        let name = JoinService::new(Arc::clone(&self.changes.node)).add_at(address).await?;
        Ok(Response::new(v1::AddMemberResponse { name }))
    }

    async fn remove_member(
        &self,
        request: Request<v1::RemoveMemberRequest>,
    ) -> Result<Response<v1::RemoveMemberResponse>, Status> {
        Ok(Response::new(members::remove(&self.changes.node, request.into_inner()).await?))
    }

    async fn set_member_address(
        &self,
        request: Request<v1::SetMemberAddressRequest>,
    ) -> Result<Response<v1::SetMemberAddressResponse>, Status> {
        Ok(Response::new(members::set_address(&self.changes.node, request.into_inner()).await?))
    }

    async fn replication(
        &self,
        _request: Request<v1::ReplicationRequest>,
    ) -> Result<Response<v1::ReplicationResponse>, Status> {
        Ok(Response::new(replication::replication(&self.primary("the state of replication")?)))
    }

    async fn waiting(&self, request: Request<v1::WaitingRequest>) -> Result<Response<v1::WaitingResponse>, Status> {
        let limit = usize::try_from(request.into_inner().limit).ok().filter(|limit| *limit > 0);
        let primary = self.primary("the list of waiting commits")?;
        Ok(Response::new(waiting::waiting(&primary, limit.unwrap_or(usize::MAX))))
    }

    async fn cancel_waiting(
        &self,
        request: Request<v1::CancelWaitingRequest>,
    ) -> Result<Response<v1::CancelWaitingResponse>, Status> {
        let which = waiting::selected_waits(&request.into_inner())?;
        let primary = self.primary("ending the wait of a commit")?;
        let cancelled = primary.engine.cancel_waiting(which);
        tracing::info!(
            ?which,
            cancelled,
            "an administrator ended the waits of commits, so their clients do not know the outcome"
        );
        Ok(Response::new(v1::CancelWaitingResponse { cancelled }))
    }

    async fn show_settings(
        &self,
        request: Request<v1::ShowSettingsRequest>,
    ) -> Result<Response<v1::ShowSettingsResponse>, Status> {
        Ok(Response::new(self.changes.settings.show(&request.into_inner().name).await?))
    }

    async fn set_settings(
        &self,
        request: Request<v1::SetSettingsRequest>,
    ) -> Result<Response<v1::SetSettingsResponse>, Status> {
        Ok(Response::new(self.changes.settings.set(request.into_inner()).await?))
    }

    async fn create_restore_point(
        &self,
        request: Request<v1::CreateRestorePointRequest>,
    ) -> Result<Response<v1::CreateRestorePointResponse>, Status> {
        let deadline = deadline(&request, commit_deadline(&self.view.get()));
        let name = request.into_inner().name.parse::<RestorePointName>();
        let name = name.map_err(|error| RpcError::invalid_argument(error.to_string()))?;
        require_majority(self.view.clone(), "a restore point").await?;
        let RestorePoint { position, time_us } = self.changes.database.restore_point(name, deadline).await?;
        Ok(Response::new(v1::CreateRestorePointResponse {
            position: Some(position.into()),
            time: Some(convert::timestamp_from_micros(time_us)),
        }))
    }

    async fn switch_segment(
        &self,
        request: Request<v1::SwitchSegmentRequest>,
    ) -> Result<Response<v1::SwitchSegmentResponse>, Status> {
        let deadline = deadline(&request, commit_deadline(&self.view.get()));
        require_majority(self.view.clone(), "a switch of the WAL segment").await?;
        let position = self.changes.database.switch_segment(deadline).await?;
        Ok(Response::new(v1::SwitchSegmentResponse { position: position.map(Into::into) }))
    }

    async fn promote(&self, request: Request<v1::PromoteRequest>) -> Result<Response<v1::PromoteResponse>, Status> {
        let Promoted { cluster, problem } =
            self.changes.node.promoter.promote(request.into_inner().allow_data_loss).await?;
        Ok(Response::new(v1::PromoteResponse {
            system_id: cluster.system_id.to_string(),
            old_system_id: cluster.old_system_id.to_string(),
            position: Some(cluster.end.into()),
            last_commit_time: Some(convert::timestamp_from_micros(cluster.last_time_us)),
            problem: problem.unwrap_or_default(),
            old_archive_command: cluster.old_archive_command,
        }))
    }
}
