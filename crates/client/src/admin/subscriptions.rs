//! Subscriptions: the cluster copies keys from another one, and then follows them. The calls take and return the messages of
//! `subscription.proto`, go to the primary of the subscriber, and are retried until the deadline. An empty `request_id` is
//! replaced by a new one.

use std::time::Duration;

use futures::FutureExt;
use tokio::time::{Instant, sleep};
use understudy_api::error::{Reason, RpcError};
use understudy_api::v1;
use understudy_api::v1::subscriptions_client::SubscriptionsClient;

use crate::admin::PAUSE;
use crate::call_error::{CallError, ensure_request_id};
use crate::client::Client;
use crate::transport::call::attempts;
use crate::transport::link::Link;
use crate::transport::nodes::ANSWER_BYTES_MAX;

/// A wait that the server has ended is begun again only if more than this time is left.
const WAIT_AGAIN_MIN: Duration = Duration::from_secs(1);

fn service(link: Link) -> SubscriptionsClient<Link> {
    SubscriptionsClient::new(link).max_decoding_message_size(ANSWER_BYTES_MAX)
}

impl Client {
    /// Creates a slot on the source, and returns when the first copy can begin.
    pub async fn create_subscription(
        &self,
        mut request: v1::CreateSubscriptionRequest,
    ) -> Result<v1::CreateSubscriptionResponse, CallError> {
        ensure_request_id(&mut request.request_id);
        let send = attempts(request, |link, request| async move { service(link).create_subscription(request).await });
        self.change(send).await
    }

    /// Nothing more is applied when this returns.
    pub async fn pause_subscription(
        &self,
        request: v1::PauseSubscriptionRequest,
    ) -> Result<v1::SubscriptionChanged, CallError> {
        let send = attempts(request, |link, request| async move { service(link).pause_subscription(request).await });
        self.change(send).await
    }

    /// Continues a subscription that is paused or has stopped, from its position.
    pub async fn resume_subscription(
        &self,
        request: v1::ResumeSubscriptionRequest,
    ) -> Result<v1::SubscriptionChanged, CallError> {
        let send = attempts(request, |link, request| async move { service(link).resume_subscription(request).await });
        self.change(send).await
    }

    /// Copies the keys of a subscription again, over those that the subscriber has. Returns when that copy can begin;
    /// [`Client::wait_for_subscription`] waits for its end.
    pub async fn resync_subscription(
        &self,
        request: v1::ResyncSubscriptionRequest,
    ) -> Result<v1::ResyncSubscriptionResponse, CallError> {
        let send = attempts(request, |link, request| async move { service(link).resync_subscription(request).await });
        self.change(send).await
    }

    /// Drops a subscription and its slot on the source. The copied keys stay, and expire if they do on the source.
    pub async fn drop_subscription(
        &self,
        mut request: v1::DropSubscriptionRequest,
    ) -> Result<v1::DropSubscriptionResponse, CallError> {
        ensure_request_id(&mut request.request_id);
        let send = attempts(request, |link, request| async move { service(link).drop_subscription(request).await });
        self.change(send).await
    }

    pub async fn list_subscriptions(&self) -> Result<v1::ListSubscriptionsResponse, CallError> {
        let request = v1::ListSubscriptionsRequest {};
        let send = attempts(request, |link, request| async move { service(link).list_subscriptions(request).await });
        self.query(send).await
    }

    /// Waits until the first copy is complete, and the source's commits up to a position are applied. `timeout` replaces
    /// [`crate::Options::deadline`].
    ///
    /// # Errors
    /// [`Reason::PositionNotReached`] when the time is up, and [`Reason::Refused`] if the subscription has stopped.
    pub async fn wait_for_subscription(
        &self,
        request: v1::WaitForSubscriptionRequest,
        timeout: Duration,
    ) -> Result<v1::WaitForSubscriptionResponse, CallError> {
        let send = attempts(request, |link, request| async move { service(link).wait_for_subscription(request).await });
        // As a failed attempt, "not reached" would be retried until the deadline, and look like a cluster that is down.
        let send = |link, left| {
            let answer = send(link, left).map(|answer| match answer {
                Ok(reached) => Ok(Ok(reached)),
                Err(status) => match RpcError::from_status(&status) {
                    Some(error) if error.reason == Reason::PositionNotReached => Ok(Err(error)),
                    Some(_) | None => Err(status),
                },
            });
            answer.boxed()
        };
        let began = Instant::now();
        let left = || timeout.saturating_sub(began.elapsed());
        loop {
            match self.query_within(left(), &send).await? {
                Err(_) if left() > WAIT_AGAIN_MIN => sleep(PAUSE).await,
                answer => return answer.map_err(CallError::Refused),
            }
        }
    }

    /// Reads one page of the conflicts of a subscription, the newest first.
    pub async fn list_conflicts(
        &self,
        request: v1::ListConflictsRequest,
    ) -> Result<v1::ListConflictsResponse, CallError> {
        self.query(attempts(request, |link, request| async move { service(link).list_conflicts(request).await })).await
    }
}
