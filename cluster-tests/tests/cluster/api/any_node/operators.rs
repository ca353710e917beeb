//! Calls of operators at a standby, without the name of a member.

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, Options, WAIT_MAX};
use cluster_tests::node_client::refusal;
use cluster_tests::wait::eventually;
use understudy_api::error::Reason;
use understudy_api::v1;
use understudy_api::v1::cluster_client::ClusterClient;
use understudy_api::v1::slots_client::SlotsClient;
use understudy_api::v1::subscriptions_client::SubscriptionsClient;

use super::channel;
use crate::steps::expect_refusal;

const ADVICE: &str = "understudy-member: @primary";

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_relays_what_is_harmless_to_send_to_every_node() -> Result<()> {
    let cluster = Cluster::start(&Options::default()).await?;
    let primary = cluster.wait_settled().await?;
    let standbys: Vec<String> = cluster.names().into_iter().filter(|name| *name != primary).collect();
    let channel = channel(&cluster, &standbys[0])?;
    let mut admin = ClusterClient::new(channel.clone());

    admin.replication(v1::ReplicationRequest::default()).await?;
    admin.waiting(v1::WaitingRequest::default()).await?;
    SlotsClient::new(channel.clone()).list_slots(v1::ListSlotsRequest::default()).await?;
    SubscriptionsClient::new(channel).list_subscriptions(v1::ListSubscriptionsRequest::default()).await?;
    let declining = cluster.client(&standbys[0], WAIT_MAX);
    expect_refusal("a call that declines forwarding", declining.replication().await, Reason::NotPrimary)?;

    for status in [
        admin.switchover(v1::SwitchoverRequest::default()).await.err(),
        admin.switch_segment(v1::SwitchSegmentRequest::default()).await.err(),
    ] {
        let error = status.as_ref().and_then(refusal).context("no refusal")?;
        assert_eq!((error.reason, error.get("primary")), (Reason::NotPrimary, Some(primary.as_str())));
        ensure!(error.message.contains(ADVICE), "{error}");
    }

    let switchover = v1::SwitchoverRequest { to: standbys[1].clone(), ..Default::default() };
    assert_eq!(admin.switchover(switchover.clone()).await?.into_inner().to, standbys[1]);
    assert_eq!(cluster.wait_settled().await?, standbys[1]);
    expect_refusal("the same switchover again", admin.switchover(switchover).await, Reason::InvalidArgument)?;

    declining.set_settings(&[("forward_to_primary", "off")]).await?;
    eventually("a plain refusal", async || {
        let answer = admin.replication(v1::ReplicationRequest::default()).await;
        ensure!(!answer.as_ref().is_err_and(|status| status.message().contains(ADVICE)));
        expect_refusal("a call without forwarding", answer, Reason::NotPrimary)
    })
    .await?;
    cluster.finish().await
}
