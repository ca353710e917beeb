//! Makes a server with restored data, which belongs to no cluster, the primary of a new one.

use understudy_api::error::RpcError;
use understudy_api::{convert, v1};
use understudy_backup::follow::recovery::Promotion;
use understudy_backup::repository::lineage::Parent;
use understudy_backup::repository::{Encryption, Repository};
use understudy_backup::succession::Settled;
use understudy_rules::access::{Caller, Need};
use understudy_rules::fate::Standing;
use understudy_rules::state::rewind::Cause;
use understudy_rules::succession::Kind;
use understudy_types::text::without_credentials;
use understudy_types::{RevisionBump, WatchExt};

use crate::Admin;

impl Admin {
    pub async fn promote(&self, caller: &Caller, request: v1::PromoteRequest) -> Result<v1::PromoteResponse, RpcError> {
        let v1::PromoteRequest { allow_data_loss, bump_revision, replace, no_archive } = request;
        let bump = (bump_revision != 0).then(|| RevisionBump::try_from(bump_revision)).transpose();
        let bump = bump.map_err(|error| RpcError::invalid_argument(error.to_string()))?;

        // A server that still fetches its data does not know yet whether the archive has users.
        let mut views = self.node.view.subscribe();
        let known = async { views.wait_for(|view| view.recovery.is_none() || view.knows_users()).await.is_ok() };
        self.node.stop_serving.run_until_cancelled(known).await;
        let permit = self.door.admit(caller, "a promotion", Need::Admin)?;
        let details = format!("allow_data_loss {allow_data_loss}, replace {replace}, no_archive {no_archive}");
        if replace
            && !no_archive
            && let Some(outcome) = self.claim_later().await
        {
            return permit.audited(details, outcome.map_err(|why| RpcError::refused("the claim", &why)));
        }

        let promotion = Promotion { accepts_loss: allow_data_loss, replaces: replace, is_copy: no_archive, bump };
        let outcome = self.node.promoter.promote(promotion).await;
        let Settled { cluster, is_complete, mut warnings } = permit.audited(details, outcome)?;
        let problems = warnings.extract_if(.., |(kind, _)| matches!(kind, Kind::Unreplayed | Kind::Guess));
        let problem = problems.map(|(_, text)| text).collect::<Vec<_>>().join("; ");
        Ok(v1::PromoteResponse {
            system_id: cluster.system_id.to_string(),
            old_system_id: cluster.old_system_id.to_string(),
            position: Some(cluster.end.into()),
            last_commit_time: Some(convert::timestamp_from_micros(cluster.last_time_us)),
            problem,
            old_archive_command: without_credentials(&cluster.old_archive_command),
            bump_revision: cluster.bump().map_or(0, RevisionBump::get),
            complete: is_complete,
            warnings: warnings.into_iter().map(|(_, text)| text).collect(),
        })
    }

    /// Fences the parent of this cluster, in the repository from which the data came. `None` if this cluster was made as a copy
    /// or a replacement, is fenced, or came from no repository.
    async fn claim_later(&self) -> Option<Result<v1::PromoteResponse, String>> {
        let view = self.node.view.get();
        let cluster = &view.cluster;
        let parent = Parent::of(&cluster.history)?;
        let rewind = cluster.history.iter().filter_map(|entry| entry.rewind()).rfind(|it| it.parent.is_some())?;
        let is_decided = cluster.predecessor.as_ref().is_some_and(|it| it.standing.is_none_or(Standing::fences));
        let is_running = view.recovery.is_none() && cluster.pending_rewind().is_none() && !view.is_fenced();
        if is_decided || !is_running || rewind.cause == Cause::Recovery {
            return None;
        }

        let is_encrypted =
            cluster.predecessor.as_ref().map_or(cluster.settings.archive_encryption, |it| it.is_encrypted);
        let encryption =
            Encryption::with_key_file(self.node.config.archive_key_file.as_deref().filter(|_| is_encrypted));
        let effect = match Repository::open(&rewind.source, parent.system_id, encryption) {
            Ok(repository) => repository.fence(cluster.system_id).await,
            Err(error) => Err(error.to_string()),
        };
        Some(effect.map(|effect| v1::PromoteResponse {
            system_id: cluster.system_id.to_string(),
            old_system_id: parent.system_id.to_string(),
            position: Some(parent.at.into()),
            warnings: vec![effect],
            ..v1::PromoteResponse::default()
        }))
    }
}
