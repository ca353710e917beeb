//! Tests a client whose endpoints lead to two sites, each with its own key for tokens.

use std::time::Duration;

use futures::future::try_join_all;
use understudy_client::{Client, ClientError, Commit, Keys, Options, ReadOptions, Security, Watch};

use crate::fake::Cluster;
use crate::fake::sites::DEMOTED;

/// A cluster, and a standby of its archive.
fn sites() -> [Cluster; 2] {
    let sites = [Cluster::start(2, Some(0)), Cluster::start(1, None)];
    for site in &sites {
        let mut users = site.users();
        users.is_new = true;
        users.enabled = true;
        users.password = "right".to_owned();
        users.valid_for = Duration::from_secs(3600);
    }
    sites[1].follow(&sites[0]);
    sites
}

async fn client(first: &Cluster, second: &Cluster) -> Client {
    let endpoints = [first.addresses(), second.addresses()].concat();
    Client::connect_with(endpoints, Options::default(), Security::new().password("app", "right"))
        .await
        .expect("a client")
}

async fn write_ten(client: &Client) {
    try_join_all((0..10).map(|_| client.put("k", "v"))).await.expect("commits");
}

#[tokio::test]
async fn writes_move_to_the_other_site_and_back() {
    let [mut first, second] = sites();
    let client = client(&first, &second).await;
    write_ten(&client).await;

    first.demote();
    let refused = client.commit(Commit::new().delete("k").deadline(Duration::from_millis(700))).await;
    assert!(matches!(&refused, Err(ClientError::Unavailable { why }) if why.contains(DEMOTED)), "{refused:?}");
    assert!(first.users().logins <= 2, "the search has logged in again and again");

    first.kill(0);
    first.kill(1);
    second.take_over(&first);
    write_ten(&client).await;
    assert_eq!(second.commit_count(), 20);

    // This time, the client is idle during the move.
    first.follow(&second);
    first.restart(0);
    second.demote();
    first.take_over(&second);
    write_ten(&client).await;
    assert_eq!(first.commit_count(), 30);
}

#[tokio::test]
async fn every_first_call_passes_over_a_fenced_cluster_that_answers_sooner() {
    let [first, second] = sites();
    first.demote();
    second.take_over(&first);
    second.delay_status(0, Duration::from_millis(50));
    // The fenced cluster has had further failovers.
    first.promote(1);
    first.promote(0);
    let new = || client(&first, &second);

    new().await.put("k", "v").await.unwrap();
    assert!(new().await.get_eventual("k").await.unwrap().found.is_some());
    assert!(new().await.read("k", ReadOptions::eventual()).await.unwrap().found.is_some());
    assert_eq!(new().await.events(1).await.unwrap()[0].text, second.address(0));
    assert!(new().await.demote().await.unwrap_err().to_string().contains("different clusters"));
    assert_eq!(new().await.system_id().await.unwrap().to_string(), "00000000000000ab");
}

#[tokio::test]
async fn a_fenced_cluster_answers_until_its_successor_takes_the_watches() {
    let [first, second] = sites();
    first.demote();
    let reader = client(&first, &second).await;
    reader.read("k", ReadOptions::eventual()).await.unwrap();
    reader.replication().await.unwrap();
    let mut watch = reader.watch(Watch::new(Keys::prefix(""))).await.unwrap();
    assert_eq!(first.watches_at(0), 1);

    second.take_over(&first);
    let written = client(&first, &second).await.put("k", "v").await.unwrap();
    assert_eq!(watch.next().await.unwrap().unwrap().position, written.position);
}

#[tokio::test]
async fn silence_is_no_fence_and_a_conflict_ends_with_one() {
    let [mut first, second] = sites();
    let client = client(&first, &second).await;
    write_ten(&client).await;

    first.kill(0);
    first.kill(1);
    second.take_over(&first);
    while client.get("k").await.is_ok() {}
    assert!(client.put("k", "v").await.unwrap_err().to_string().contains("different clusters"));

    first.demote();
    first.restart(1);
    while client.get("k").await.is_err() {}
    write_ten(&client).await;
    assert_eq!(second.commit_count(), 20);
}
