//! Tests many leases and watches of one client against fake nodes.

use std::time::Duration;

use futures::future::try_join_all;
use understudy_client::{Client, Keys, Options, Watch};
use understudy_types::WatchExt;

use crate::fake::Cluster;

async fn start() -> (Cluster, Client) {
    let cluster = Cluster::start(3, Some(0));
    let client = Client::connect(cluster.addresses(), Options::default()).await.expect("endpoints");
    (cluster, client)
}

#[tokio::test]
async fn leases_share_their_renewals_and_one_that_is_gone_is_lost_alone() {
    let (cluster, client) = start().await;
    let mut leases = try_join_all((0..50).map(|_| client.hold_lease(Duration::from_secs(6)))).await.unwrap();
    let gone = leases.pop().unwrap();
    cluster.leases().send_modify(|known| known.retain(|id, _| *id != gone.id()));

    gone.lost().await;
    cluster.leases().subscribe().wait_for(|known| known.values().all(|renewals| *renewals > 0)).await.unwrap();

    assert!(leases.iter().all(|lease| lease.is_alive()));
    let shared = cluster.shared_renewals();
    assert!(shared.iter().any(|count| *count >= 10), "{shared:?}");
}

#[tokio::test]
async fn a_flush_waits_for_the_leases_that_were_dropped() {
    let (cluster, client) = start().await;
    drop(try_join_all((0..5).map(|_| client.hold_lease(Duration::from_secs(600)))).await.unwrap());

    client.flush().await;

    assert!(cluster.leases().get().is_empty());
}

#[tokio::test]
async fn watches_beyond_a_number_are_quiet_and_leave_a_silent_node_together() {
    let (cluster, client) = start().await;
    let mut watches = Vec::new();
    for _ in 0..140 {
        watches.push(client.watch(Watch::new(Keys::prefix(""))).await.unwrap());
    }
    let _with_progress = client.watch(Watch::new(Keys::prefix("")).progress()).await.unwrap();
    assert_eq!(cluster.quiet_watches_at(0), 12);

    cluster.freeze(0);
    cluster.promote(1);
    let written = client.put("k", "v").await.unwrap().position;

    // On their own, the quiet watches would wait for more than a minute.
    let events = try_join_all(watches[128..].iter_mut().map(|watch| watch.next_message()));
    let events = tokio::time::timeout(Duration::from_secs(30), events).await.expect("in time").unwrap();
    assert!(events.iter().all(|event| event.position == written));
}
