//! The items of 0.2.0, most of which find and repair mistakes.

use bytes::Bytes;
use futures::stream::BoxStream;
use understudy_client::{
    CallError, Client, ClientError, Deleted, Keys, LeaseId, Lock, NodeAnswer, Position, ReadOptions, Revoked, Scan,
    StatusError, UndoStream, v1,
};

use super::is;

async fn undo(client: &Client, lease: LeaseId) -> Result<(), ClientError> {
    is::send::<UndoStream<u8>>();
    is::debug::<UndoStream<u8>>();

    let _: UndoStream<v1::ListChangesResponse> = client.list_changes(v1::CommitSelection::default()).await?;
    let mut undo = client.undo_changes(v1::UndoChangesRequest::default()).await?;
    let _: Option<v1::UndoChangesResponse> = undo.next().await?;
    let _: Position = client.find_position(Some(1_i64), ReadOptions::default()).await?;
    let _: (Option<Position>, Revoked) = client.revoke_lease_with_start(lease).await?;
    let _: Deleted = client.delete_range_with_progress(Keys::prefix("a"), |_: Position| {}).await?;
    Ok(())
}

async fn diagnosis(client: &Client) -> Result<(), ClientError> {
    let _: v1::VerifyReport = client.verify(v1::VerifyRequest::default(), |_: &v1::VerifyResponse| {}).await?;
    let _: v1::KeyUsageResponse = client.key_usage(v1::KeyUsageRequest::default(), |_: v1::DataAmount| {}).await?;
    let _: Vec<v1::MemberUsage> = client.node_usage().await?;
    let _: v1::ActivityResponse = client.activity(v1::ActivityRequest::default()).await?;
    let _parts: BoxStream<'static, Result<v1::BundlePart, ClientError>> = client.debug_bundle().await?;
    let _: Vec<NodeAnswer<()>> = client.ping_settled().await;
    let _answer: Result<(), StatusError> = client.wait_for_any_node().await;
    let _: StatusError = client.until_unreachable().await;
    Ok(())
}

async fn operations(client: &Client) -> Result<(), ClientError> {
    let _: v1::PromoteResponse = client.promote_with(v1::PromoteRequest::default()).await?;
    let _: v1::ReseedResponse = client.reseed_member(v1::ReseedRequest::default()).await?;
    let _: bool = client.end_connection("a", "127.0.0.1:1").await?;
    client.admit_member("a").await
}

async fn resync(client: &Client) -> Result<v1::ResyncSubscriptionResponse, CallError> {
    client.resync_subscription(v1::ResyncSubscriptionRequest::default()).await
}

fn accessors(lock: &Lock, scan: &Scan) {
    let _: Option<u64> = lock.revision();
    let _: &Bytes = scan.start();
}
