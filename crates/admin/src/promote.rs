//! Makes a server with restored data, which belongs to no cluster, or a spare the primary of a new cluster.

use tokio::time::{Instant, timeout_at};
use understudy_api::error::{Reason, RpcError};
use understudy_api::{convert, v1};
use understudy_backup::follow::recovery::Promotion;
use understudy_backup::replacement::ReplacementError;
use understudy_backup::repository::lineage::Parent;
use understudy_member::restored::PromotionReport;
use understudy_rules::access::{Caller, Need};
use understudy_rules::lifecycle::SuccessorKind;
use understudy_rules::replacement::Intent;
use understudy_types::{RevisionBump, WatchExt, run_blocking};

use crate::Admin;

const PROMOTION: &str = "the promotion";

/// `None` if the deadline comes first.
async fn before<T>(deadline: Option<Instant>, work: impl Future<Output = T>) -> Option<T> {
    match deadline {
        Some(deadline) => timeout_at(deadline, work).await.ok(),
        None => Some(work.await),
    }
}

fn response(report: PromotionReport) -> v1::PromoteResponse {
    v1::PromoteResponse {
        system_id: report.system_id.to_string(),
        old_system_id: report.old_system_id.to_string(),
        position: Some(report.end.into()),
        last_commit_time: Some(convert::timestamp_from_micros(report.last_time_us)),
        problem: report.problem,
        old_archive_command: report.old_archive_command,
        bump_revision: report.bump.map_or(0, RevisionBump::get),
        complete: report.is_complete,
        warnings: report.warnings,
    }
}

impl Admin {
    /// Answers by the `deadline`, and can be repeated.
    pub async fn promote(
        &self,
        caller: &Caller,
        request: v1::PromoteRequest,
        deadline: Option<Instant>,
    ) -> Result<v1::PromoteResponse, RpcError> {
        let v1::PromoteRequest { allow_data_loss, bump_revision, replace, no_archive } = request;
        let bump = (bump_revision != 0).then(|| RevisionBump::try_from(bump_revision)).transpose();
        let bump = bump.map_err(|error| RpcError::invalid_argument(error.to_string()))?;

        // A server that still fetches its data does not know yet whether the archive has users.
        let mut views = self.node.view.subscribe();
        let known = async { views.wait_for(|view| view.recovery.is_none() || view.knows_users()).await.is_ok() };
        if before(deadline, self.node.stop_serving.run_until_cancelled(known)).await.is_none() {
            return Err(RpcError::not_ready(PROMOTION, "it is still fetching its data"));
        }

        let permit = self.authorizer.authorize(caller, "a promotion", Need::Admin)?;
        let details = format!("allow_data_loss {allow_data_loss}, replace {replace}, no_archive {no_archive}");
        let intent = Intent::of(no_archive, replace);
        let takes_over = intent == Some(Intent::Replace) && self.is_spare();
        let outcome = if self.node.view.with(|view| view.recovery.is_none()) && !takes_over {
            let late = || Err(RpcError::not_ready("the claim", "the repository has not answered yet"));
            before(deadline, self.promote_member(intent)).await.unwrap_or_else(late)
        } else if replace && no_archive {
            Err(RpcError::refused(PROMOTION, &ReplacementError::CopyReplaces.to_string()))
        } else {
            self.promote_data(Promotion { accepts_loss: allow_data_loss, intent, bump }, deadline).await
        };
        permit.audited(details, outcome)
    }

    fn is_spare(&self) -> bool {
        self.node
            .view
            .with(|view| view.recovery.is_none() && view.cluster.has_sole_voter() && view.cluster.is_non_voter(view.me))
    }

    async fn promote_data(
        &self,
        promotion: Promotion,
        deadline: Option<Instant>,
    ) -> Result<v1::PromoteResponse, RpcError> {
        let Some(outcome) = before(deadline, self.node.promoter.promote(promotion, deadline)).await else {
            let claim = self.node.view.with(|view| view.recovery.as_ref()?.claim);
            let claim = claim.map(|claim| format!("; {claim}")).unwrap_or_default();
            let message = format!(
                "{PROMOTION} goes on, and waits for the last commits of the old cluster; repeat the call to get its result{claim}"
            );
            return Err(RpcError::new(Reason::NotReady, message));
        };

        Ok(response(PromotionReport::of(outcome?)))
    }

    async fn promote_member(&self, intent: Option<Intent>) -> Result<v1::PromoteResponse, RpcError> {
        if self.node.view.with(|view| view.cluster.history.is_empty() || view.cluster.pending_rewind().is_some()) {
            return Err(RpcError::not_ready(PROMOTION, "its cluster is starting"));
        }
        let known = self.finished_promotion(intent).ok_or_else(|| {
            if self.is_spare() {
                let name = &self.node.config.name;
                return RpcError::invalid_argument(format!(
                    "this server is a spare: while the primary runs, use switchover --to {name}; if the primary is \
                     lost, add --replace; for a drill, use recover --copy on a copy of its data directory"
                ));
            }
            RpcError::invalid_argument(
                "this server is a member of a cluster, which elects its primary automatically; promote is for servers that \
                 follow an archive or show a paused restore, and for a spare",
            )
        })?;

        let data_dir = self.node.config.data_dir.clone();
        let cluster = self.node.view.with(|view| view.cluster.system_id);
        Ok(run_blocking(move || PromotionReport::find(&data_dir, cluster)).await.map_or(known, response))
    }

    /// What the cluster state says to a repeated call. `None` unless this node has made the cluster with that intent, and is
    /// still its first primary.
    fn finished_promotion(&self, intent: Option<Intent>) -> Option<v1::PromoteResponse> {
        let view = self.node.view.get();
        let cluster = &view.cluster;
        let timeline = cluster.history.last().filter(|entry| entry.node == self.node.me.node_id)?;
        let rewind = timeline.rewind().filter(|it| it.parent.is_some())?;
        let parent = Parent::of(&cluster.history)?;
        let successor_kind = cluster.predecessor.as_ref()?.successor_kind;
        let made_as = Intent::of(successor_kind.is_none(), successor_kind.is_some_and(SuccessorKind::fences));

        let is_same = !view.is_fenced() && (intent.is_none() || intent == made_as);
        is_same.then(|| v1::PromoteResponse {
            system_id: cluster.system_id.to_string(),
            old_system_id: parent.system_id.to_string(),
            position: Some(parent.at.into()),
            bump_revision: rewind.bump.map_or(0, RevisionBump::get),
            warnings: vec!["this call has changed nothing; the log of the promotion says what may be lost".to_owned()],
            ..v1::PromoteResponse::default()
        })
    }
}
