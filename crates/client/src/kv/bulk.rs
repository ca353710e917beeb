//! Lets a batch job slow down to what the cluster takes. Its commits wait behind those of other clients, and may miss their deadline
//! although nothing is wrong. Such a commit is sent again for as long as the primary makes progress.

use std::convert::Infallible;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::client::Client;
use crate::error::ClientError;
use crate::kv::txn::{Txn, TxnOutcome};
use crate::transport::resend::SentAt;

/// A primary that serves only others for so long refuses this commit for another reason than its turn.
const REPEAT_TIME_MAX: Duration = Duration::from_secs(30 * 60);

/// Decides whether one commit of a batch job is sent again. [`Client::bulk_txn`] shows its use.
pub struct BulkAttempts<'a> {
    client: &'a Client,
    last_began: SentAt,
    /// The first attempt whose outcome is unknown.
    in_doubt_since: Option<SentAt>,
    repeat_until: Instant,
    /// What the primary had applied in the middle of the last attempt; `None` if that ended earlier, or no primary answered.
    applied_halfway: Option<u64>,
}

impl<'a> BulkAttempts<'a> {
    pub fn new(client: &'a Client) -> Self {
        let repeat_until = Instant::now() + REPEAT_TIME_MAX;
        Self { client, last_began: SentAt::now(), in_doubt_since: None, repeat_until, applied_halfway: None }
    }

    /// Awaits a call that has the deadline of the client.
    pub async fn attempt<T>(&mut self, call: impl Future<Output = T>) -> T {
        self.last_began = SentAt::now();
        self.applied_halfway = None;

        let look_halfway = async {
            sleep(self.client.options().deadline / 2).await;
            self.applied_halfway = applied_at_primary(self.client).await;
            std::future::pending::<Infallible>().await
        };
        tokio::select! {
            biased;
            outcome = call => outcome,
            never = look_halfway => match never {},
        }
    }

    /// Whether the last attempt has timed out, and the primary has applied commits in the second half of its wait. After
    /// [`ClientError::Unknown`], the next attempt must have the request id of that error.
    pub async fn may_repeat(&mut self, error: &ClientError) -> bool {
        if matches!(error, ClientError::Unknown { .. }) {
            self.in_doubt_since.get_or_insert(self.last_began);
        } else if !matches!(error, ClientError::Unavailable { .. }) {
            return false;
        }

        let Some(halfway) = self.applied_halfway else { return false };
        applied_at_primary(self.client).await > Some(halfway)
            && Instant::now() < self.repeat_until
            && !self.in_doubt_since.is_some_and(SentAt::is_too_old)
    }
}

/// The report of another node would not show that the primary is within reach.
async fn applied_at_primary(client: &Client) -> Option<u64> {
    let answers = Box::pin(client.status()).await.into_iter().filter_map(|node| node.answer.ok());
    let of_primaries = answers.filter(|status| status.answered_by == status.primary);
    let applied = of_primaries
        .filter_map(|status| Some(status.members.iter().find(|member| member.name == status.primary)?.apply_lsn));
    applied.max()
}

impl Client {
    /// Like [`Client::txn`], for a step of a batch job. The deadline of the client ends the call only if the cluster has stopped
    /// making progress, or after 30 minutes.
    ///
    /// # Errors
    /// As [`Client::txn`].
    pub async fn bulk_txn(&self, mut txn: Txn) -> Result<TxnOutcome, ClientError> {
        let mut attempts = BulkAttempts::new(self);
        loop {
            match attempts.attempt(self.txn(txn.clone())).await {
                Err(error) if attempts.may_repeat(&error).await => {
                    if let ClientError::Unknown { request_id, .. } = error {
                        txn = txn.request_id(request_id);
                    }
                }
                outcome => return outcome,
            }
        }
    }
}
