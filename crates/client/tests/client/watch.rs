//! Tests watches against fake nodes: they continue without a hole or a repeat, and delay nothing else.

use std::time::Duration;

use futures::FutureExt;
use futures::future::try_join_all;
use understudy_api::error::{Reason, RpcError};
use understudy_client::{Client, ClientError, Keys, Lsn, Options, Position, Security, Watch, WatchStream};

use crate::fake::Cluster;

async fn start(nodes: usize) -> (Cluster, Client) {
    let cluster = Cluster::start(nodes, Some(0));
    let client = Client::connect(cluster.addresses(), Options::default()).await.expect("endpoints");
    (cluster, client)
}

fn all() -> Watch {
    Watch::new(Keys::prefix(""))
}

async fn write(client: &Client, count: usize) -> Vec<Position> {
    let mut positions = Vec::new();
    for _ in 0..count {
        positions.push(client.put("k", "v").await.expect("a commit").position);
    }
    positions
}

async fn expect(watch: &mut WatchStream, positions: &[Position]) {
    for position in positions {
        assert_eq!(watch.next().await.expect("no end").expect("an event").position, *position);
        assert_eq!(watch.position(), *position);
    }
}

fn too_old() -> RpcError {
    RpcError::position_too_old("the watch", Position::default(), Lsn::MAX)
}

#[tokio::test]
async fn a_watch_continues_after_its_node_is_killed_before_the_first_change() {
    let (mut cluster, client) = start(3).await;
    write(&client, 1).await;
    let mut watch = client.watch(all()).await.unwrap();
    assert_eq!(cluster.watches_at(0), 1);
    cluster.kill(0);
    cluster.promote(1);
    expect(&mut watch, &write(&client, 3).await).await;
}

#[tokio::test]
async fn a_watch_leaves_a_silent_node_even_if_each_call_is_cancelled() {
    let (cluster, client) = start(3).await;
    let mut watch = client.watch(all()).await.unwrap();
    cluster.freeze(0);
    cluster.promote(1);
    let written = write(&client, 2).await;
    let first = loop {
        if let Ok(next) = tokio::time::timeout(Duration::from_millis(1), watch.next()).await {
            break next.unwrap().unwrap();
        }
    };
    assert_eq!(first.position, written[0]);
    expect(&mut watch, &written[1..]).await;
}

#[tokio::test]
async fn a_watch_outlasts_its_tokens() {
    let cluster = Cluster::start(1, Some(0));
    {
        let mut users = cluster.users();
        (users.is_new, users.enabled, users.password) = (true, true, "right".to_owned());
        users.valid_for = Duration::from_secs(3600);
    }
    let security = Security::new().password("app", "right");
    let client = Client::connect_with(cluster.addresses(), Options::default(), security).await.unwrap();
    cluster.end_watches_after(0, 1, RpcError::new(Reason::Unauthenticated, "the token has ended"));
    let mut watch = client.watch(all()).await.unwrap();
    for position in write(&client, 12).await {
        cluster.users().tokens.clear();
        expect(&mut watch, &[position]).await;
    }
    // In a slow run, the connection that refreshes the list of nodes logs in, too.
    assert!((12..=24).contains(&cluster.users().logins));
}

#[tokio::test]
async fn a_position_is_gone_only_if_no_node_that_answers_has_it() {
    let (mut cluster, client) = start(3).await;
    let written = write(&client, 2).await;
    cluster.kill(2);
    cluster.refuse_reads(0, vec![too_old(); 100]);
    for _ in 0..3 {
        expect(&mut client.watch(all().after(written[0])).await.unwrap(), &written[1..]).await;
    }
    cluster.refuse_reads(1, vec![too_old(); 100]);
    assert!(matches!(client.watch(all().after(written[0])).await, Err(ClientError::Abandoned { .. })));
}

#[tokio::test]
async fn a_watch_ends_if_every_stream_fails_at_the_same_commit() {
    let (cluster, client) = start(1).await;
    cluster.end_watches_after(0, 0, too_old());
    let mut watch = client.watch(all()).await.unwrap();
    assert!(matches!(watch.next().await, Some(Err(ClientError::Abandoned { .. }))));
    assert_eq!((watch.next().await, watch.next().now_or_never()), (None, Some(None)));
}

#[tokio::test]
async fn a_watch_reports_an_outage_and_continues_after_it() {
    let (mut cluster, writer) = start(1).await;
    let options = Options { deadline: Duration::from_secs(2), ..Options::default() };
    let mut watch = Client::connect(cluster.addresses(), options).await.unwrap().watch(all()).await.unwrap();
    cluster.kill(0);
    assert!(matches!(watch.next().await, Some(Err(ClientError::Unavailable { .. }))));
    cluster.restart(0);
    expect(&mut watch, &write(&writer, 2).await).await;
}

#[tokio::test]
async fn many_watches_that_are_not_read_delay_neither_calls_nor_other_watches() {
    let (_cluster, client) = start(1).await;
    let watch = |prefix| client.watch(Watch::new(Keys::prefix(prefix)));
    let mut small = watch("k").await.unwrap();
    let _unread = try_join_all((0..12).map(|_| watch("large"))).await.unwrap();
    let _idle = try_join_all((0..600).map(|_| watch("idle"))).await.unwrap();
    // Together, the unread watches get more than the window of a connection for calls.
    for _ in 0..2 {
        client.put("large", vec![0; 3 << 20]).await.unwrap();
    }
    expect(&mut small, &write(&client, 2).await).await;
    assert_eq!(client.get("large").await.unwrap().found.unwrap().value.len(), 3 << 20);
}
