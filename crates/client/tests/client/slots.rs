//! Tests the consumer of a slot against fake nodes.

use std::time::Duration;

use understudy_api::v1;
use understudy_client::{Client, Consumer, Options, Position, Reason, RpcError, Security};

use crate::fake::Cluster;

async fn connect(cluster: &Cluster) -> Client {
    Client::connect(cluster.addresses(), Options::default()).await.expect("endpoints")
}

fn request() -> v1::ConsumeRequest {
    v1::ConsumeRequest { name: "s".to_owned(), ..Default::default() }
}

async fn write(client: &Client) -> Position {
    client.put("k", "v").await.expect("a commit").position
}

/// Cancels the call again and again, as a `select!` does.
async fn expect(consumer: &mut Consumer, position: Position) {
    let message = loop {
        if let Ok(next) = tokio::time::timeout(Duration::from_millis(1), consumer.next()).await {
            break next.expect("a message");
        }
    };
    assert_eq!((message.commits[0].position, consumer.position()), (Some(position.into()), position));
}

#[tokio::test]
async fn a_consumer_continues_as_itself_after_a_dead_and_a_silent_primary() {
    let mut cluster = Cluster::start(3, Some(0));
    let client = connect(&cluster).await;
    let mut consumer = client.consume(request()).await.unwrap();
    let start = consumer.position();
    cluster.kill(0);
    cluster.promote(1);
    let first = write(&client).await;
    expect(&mut consumer, first).await;
    cluster.freeze(1);
    cluster.promote(2);
    let second = write(&client).await;
    assert_eq!(consumer.confirm(second).await.unwrap_err().reason(), Some(Reason::InvalidArgument));
    expect(&mut consumer, second).await;
    consumer.confirm(second).await.unwrap();

    let (slot, known) = (cluster.slot(), consumer.start());
    let again = |after: Position| v1::ConsumeRequest {
        consumer: known.consumer.clone(),
        after: Some(after.into()),
        system_id: known.system_id.clone(),
        ..request()
    };
    assert_eq!(slot.streams[0].consumer.len(), 32);
    assert_eq!(slot.streams[1..], [again(start), again(first)]);
    let [confirmation] = &slot.confirmations[..] else { panic!("{:?}", slot.confirmations) };
    assert_eq!((&confirmation.consumer, &confirmation.system_id), (&known.consumer, &known.system_id));
}

#[tokio::test]
async fn a_consumer_outlasts_its_tokens_but_not_its_slot() {
    let cluster = Cluster::start(1, Some(0));
    {
        let mut users = cluster.users();
        (users.is_new, users.enabled, users.password) = (true, true, "right".to_owned());
        users.valid_for = Duration::from_secs(3600);
    }
    let security = Security::new().password("app", "right");
    let client = Client::connect_with(cluster.addresses(), Options::default(), security).await.unwrap();
    cluster.end_watches_after(0, 0, RpcError::new(Reason::Unauthenticated, "the token has ended"));
    let mut consumer = client.consume(request()).await.unwrap();
    let position = write(&client).await;
    cluster.users().tokens.clear();
    cluster.end_watches_after(0, 1, RpcError::new(Reason::SlotLost, "the slot is lost"));
    expect(&mut consumer, position).await;
    for _ in 0..2 {
        assert_eq!(consumer.next().await.unwrap_err().reason(), Some(Reason::SlotLost));
    }
    assert_eq!((cluster.users().logins, cluster.slot().streams.len()), (2, 2));
}

#[tokio::test]
async fn a_message_may_have_24_mib() {
    let cluster = Cluster::start(1, Some(0));
    let mut stream = connect(&cluster).await.consume_once(request()).await.unwrap();
    cluster.log_value(vec![7; 24 << 20].into());
    assert_eq!(stream.next().await.unwrap().commits[0].changes[0].value().len(), 24 << 20);
}
