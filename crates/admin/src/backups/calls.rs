//! The calls that make, copy, list, verify and remove backups.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{mpsc, watch};
use tonic::Status;
use understudy_api::convert::{duration, millis};
use understudy_api::error::RpcError;
use understudy_api::v1;
use understudy_backup::base_backup::Throttle;
use understudy_backup::base_backup::create::{Phase, TransferProgress, store_backup};
use understudy_backup::base_backup::expire::expire_along;
use understudy_backup::base_backup::scrub::{check_before_backup, check_before_expiry};
use understudy_backup::base_backup::transfer::send_backup;
use understudy_backup::base_backup::verify::{VerifyReport, verify};
use understudy_backup::checkpoint::DataSource;
use understudy_backup::repository::placeholder;
use understudy_backup::seed::manifest::Digest;
use understudy_backup::wal_copy::{begin, send_wal};
use understudy_member::agent::upstream::BackupDestination;
use understudy_rules::access::{Caller, Need};
use understudy_types::text::shown;
use understudy_types::{Lsn, Position, WatchExt};

use super::list::exposed;
use super::stall::report_stall;
use super::wire::{beginning_to_wire, copy_refusal, piece_to_wire, records_to_wire, refusal, users_to_wire};
use super::{
    Backups, Messages, archives, archives_with_ends, backup_info, backup_list, backup_progress, expired_backups,
    expiry_rule,
};
use crate::permit::Permit;

/// The maximum number of messages that wait for the client.
const MESSAGES_MAX: usize = 2;

/// The messages of a call. Dropping this ends the call.
pub type Stream<M> = mpsc::Receiver<Result<M, Status>>;

/// Runs `work` in the background, as long as the permit is valid. It sends messages to the client; its result is the last one.
/// `details` are for the audit log.
fn respond<M, F>(permit: Permit, details: String, work: impl FnOnce(Messages<M>) -> F) -> Stream<M>
where
    M: Send + 'static,
    F: Future<Output = Result<Option<M>, Status>> + Send + 'static,
{
    respond_with_notice(permit, details, || None, work)
}

/// Like [`respond`]. A caller who loses the right gets the result of `notice` before the refusal.
fn respond_with_notice<M, F>(
    permit: Permit,
    details: String,
    notice: impl FnOnce() -> Option<M> + Send + 'static,
    work: impl FnOnce(Messages<M>) -> F,
) -> Stream<M>
where
    M: Send + 'static,
    F: Future<Output = Result<Option<M>, Status>> + Send + 'static,
{
    let (messages, stream) = mpsc::channel(MESSAGES_MAX);
    let running = Box::pin(work(messages.clone()));
    tokio::spawn(async move {
        let outcome = permit.while_valid(running).await;
        let notice = outcome.is_err().then(notice).flatten();
        let outcome = permit.audited_status(details, outcome.unwrap_or_else(|denied| Err(denied.into())));
        if let Some(notice) = notice {
            drop(messages.send(Ok(notice)).await);
        }
        if let Some(last) = outcome.transpose()
            && messages.send(last).await.is_err()
        {
            tracing::debug!("the client has disconnected before the end of its request");
        }
    });
    stream
}

impl Backups {
    pub async fn create_backup(
        &self,
        caller: &Caller,
        request: v1::CreateBackupRequest,
    ) -> Result<Stream<v1::CreateBackupResponse>, Status> {
        use v1::create_backup_response::Event;
        // New backups make older ones expire, so this is more than reading.
        let permit = self.authorizer.authorize(caller, "a backup", Need::Admin)?;
        let v1::CreateBackupRequest { label, rate_limit, start_time } = request;
        let repository = permit.while_valid(self.own_repository()).await??;
        let (source, slot) = self.reserve()?;
        let service = self.clone();
        let message = |event| v1::CreateBackupResponse { event: Some(event) };
        Ok(respond(permit, shown(&label), move |messages| async move {
            let _slot = slot;
            let (engine, progress) =
                (source.engine.clone(), service.upstream.track_backup(BackupDestination::Repository));
            let throttle = Throttle::new(rate_limit);
            let work = async {
                // If the id is taken, the repository gives the backup the next free one.
                let started_us = match start_time {
                    Some(time) => millis(time).saturating_mul(1_000),
                    None => service.next_start().await,
                };

                progress.send_modify(|progress| progress.phase = Phase::CheckingRepository);
                let (archives, bytes) = service
                    .authorizer
                    .view
                    .with(|view| (archives_with_ends(view), view.cluster.settings.backup_check_size_bytes));
                check_before_backup(&repository, &archives, bytes).await?;

                progress.send_modify(|progress| progress.phase = Phase::Checkpoint);
                let prepared = service.prepare(source, &label, started_us).await?;
                store_backup(&repository, prepared, &throttle, &progress).await
            };
            let work = report_stall(work, &service.problems, &progress, &throttle, || repository.answers());
            let report = || message(Event::Progress(backup_progress(&progress.get())));
            let manifest = service.run_backup(engine, work, &messages, report).await?;
            service.note_use();
            service.until_backup_is_noticed().await;
            Ok(Some(message(Event::Finished(backup_info(&manifest)))))
        }))
    }

    pub fn fetch_backup(
        &self,
        caller: &Caller,
        request: v1::FetchBackupRequest,
    ) -> Result<Stream<v1::FetchBackupResponse>, Status> {
        use v1::fetch_backup_response::Event;
        let permit = self.authorizer.authorize(caller, "a copy of the data", Need::Replication)?;
        let shows_hashes = self.authorizer.shows_hashes(caller);
        let v1::FetchBackupRequest { label, rate_limit, present } = request;
        let digest = |sha256: &Bytes| <[u8; 32]>::try_from(&sha256[..]).map(Digest).ok();
        let present: Option<BTreeSet<Digest>> = present.iter().map(digest).collect();
        let present = present.ok_or_else(|| RpcError::invalid_argument("present: a SHA-256 has 32 bytes"))?;
        let (source, slot) = self.reserve()?;
        let service = self.clone();
        Ok(respond(permit, shown(&label), move |messages| async move {
            let _slot = slot;
            let (engine, progress) = (source.engine.clone(), service.upstream.track_backup(BackupDestination::Client));
            let throttle = Throttle::new(rate_limit);
            let work = async {
                let mut prepared = service.prepare(source, &label, service.next_start().await).await?;
                if !shows_hashes {
                    prepared.withhold_users();
                }
                send_backup(prepared, &present, &throttle, &progress, &messages, piece_to_wire).await
            };
            let work = report_stall(work, &service.problems, &progress, &throttle, || 0);
            let report = || v1::FetchBackupResponse { event: Some(Event::Progress(backup_progress(&progress.get()))) };
            service.run_backup(engine, work, &messages, report).await.map(|_| None)
        }))
    }

    pub async fn receive_wal(
        &self,
        caller: &Caller,
        request: v1::ReceiveWalRequest,
    ) -> Result<Stream<v1::ReceiveWalResponse>, Status> {
        let permit = self.authorizer.authorize(caller, "a copy of the WAL", Need::Replication)?;
        let (DataSource { engine, .. }, slot) = self.reserve()?;
        let hold = engine.hold_wal("wal receive", Lsn::INVALID);
        let (from, needed) = (request.from.map(Position::from), Lsn::new(request.needed_lsn));
        let history = self.authorizer.view.get().cluster.history.clone();
        let beginning = begin(engine.wal(), from, needed, &history).await.map_err(copy_refusal)?;
        let service = self.clone();
        let caller = caller.clone();
        // Otherwise the copy would keep the users from before the change that has shut its receiver out.
        let authorizer = self.authorizer.clone();
        let notice = move || Some(users_to_wire(&placeholder(&authorizer.newest_access())));
        Ok(respond_with_notice(permit, format!("from {}", beginning.from), notice, move |messages| async move {
            let _slot = slot;
            let (mut shutdown_requested, mut space) = (engine.shutdown_requested(), service.space.clone());
            if messages.send(Ok(beginning_to_wire(&beginning))).await.is_err() {
                return Ok(None);
            }
            let revision = service.send_users(&caller, &messages).await;
            let sending = async {
                // It keeps the store open only until the engine must be closed.
                let engine = engine;
                send_wal(&engine, &beginning, hold, &messages, records_to_wire).await
            };
            tokio::select! {
                biased;
                never = service.send_later_users(revision, &caller, &messages) => match never {},
                sent = sending => sent.map(|()| None).map_err(copy_refusal),
                () = messages.closed() => Ok(None),
                () = service.drain.cancelled() => Err(RpcError::not_ready("the request", "it stops").into()),
                // The WAL that is kept for the client would fill the disk.
                _ = space.wait_for(|space| !space.allows_backups()) => Err(service.no_space().into()),
                _ = shutdown_requested.wait_for(|shutdown_requested| *shutdown_requested) => {
                    Err(RpcError::not_ready("a copy of the WAL", "it stops, or replaces its data").into())
                }
            }
        }))
    }

    /// Sends the users as far as `caller` may see them, and returns their revision.
    async fn send_users(&self, caller: &Caller, messages: &Messages<v1::ReceiveWalResponse>) -> u64 {
        let access = self.authorizer.view.with(|view| Arc::clone(&view.cluster.access));
        if !access.is_unused() {
            let shows_hashes = self.authorizer.shows_hashes(caller);
            let message = if shows_hashes { users_to_wire(&access) } else { users_to_wire(&placeholder(&access)) };
            // The call notices a client that has disconnected.
            drop(messages.send(Ok(message)).await);
        }
        access.revision
    }

    /// Sends each change of the users after `revision`.
    async fn send_later_users(
        &self,
        mut revision: u64,
        caller: &Caller,
        messages: &Messages<v1::ReceiveWalResponse>,
    ) -> Infallible {
        let mut views = self.authorizer.view.clone();
        while views.wait_for(|view| view.cluster.access.revision > revision).await.is_ok() {
            revision = self.send_users(caller, messages).await;
        }
        std::future::pending().await
    }

    pub async fn list_backups(
        &self,
        caller: &Caller,
        request: v1::ListBackupsRequest,
    ) -> Result<v1::ListBackupsResponse, RpcError> {
        let permit = self.authorizer.authorize(caller, "the list of backups", Need::Catalog)?;
        let repository = permit.while_valid(self.repository()).await??;
        let listing = Box::pin(backup_list(&repository, request.search_time.and_then(duration)));
        let mut list = permit.while_valid(listing).await?.map_err(|error| refusal(&error))?;
        for archive in self.authorizer.view.with(|view| archives(view)) {
            list.exposed_directories.extend(exposed(&archive).await);
        }
        list.exposed_directories.dedup();
        Ok(list)
    }

    pub async fn verify_backups(
        &self,
        caller: &Caller,
        request: v1::VerifyBackupsRequest,
    ) -> Result<Stream<v1::VerifyBackupsResponse>, Status> {
        use v1::verify_backups_response::Event;
        let permit = self.authorizer.authorize(caller, "a verification of backups", Need::Replication)?;
        let id = Some(request.id).filter(|id| !id.is_empty());
        let (repository, service) = (permit.while_valid(self.own_repository()).await??, self.clone());
        let message = |event| v1::VerifyBackupsResponse { event: Some(event) };
        Ok(respond(permit, shown(id.as_deref().unwrap_or("all")), move |messages| async move {
            let progress = watch::Sender::new(TransferProgress::default());
            let report = || message(Event::Progress(backup_progress(&progress.get())));
            let problem = |problem| v1::VerifyBackupsResponse { event: Some(Event::Problem(problem)) };
            let archives = archives_with_ends(&service.authorizer.view.get());
            let work = async {
                let (verified, mut scrubber) =
                    verify(&repository, &archives, id.as_deref(), &progress, &messages, problem).await?;
                if id.is_none()
                    && let Err(error) = scrubber.record_verification().await
                {
                    tracing::warn!(%error, "cannot record the verification in the repository");
                }
                Ok(verified)
            };
            let verified = service.run(work, &messages, report).await;
            service.note_use();
            let VerifyReport { backups, files, segments, problems } = verified?;
            Ok(Some(message(Event::Finished(v1::VerifySummary { backups, files, segments, problems }))))
        }))
    }

    pub async fn expire_backups(
        &self,
        caller: &Caller,
        request: v1::ExpireBackupsRequest,
    ) -> Result<v1::ExpireBackupsResponse, RpcError> {
        let permit = self.authorizer.authorize(caller, "the removal of backups", Need::Admin)?;
        let (repository, view) = (permit.while_valid(self.own_repository()).await??, self.authorizer.view.get());
        let (archives, history) = (archives(&view), view.cluster.history.clone());
        let suspects = view.cluster.suspect_backups.clone();
        let check_bytes = view.cluster.settings.backup_check_size_bytes;
        // The view would keep the store open.
        drop(view);
        let expiring = Box::pin(async {
            repository.note_suspects(&suspects).await?;
            check_before_expiry(&repository, check_bytes).await?;
            expire_along(&repository, &archives, &history, expiry_rule(request)).await
        });
        let expired = permit.while_valid(expiring).await?.map(expired_backups).map_err(|error| refusal(&error));
        self.note_use();
        let details = expired.as_ref().map(|expired| format!("removed {}", expired.removed.len())).unwrap_or_default();
        permit.audited(details, expired)
    }
}
