//! Compares the data of the members, and seeds one of them again. These calls need the role `admin`.

use std::time::Duration;

use tokio::time::timeout;
use tonic::Streaming;
use understudy_api::v1;
use understudy_api::v1::verification_client::VerificationClient;

use super::plan::Plan;
use crate::client::Client;
use crate::error::ClientError;
use crate::transport::call::attempts;
use crate::transport::classify::describe;

/// The primary reports its progress twice a second.
const SILENCE_MAX: Duration = Duration::from_secs(15);
/// How often a verification begins, if failovers interrupt it.
const STARTS_MAX: usize = 3;

impl Client {
    /// Compares the data of all members. `progress` gets every message of the primary. The deadline of the client applies only to the
    /// start, and dropping the future ends the work. After a failover, the comparison begins again.
    ///
    /// # Errors
    /// [`ClientError::Unavailable`] without a primary, or after three interruptions. A difference is not an error.
    pub async fn verify(
        &self,
        request: v1::VerifyRequest,
        mut progress: impl FnMut(&v1::VerifyResponse),
    ) -> Result<v1::VerifyReport, ClientError> {
        let mut why = String::new();
        for _ in 0..STARTS_MAX {
            // The bare message has no timeout.
            let send = attempts(request, |link, request| async move {
                VerificationClient::new(link).verify(request.into_inner()).await
            });
            match read_report(self.read_at_primary(send).await?, &mut progress).await {
                Ok(report) => return Ok(report),
                Err(interruption) => why = interruption,
            }
        }
        Err(ClientError::Unavailable { why: format!("the verification was interrupted: {why}") })
    }

    /// Orders a member to copy the data of another one and to set its own data aside, or cancels that order. The status shows the
    /// order until the member has carried it out.
    ///
    /// # Errors
    /// After [`ClientError::Unavailable`], the order may have been given. Calling again is safe.
    pub async fn reseed_member(&self, request: v1::ReseedRequest) -> Result<v1::ReseedResponse, ClientError> {
        // The order may be the reason why there is no primary.
        if request.cancel {
            let plan = Plan::any_of(self.nodes().addresses());
            return self
                .ask(plan, request, async |link, request| VerificationClient::new(link).reseed(request).await)
                .await;
        }

        let send =
            attempts(request, |link, request| async move { VerificationClient::new(link).reseed(request).await });
        self.read_at_primary(send).await
    }
}

async fn read_report(
    mut messages: Streaming<v1::VerifyResponse>,
    progress: &mut impl FnMut(&v1::VerifyResponse),
) -> Result<v1::VerifyReport, String> {
    loop {
        let message = timeout(SILENCE_MAX, messages.message()).await.map_err(|_| "the primary is silent")?;
        let message = message.map_err(|status| describe(&status))?.ok_or("the primary has sent no report")?;
        progress(&message);
        if let Some(report) = message.report {
            return Ok(report);
        }
    }
}
