//! An operator demotes the cluster, takes that back, or lifts a fence (INV-REPLACED). The primary does the rest of a demotion: see
//! [`understudy_member::lifecycle::ending`].

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout};
use understudy_api::error::{Reason, RpcError};
use understudy_api::v1;
use understudy_backup::repository::lifecycle::{EndReason, Outcome};
use understudy_backup::repository::{Repository, RepositoryError};
use understudy_member::lifecycle;
use understudy_member::lifecycle::ending::deciding_repository;
use understudy_member::mesh::foreign::is_self_or_ancestor;
use understudy_rules::access::Caller;
use understudy_rules::health::observation::NodeReport;
use understudy_rules::lifecycle::{Demotion, Fence, Successor, SuccessorKind};
use understudy_rules::state::ClusterState;
use understudy_rules::state::command::Command;
use understudy_types::text::shown;
use understudy_types::{SystemId, WatchExt, command_for, unix_ms};

use crate::Admin;
use crate::members::propose;
use crate::permit::Permit;
use crate::switchover::require_majority;
use crate::verify::wait_until_shown;

const DEMOTE: &str = "a demotion";
const CANCEL: &str = "taking the demotion back";
const UNFENCE: &str = "lifting a fence";
const CHANGE_MAX: Duration = Duration::from_secs(15);
/// How long an answer waits until the running members act on a change.
const SPREAD_MAX: Duration = Duration::from_secs(2);

impl Admin {
    pub async fn demote(&self, caller: &Caller) -> Result<v1::DemoteResponse, RpcError> {
        let permit = self.authorizer.admit_change(caller, DEMOTE).await?;
        let demotion = permit.audited("", self.set_demotion(&permit, TargetState::Demoted).await)?;
        Ok(v1::DemoteResponse { number: demotion.map_or(0, |demotion| demotion.number) })
    }

    pub async fn cancel_demotion(&self, caller: &Caller, force: bool) -> Result<v1::CancelDemotionResponse, RpcError> {
        let permit = self.authorizer.admit_change(caller, CANCEL).await?;
        permit.audited(format!("force {force}"), self.set_demotion(&permit, TargetState::Writable { force }).await)?;
        Ok(v1::CancelDemotionResponse {})
    }

    pub async fn unfence(&self, caller: &Caller, request: v1::UnfenceRequest) -> Result<v1::UnfenceResponse, RpcError> {
        let v1::UnfenceRequest { successor, force } = request;
        let permit = self.authorizer.authorize_by_last_known(caller, UNFENCE)?;
        let malformed = |_| {
            RpcError::invalid_argument(format!("{} is no system id; give 16 hexadecimal digits", shown(&successor)))
        };
        let successor = successor.parse().map_err(malformed)?;
        let (before, warning) =
            permit.audited(format!("{successor}, force {force}"), self.dismiss(successor, force).await)?;

        if before.fences() && self.node.view.with(|view| view.fence == Some(Fence::Demoted)) {
            let outcome = self.set_demotion(&permit, TargetState::Writable { force }).await;
            let stays = |why| format!("cluster {successor} is dismissed, but this one stays demoted: {why}");
            outcome.map_err(|why| RpcError::new(Reason::Refused, stays(why)))?;
        }
        Ok(v1::UnfenceResponse {
            fenced: crate::status::fenced(&self.node.view.get()),
            warning: warning.unwrap_or_default(),
        })
    }

    /// Returns the kind that the successor had, and why it may still accept writes.
    async fn dismiss(&self, system_id: SystemId, force: bool) -> Result<(SuccessorKind, Option<String>), RpcError> {
        let known = &self.node.mesh.lifecycle;
        let before = match known.successors().kind_of(system_id) {
            None => self.kind_in_repository(system_id).await,
            known => known,
        };
        let Some(before) = before else {
            return Err(RpcError::invalid_argument(format!(
                "this cluster knows no successor {system_id}; give the id of the other cluster that understudy doctor names"
            )));
        };
        let mut warning = None;
        if !force {
            warning = Box::pin(lifecycle::unfence::prepare(&self.node, system_id)).await.map_err(|error| {
                let advice = format!("if you are sure that cluster {system_id} will never run, add --force");
                RpcError::refused(UNFENCE, &format!("{error}; {advice}"))
            })?;
        } else if before != SuccessorKind::Dismissed {
            // If the repository is away, the primary does this later.
            timeout(SPREAD_MAX, lifecycle::learn_heirs(&self.node, system_id, before)).await.ok();
        }
        known.learn([&Successor { system_id, successor_kind: SuccessorKind::Dismissed, source: String::new() }]);
        let unsaved = |error| {
            let why = format!(
                "it cannot store that: {error}; cluster {system_id} already counts as dismissed, so writes may resume, \
                 but a restart may bring the fence back"
            );
            RpcError::not_ready(UNFENCE, &why)
        };
        lifecycle::store(&self.node).await.map_err(unsaved)?;

        self.wait_until_spread(|report| report.successors.is_dismissed(system_id)).await;
        Ok((before, warning))
    }

    /// The caller's next write may go to another node than this one.
    async fn wait_until_spread(&self, shows_it: impl Fn(&NodeReport) -> bool) {
        let mut views = self.node.view.subscribe();
        let spread = views.wait_for(|view| view.health.all_running().all(|(_, health)| shows_it(&health.report)));
        drop(timeout(SPREAD_MAX, spread).await);
    }

    /// The primary may not have read a claim yet. An ordinary restore leaves no note, but standbys find its archive.
    async fn kind_in_repository(&self, other: SystemId) -> Option<SuccessorKind> {
        let state = self.node.view.with(|view| view.recovery.is_none().then(|| Arc::clone(&view.cluster)));
        let state = state.filter(|state| !is_self_or_ancestor(state, other))?;
        if let Ok(repository) = Repository::of_state(&state, self.node.config.archive_key_file.as_deref())
            && let Ok(lifecycle) = repository.impatiently(repository.lifecycle()).await
            && let Some(successor_kind) = lifecycle.successors.kind_of(other)
        {
            return Some(successor_kind);
        }
        Repository::clusters(&state.settings.archive_url)
            .await
            .ok()?
            .contains(&other)
            .then_some(SuccessorKind::Promoted)
    }

    /// Raft is asked even if nothing seems to change, because this node may be behind.
    async fn set_demotion(&self, permit: &Permit, wanted: TargetState) -> Result<Option<Demotion>, RpcError> {
        let operation = if wanted == TargetState::Demoted { DEMOTE } else { CANCEL };
        if self.node.view.with(|view| view.recovery.is_some() || view.is_witness()) {
            return Err(RpcError::not_ready(
                operation,
                "it is a witness or a standby of an archive, and no member with data",
            ));
        }
        require_majority(self.node.view.subscribe(), operation).await?;

        let until = Instant::now() + CHANGE_MAX;
        loop {
            let applied = self.node.control.state().get();
            let state = &applied.state;
            permit.check(state)?;

            let planned = match wanted {
                TargetState::Demoted => self.plan_demotion(state).await.map(Some),
                TargetState::Writable { force } => self.win_back(state, force).await.map(|()| None),
            };
            let demotion = planned.map_err(|why| RpcError::refused(operation, &why))?;

            let command = Command::SetDemotion { generation: state.generation, demotion };
            if let Some(generation) = propose(&self.node, operation, command, until).await? {
                wait_until_shown(&self.node, generation, until).await;
                self.wait_until_spread(|report| report.generation >= generation).await;
                return Ok(demotion);
            }
        }
    }

    /// Writes are stopped only after the repository has the note that makes standbys wait for the rest.
    async fn plan_demotion(&self, state: &ClusterState) -> Result<Demotion, String> {
        if let Some(fence @ Fence::Replaced(_)) = Fence::of(state, &self.node.mesh.lifecycle.successors()) {
            return Err(fence.describe(state.system_id));
        }
        if !state.settings.is_archiving() {
            return Err("the cluster has no archive that a standby could follow; set archive_url".to_owned());
        }
        let new = |last: u64| Demotion { number: state.generation.get().max(last.saturating_add(1)), end: None };
        let Some(repository) = deciding_repository(&self.node, state).map_err(|error| error.to_string())? else {
            return Ok(state.demotion.unwrap_or(new(0)));
        };

        let reading = async {
            repository.check_archive().await?;
            if let Some(present) = state.demotion {
                // Standbys wait for the last note, which may be that of a rejected proposal. A new demotion outranks it, once
                // no standby can win the present one any more.
                if repository.lifecycle().await?.open_demotion() > Some(present.number) {
                    repository.decide(present.number, Outcome::Cancelled { time_ms: unix_ms() }).await?;
                }
                // A command that took it back may have been interrupted.
                let is_void = match repository.outcome_of(present.number).await? {
                    Some(Outcome::Cancelled { .. }) => true,
                    Some(Outcome::Promoted(other)) => self.node.mesh.lifecycle.successors().is_dismissed(other),
                    None => false,
                };
                if !is_void {
                    // A damaged end must not be reported as recorded.
                    repository.end_of(EndReason::Demotion(present.number)).await?;
                    return Ok(present);
                }
            }
            let demotion = new(repository.lifecycle().await?.demotion.unwrap_or_default());
            repository.note_begun(EndReason::Demotion(demotion.number)).await?;
            Ok(demotion)
        };
        repository.impatiently(reading).await.map_err(|error| error.to_string())
    }

    /// Competes with the promotion of a standby.
    async fn win_back(&self, state: &ClusterState, force: bool) -> Result<(), String> {
        let known = &self.node.mesh.lifecycle;
        if let Some(demotion) = state.demotion
            && let Err(error) = self.compete(state, demotion).await
            && !force
        {
            return Err(format!("{error}; if you are sure that no standby was or will be promoted, add --force"));
        }

        let successors = known.successors();
        let rival = if state.demotion.is_some() { successors.undismissed().next() } else { successors.replacement() };
        rival.map_or(Ok(()), |Successor { system_id, .. }| {
            Err(format!(
                "cluster {system_id} continues the same data; to fence that one and go on here, run: {}",
                command_for(state.system_id, format!("unfence {system_id}"))
            ))
        })
    }

    /// Afterwards, either the demotion is void, or this node knows of a successor that is not dismissed.
    async fn compete(&self, state: &ClusterState, demotion: Demotion) -> Result<(), RepositoryError> {
        let Some(repository) = deciding_repository(&self.node, state)? else { return Ok(()) };
        let known = &self.node.mesh.lifecycle;
        let competing = async {
            known.learn(repository.lifecycle().await?.successors.all());
            if known.successors().undismissed().next().is_some() {
                return Ok(());
            }

            let outcome = repository.decide(demotion.number, Outcome::Cancelled { time_ms: unix_ms() }).await?;
            if let Outcome::Promoted(winner) = outcome {
                match known.successors().kind_of(winner) {
                    // Before the next commit, because an interrupted promotion would still believe that it has won.
                    Some(SuccessorKind::Dismissed) => {
                        repository.note_successor(winner, SuccessorKind::Dismissed).await?
                    }
                    Some(_) | None => _ = known.learn([&repository.successor(winner, SuccessorKind::Replaces)]),
                }
            }
            Ok(())
        };
        repository.impatiently(competing).await
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TargetState {
    Demoted,
    /// With `force`, also if the repository cannot be used.
    Writable {
        force: bool,
    },
}
