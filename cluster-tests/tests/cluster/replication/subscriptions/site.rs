//! A cluster of one node, as a source or as a subscriber with one subscription.

use std::fmt::Debug;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use cluster_tests::cluster::{Cluster, Options, WAIT_MAX};
use cluster_tests::wait::{eventually, until};
use understudy_api::v1::{self, SubscriptionState};
use understudy_client::{CallError, Client, Position, Reason};

use crate::failover::ten_failovers::connect;
use crate::steps::prefix;

pub const NODE: &str = "n1";
pub const NAME: &str = "copy";

pub fn options(arguments: &[&str]) -> Options {
    Options { names: vec![NODE.to_owned()], ..Options::default() }.node(NODE, arguments)
}

pub fn expect_refusal<T: Debug>(answer: Result<T, CallError>, reason: Reason, words: &str) -> Result<()> {
    match answer {
        Err(CallError::Refused(error)) if error.reason == reason && error.message.contains(words) => Ok(()),
        other => bail!("expected {reason} with \"{words}\", got {other:?}"),
    }
}

pub struct Site {
    pub cluster: Cluster,
    pub client: Client,
}

impl Site {
    pub async fn start(arguments: &[&str]) -> Result<Self> {
        Self::of(Cluster::start(&options(arguments)).await?).await
    }

    pub async fn of(cluster: Cluster) -> Result<Self> {
        Ok(Self { client: connect(&cluster.endpoints()).await?, cluster })
    }

    pub async fn finish(self) -> Result<()> {
        self.cluster.finish().await
    }

    pub fn source(&self) -> v1::SubscriptionSource {
        v1::SubscriptionSource { endpoints: self.cluster.endpoints(), ..Default::default() }
    }

    /// The request for a subscription to the keys of this cluster that begin with `k/`.
    pub fn offer(&self, name: &str) -> v1::CreateSubscriptionRequest {
        let (name, source) = (name.to_owned(), Some(self.source()));
        v1::CreateSubscriptionRequest { name, source, keys: vec![prefix("k/")], ..Default::default() }
    }

    pub async fn slots(&self) -> Result<Vec<v1::Slot>> {
        Ok(self.client.list_slots().await?.slots)
    }

    /// Returns when the first copy is complete.
    pub async fn subscribe(&self, source: &Site) -> Result<()> {
        self.client.create_subscription(source.offer(NAME)).await?;
        self.catch_up().await
    }

    /// Returns the kept slot.
    pub async fn unsubscribe(&self, keep_slot: bool) -> Result<String, CallError> {
        let request = v1::DropSubscriptionRequest { name: NAME.to_owned(), keep_slot, ..Default::default() };
        Ok(self.client.drop_subscription(request).await?.kept_slot)
    }

    pub async fn pause(&self) -> Result<v1::SubscriptionChanged, CallError> {
        self.client.pause_subscription(v1::PauseSubscriptionRequest { name: NAME.to_owned() }).await
    }

    pub async fn resume(&self, source: Option<v1::SubscriptionSource>) -> Result<v1::SubscriptionChanged, CallError> {
        self.client.resume_subscription(v1::ResumeSubscriptionRequest { name: NAME.to_owned(), source }).await
    }

    pub async fn wait(
        &self,
        position: Option<Position>,
        timeout: Duration,
    ) -> Result<v1::WaitForSubscriptionResponse, CallError> {
        let request = v1::WaitForSubscriptionRequest { name: String::new(), position: position.map(Into::into) };
        self.client.wait_for_subscription(request, timeout).await
    }

    pub async fn catch_up(&self) -> Result<()> {
        Ok(self.wait(None, WAIT_MAX).await.map(drop)?)
    }

    pub async fn subscription(&self) -> Result<v1::Subscription> {
        self.client.list_subscriptions().await?.subscriptions.pop().context("there is no subscription")
    }

    pub async fn await_state(&self, state: SubscriptionState, words: &str) -> Result<v1::Subscription> {
        let mut last = v1::Subscription::default();
        eventually(&format!("the state {state:?} with \"{words}\""), async || {
            last = self.subscription().await?;
            ensure!(last.state() == state && last.reason.contains(words), "{last:?}");
            Ok(())
        })
        .await?;
        Ok(last)
    }

    pub async fn await_finding(&self, words: &str) -> Result<v1::Finding> {
        until(&format!("a finding with \"{words}\""), async || {
            let findings = self.client.doctor().await?.context("the server has no doctor")?.findings;
            Ok(findings.into_iter().find(|finding| finding.problem.contains(words)))
        })
        .await
    }

    /// An empty text stands for a missing key.
    pub async fn values(&self, keys: &[&'static str]) -> Result<Vec<String>> {
        let mut values = Vec::new();
        for key in keys {
            let found = self.client.get(*key).await?.found;
            values.push(found.map(|found| found.value.escape_ascii().to_string()).unwrap_or_default());
        }
        Ok(values)
    }
}
