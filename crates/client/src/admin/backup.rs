//! Calls for base backups.

use std::time::Duration;

use tonic::{Code, Response, Status, Streaming};
use understudy_api::convert::duration_message;
use understudy_api::v1;
use understudy_types::{Position, SystemId};

use super::plan::{Plan, refusal_of_backup};
use super::preferred::{ranked, statuses, why_silent};
use super::wait::Wait;
use crate::client::{Client, NodeAnswer};
use crate::error::ClientError;
use crate::transport::classify::describe;
use crate::transport::link::Link;
use crate::transport::nodes::backup;

/// The messages of a call that takes long. The call ends when this is dropped.
#[derive(Debug)]
pub struct BackupStream<T> {
    /// Of the node that answers.
    address: String,
    messages: Streaming<T>,
}

impl<T> BackupStream<T> {
    pub fn address(&self) -> &str {
        &self.address
    }

    /// `None` at the end.
    pub async fn next(&mut self) -> Result<Option<T>, ClientError> {
        self.messages.message().await.map_err(|status| {
            // If the token has ended during the call, the next call logs in again.
            let refusal = refusal_of_backup(&self.address, &status).filter(|_| status.code() != Code::Unauthenticated);
            refusal
                .unwrap_or_else(|| ClientError::Unavailable { why: format!("{}: {}", self.address, describe(&status)) })
        })
    }
}

impl Client {
    /// Makes a base backup in the repository of the cluster. `previous` is the name of the node that made the last one, which
    /// is preferred, because the repository has most of its files.
    ///
    /// # Errors
    /// [`ClientError::Invalid`] when the cluster has no repository, [`ClientError::Unavailable`] when no node with data
    /// answers.
    pub async fn create_backup(
        &self,
        request: v1::CreateBackupRequest,
        previous: Option<&str>,
    ) -> Result<BackupStream<v1::CreateBackupResponse>, ClientError> {
        self.create_backup_without(request, previous, &[]).await
    }

    /// Like [`Client::create_backup`], which passes over the nodes that refuse to begin. This also leaves out those that have
    /// failed later, given by their [`BackupStream::address`].
    pub async fn create_backup_without(
        &self,
        request: v1::CreateBackupRequest,
        previous: Option<&str>,
        failed: &[String],
    ) -> Result<BackupStream<v1::CreateBackupResponse>, ClientError> {
        let mut sources = self.backup_sources(previous).await?;
        sources.retain(|address| !failed.contains(address));
        if sources.is_empty() {
            return Err(ClientError::Unavailable { why: "no other member can make the backup".to_owned() });
        }

        let plan = Plan::sources(sources);
        self.ask_for_stream(plan, request, async |link, request| backup(link).create_backup(request).await).await
    }

    /// Receives a base backup. See [`Client::create_backup`].
    ///
    /// # Errors
    /// [`ClientError::Unavailable`] when no node with data answers.
    pub async fn fetch_backup(
        &self,
        request: v1::FetchBackupRequest,
        previous: Option<&str>,
    ) -> Result<BackupStream<v1::FetchBackupResponse>, ClientError> {
        let plan = Plan::sources(self.backup_sources(previous).await?);
        self.ask_for_stream(plan, request, async |link, request| backup(link).fetch_backup(request).await).await
    }

    /// Receives WAL from `from` on, and more of it while it is written. The stream ends when the node begins a new timeline,
    /// and after some seconds without a commit. The caller then continues with another call. The node at the address
    /// `avoided` is asked last.
    ///
    /// # Errors
    /// [`ClientError::Invalid`] when a failover took back WAL before `from`, [`ClientError::Unavailable`] when no node that
    /// answers has this WAL.
    pub async fn receive_wal(
        &self,
        from: Option<Position>,
        avoided: Option<&str>,
    ) -> Result<BackupStream<v1::ReceiveWalResponse>, ClientError> {
        self.receive_wal_with(v1::ReceiveWalRequest { from: from.map(v1::Position::from), needed_lsn: 0 }, avoided)
            .await
    }

    /// Like [`Client::receive_wal`], with all fields of the request.
    pub async fn receive_wal_with(
        &self,
        request: v1::ReceiveWalRequest,
        avoided: Option<&str>,
    ) -> Result<BackupStream<v1::ReceiveWalResponse>, ClientError> {
        let mut sources = self.backup_sources(None).await?;
        sources.sort_by_key(|address| Some(address.as_str()) == avoided);

        let plan = Plan::sources(sources);
        self.ask_for_stream(plan, request, async |link, request| backup(link).receive_wal(request).await).await
    }

    /// The backups in the repository, the oldest first.
    ///
    /// # Errors
    /// [`ClientError::Invalid`] when the cluster has no repository, [`ClientError::Unavailable`] when no endpoint can
    /// read it.
    pub async fn list_backups(&self) -> Result<v1::ListBackupsResponse, ClientError> {
        let request = v1::ListBackupsRequest::default();
        let plan = Plan::repository(self.nodes().seeds());
        self.ask(plan, request, async |link, request| backup(link).list_backups(request).await).await
    }

    /// Like [`Client::list_backups`], and with the moments and restore points that can be restored. The node searches the
    /// archived WAL for restore points for about `search_time`. Servers of earlier versions return only the backups.
    pub async fn list_restorable(&self, search_time: Duration) -> Result<v1::ListBackupsResponse, ClientError> {
        let request = v1::ListBackupsRequest { search_time: Some(duration_message(search_time)) };
        let plan = Plan::repository(self.nodes().seeds());
        self.ask(plan, request, async |link, request| backup(link).list_backups(request).await).await
    }

    /// Verifies one backup, or all of them if `id` is empty, and the archived WAL after them. Errors as
    /// [`Client::list_backups`].
    pub async fn verify_backups(&self, id: &str) -> Result<BackupStream<v1::VerifyBackupsResponse>, ClientError> {
        let request = v1::VerifyBackupsRequest { id: id.to_owned() };
        let plan = Plan::repository(self.nodes().seeds());
        self.ask_for_stream(plan, request, async |link, request| backup(link).verify_backups(request).await).await
    }

    /// Removes old backups. Errors as [`Client::list_backups`]. May be repeated.
    pub async fn expire_backups(
        &self,
        request: v1::ExpireBackupsRequest,
    ) -> Result<v1::ExpireBackupsResponse, ClientError> {
        let plan = Plan::repository(self.nodes().seeds());
        self.ask(plan, request, async |link, request| backup(link).expire_backups(request).await).await
    }

    /// Like [`Client::ask`], and notes which node has answered.
    async fn ask_for_stream<R: Clone, T, F>(
        &self,
        plan: Plan,
        request: R,
        call: impl Fn(Link, R) -> F,
    ) -> Result<BackupStream<T>, ClientError>
    where
        F: Future<Output = Result<Response<Streaming<T>>, Status>>,
    {
        let open = |link: Link, request| {
            let address = link.address().to_owned();
            let answer = call(link, request);
            async move { Ok(answer.await?.map(|messages| BackupStream { address, messages })) }
        };
        self.ask(plan, request, open).await
    }

    /// The addresses of the nodes that can make a backup, at least one.
    async fn backup_sources(&self, previous: Option<&str>) -> Result<Vec<String>, ClientError> {
        let select = |status: &v1::StatusResponse, answers: &[NodeAnswer<v1::StatusResponse>]| {
            let sources = status.backup_sources(previous);
            let addresses: Vec<String> = sources.iter().map(|source| reachable_address(source, answers)).collect();
            (!addresses.is_empty()).then_some(addresses)
        };
        self.select_status("no node has opened its data yet", select).await
    }

    /// The system id of the cluster.
    ///
    /// # Errors
    /// [`ClientError::Unavailable`] when no member of a cluster answers before the deadline.
    pub async fn system_id(&self) -> Result<SystemId, ClientError> {
        self.select_status("no node belongs to a cluster", |status, _| status.system_id.parse().ok()).await
    }

    /// Waits until `select` accepts a status with the latest cluster state, because the nodes may just have started. It also
    /// gets all answers. `missing` describes its refusal.
    async fn select_status<T>(
        &self,
        missing: &str,
        select: impl Fn(&v1::StatusResponse, &[NodeAnswer<v1::StatusResponse>]) -> Option<T>,
    ) -> Result<T, ClientError> {
        self.wait_for_status(self.limit_within_deadline(), |census| {
            let answers = ranked(census.admitted()?);
            let Some(best) = statuses(&answers).next() else { return self.nodes_are_missing(why_silent(&answers)) };

            // A node that was cut off may know the latest state, too, but not which nodes have data.
            let mut latest = statuses(&answers).take_while(|status| status.generation == best.generation);
            Ok(match latest.find_map(|status| select(status, &answers)) {
                Some(selected) => Wait::Done(selected),
                None => Wait::NotYet(ClientError::Unavailable { why: missing.to_owned() }),
            })
        })
        .await
    }
}

/// The address at which the member has answered, if it has. The advertised one may not be reachable from here.
fn reachable_address(member: &v1::MemberStatus, answers: &[NodeAnswer<v1::StatusResponse>]) -> String {
    let is_own = |status: &v1::StatusResponse| status.answered_by == member.name;
    let answer = answers.iter().find(|node| node.answer.as_ref().is_ok_and(is_own));
    answer.map_or(&member.address, |node| &node.address).clone()
}
