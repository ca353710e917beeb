//! The items of 0.7.0: many keys in one read, tuples, more steps of `transact`, consumers that end in order, and votes.

use bytes::Bytes;
use understudy_client::{
    CallError, Client, ClientError, Keys, ManyValues, Position, ReadOptions, Scan, Step, TransactOptions, Transaction,
    tuples, v1,
};
use understudy_types::SessionToken;

use super::{SECOND, is};

async fn many_keys(client: &Client) -> Result<(), ClientError> {
    is::debug::<ManyValues>();
    has_fields!(ManyValues { values: Vec<Option<Bytes>>, position: Position, token: Option<SessionToken> });

    let _: ManyValues = client.get_many(["a", "b"], ReadOptions::default()).await?;
    let _: ManyValues = client.session().get_many(vec![String::new()]).await?;
    Ok(())
}

async fn transact(tx: &mut Transaction) -> Result<TransactOptions, ClientError> {
    let _: Vec<Option<Bytes>> = tx.get_many(["a", "b"]).await?;
    tx.delete_range(Keys::prefix("a"));
    tx.increment("a", 1_i64);
    tx.increment_step(Step::increment("a", 1));
    Ok(TransactOptions::new().resolve_for(SECOND))
}

fn keys_from_tuples() -> Result<(String, i64), tuples::PackError> {
    let _range: Scan = tuples::range(&("order",));
    let key: Bytes = tuples::pack(&("order", 17));
    tuples::unpack(&key)
}

async fn consume(client: &Client) -> Result<(), CallError> {
    let mut consumer = client.consume(v1::ConsumeRequest::default()).await?;
    consumer.confirm_later();
    consumer.close().await
}

async fn operations(client: &Client) -> Result<(), ClientError> {
    let _: u32 = client.set_vote("a", true).await?;
    let _: v1::UnfenceResponse = client.unfence_with(v1::UnfenceRequest::default()).await?;
    Ok(())
}
