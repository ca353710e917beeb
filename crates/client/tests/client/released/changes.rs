//! The released items for watches, slots and subscriptions.

use std::time::SystemTime;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use understudy_client::{
    CallError, Change, Client, ClientError, ConsumeStream, Consumer, Item, KeyInfo, Keys, Position, ReadPreference,
    Watch, WatchEvent, WatchStream, v1,
};

use super::{POSITION, SECOND, is};

fn traits() {
    is::value::<Watch>();
    is::exact::<(WatchEvent, Change)>();
    is::send::<(WatchStream, Consumer, ConsumeStream)>();
    is::from::<WatchEvent, v1::SlotCommit>();
}

fn fields() {
    has_fields!(WatchEvent { position: Position, changes: Vec<Change>, time: Option<SystemTime> });
    has_fields!(Change { key: Bytes, value: Option<Bytes>, info: Option<KeyInfo> });
    has_fields!(Change { previous: Option<Item>, previous_omitted: bool });
}

async fn watches(client: &Client) -> Result<(), ClientError> {
    let watch: Watch = Watch::new("a").and(Keys::prefix("b")).after(POSITION).previous().progress();
    let mut stream: WatchStream = client.watch(watch.preference(ReadPreference::Any)).await?;
    let _: Position = stream.position();
    let _: Option<Result<WatchEvent, ClientError>> = stream.next().await;
    let _events: BoxStream<'static, Result<WatchEvent, ClientError>> = stream.into_stream();
    Ok(())
}

async fn slots(client: &Client) -> Result<(), CallError> {
    let _: v1::CreateSlotResponse = client.create_slot(v1::CreateSlotRequest::default()).await?;
    let _: v1::AdvanceSlotResponse = client.advance_slot(v1::AdvanceSlotRequest::default()).await?;
    let _: v1::CopySlotResponse = client.copy_slot(v1::CopySlotRequest::default()).await?;
    let _: v1::DropSlotResponse = client.drop_slot(v1::DropSlotRequest::default()).await?;
    let _: v1::ListSlotsResponse = client.list_slots().await?;

    let mut consumer: Consumer = client.consume(v1::ConsumeRequest::default()).await?;
    let _: &v1::ConsumeResponse = consumer.start();
    let _: Position = consumer.position();
    let _: v1::ConsumeResponse = consumer.next().await?;
    let _confirmed: BoxFuture<'static, Result<v1::AdvanceSlotResponse, CallError>> = consumer.confirm(POSITION);

    let mut stream: ConsumeStream = client.consume_once(v1::ConsumeRequest::default()).await?;
    let _: &v1::ConsumeResponse = stream.start();
    let _: v1::ConsumeResponse = stream.next().await?;
    Ok(())
}

async fn subscriptions(client: &Client) -> Result<(), CallError> {
    let _: v1::CreateSubscriptionResponse =
        client.create_subscription(v1::CreateSubscriptionRequest::default()).await?;
    let _: v1::SubscriptionChanged = client.pause_subscription(v1::PauseSubscriptionRequest::default()).await?;
    let _: v1::SubscriptionChanged = client.resume_subscription(v1::ResumeSubscriptionRequest::default()).await?;
    let _: v1::DropSubscriptionResponse = client.drop_subscription(v1::DropSubscriptionRequest::default()).await?;
    let _: v1::WaitForSubscriptionResponse =
        client.wait_for_subscription(v1::WaitForSubscriptionRequest::default(), SECOND).await?;
    let _: v1::ListConflictsResponse = client.list_conflicts(v1::ListConflictsRequest::default()).await?;
    let _: v1::ListSubscriptionsResponse = client.list_subscriptions().await?;
    Ok(())
}

fn spawned(client: Client) -> tokio::task::JoinHandle<Result<(), ClientError>> {
    tokio::spawn(async move {
        slots(&client).await?;
        watches(&client).await
    })
}
