//! Lists past commits, and takes them back.

use std::time::Duration;

use tokio::time::timeout;
use tonic::Streaming;
use understudy_api::v1;
use understudy_api::v1::undo_client::UndoClient;
use understudy_types::Position;

use crate::client::Client;
use crate::error::ClientError;
use crate::kv::read::ReadOptions;
use crate::transport::call::{attempts, position};
use crate::transport::classify::{Next, classify};

/// A node reports its progress twice a second, so one that is silent for this time is frozen or cut off.
const SILENCE_MAX: Duration = Duration::from_secs(10);

/// The messages of [`Client::list_changes`] or [`Client::undo_changes`]. The call ends when this is dropped.
#[derive(Debug)]
pub struct UndoStream<T>(Streaming<T>);

impl<T> UndoStream<T> {
    /// `None` at the end.
    ///
    /// # Errors
    /// After [`ClientError::Unavailable`], as in a failover, repeat the call.
    pub async fn next(&mut self) -> Result<Option<T>, ClientError> {
        let silent = |_| ClientError::Unavailable { why: format!("the primary has been silent for {SILENCE_MAX:?}") };
        timeout(SILENCE_MAX, self.0.message()).await.map_err(silent)?.map_err(|status| {
            let failed = classify(&status);
            match failed.next {
                Next::Reject(error) => ClientError::refused(error),
                Next::Redirect { .. } | Next::Find | Next::Pause => ClientError::Unavailable { why: failed.why },
            }
        })
    }
}

impl Client {
    /// Lists the selected commits, the oldest first.
    pub async fn list_changes(
        &self,
        selection: v1::CommitSelection,
    ) -> Result<UndoStream<v1::ListChangesResponse>, ClientError> {
        self.list_changes_with(v1::ListChangesRequest { selection: Some(selection), values: false }).await
    }

    /// Like [`Client::list_changes`], and can ask for the values.
    pub async fn list_changes_with(
        &self,
        request: v1::ListChangesRequest,
    ) -> Result<UndoStream<v1::ListChangesResponse>, ClientError> {
        let send = attempts(request, |link, request| async move { UndoClient::new(link).list_changes(request).await });
        self.read_at_primary(send).await.map(UndoStream)
    }

    /// Takes the selected commits back, or reports what that would do. The same request continues an undo that was interrupted.
    /// Give it an `until`, or a repetition also selects what was written meanwhile.
    pub async fn undo_changes(
        &self,
        request: v1::UndoChangesRequest,
    ) -> Result<UndoStream<v1::UndoChangesResponse>, ClientError> {
        let send = attempts(request, |link, request| async move { UndoClient::new(link).undo_changes(request).await });
        self.read_at_primary(send).await.map(UndoStream)
    }

    /// For how long commits can be undone. The result is never `None`.
    pub async fn undo_reach(&self) -> Result<Option<v1::UndoReach>, ClientError> {
        let request = v1::FindPositionRequest::default();
        let send = attempts(request, |link, request| async move { UndoClient::new(link).find_position(request).await });
        Ok(self.read_at_primary(send).await?.reach)
    }

    /// The position that was current at a time, in microseconds since 1970; `None` stands for now. `options` only choose the nodes
    /// that are asked.
    pub async fn find_position(&self, time_us: Option<i64>, options: ReadOptions) -> Result<Position, ClientError> {
        let request = v1::FindPositionRequest { time_us };
        let send = attempts(request, |link, request| async move { UndoClient::new(link).find_position(request).await });
        Ok(position(self.read_within(self.options().deadline, options, send).await?.position))
    }
}
