//! The released items for transactions, two-phase commit, and the details of keys.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use understudy_client::{
    Client, ClientError, CommitOutcome, Compare, Counted, DeleteRangeStep, DeleteStep, Deleted, DurabilityLevel,
    Finish, GlobalId, IncrementStep, Item, KeyInfo, Keys, LeaseId, Lsn, Position, Prepared, PutStep, RangeStep, Read,
    ReadOptions, Relation, RequestId, Scan, Session, SessionToken, Step, StepResult, TransactOptions, Transacted,
    Transaction, Txn, TxnOutcome, v1,
};

use super::{POSITION, REQUEST_ID, SECOND, is};

fn traits() {
    is::value::<(Txn, Compare, Step, RangeStep, PutStep, DeleteStep, DeleteRangeStep, IncrementStep)>();
    is::exact::<(Keys, Item, Counted, Deleted, TxnOutcome, StepResult, Transacted<u8>, Finish, Prepared)>();
    is::copy::<(KeyInfo, Relation, TransactOptions)>();
    is::default::<(Txn, TransactOptions)>();
    is::send::<Transaction>();
    is::id::<GlobalId>();
}

fn keys() -> v1::Keys {
    let _: [Keys; 5] =
        ["a".into(), String::new().into(), b"a".as_slice().into(), vec![0_u8].into(), Bytes::new().into()];
    let _: [Keys; 2] = [Keys::prefix("a"), Keys::range("a", "b")];
    Keys::key("a").into()
}

fn compares(lease: LeaseId) -> [Compare; 9] {
    [
        Compare::exists("a"),
        Compare::absent(Keys::prefix("a")),
        Compare::value("a", Relation::Equal, "1"),
        Compare::number("a", Relation::NotEqual, 1_i64),
        Compare::version("a", Relation::Less, POSITION),
        Compare::created_lsn("a", Relation::LessOrEqual, Lsn::new(1)),
        Compare::write_count("a", Relation::Greater, 1_u64),
        Compare::lease("a", Relation::Equal, lease),
        Compare::key_count("a", Relation::GreaterOrEqual, 1_u64),
    ]
}

fn steps(lease: LeaseId) -> [Step; 9] {
    let range: RangeStep = Step::range("a").limit(1_u64).reverse().keys_only();
    let put: PutStep = Step::put("a", "1").ttl(SECOND).lease(lease).keep_expiry().previous();
    let delete: DeleteStep = Step::delete("a").previous();
    let delete_range: DeleteRangeStep = Step::delete_range("a").limit(1_u64).previous();
    let increment: IncrementStep = Step::increment("a", 1_i64).ttl(SECOND);

    [
        Step::get("a"),
        Step::count("a"),
        Step::txn(Txn::new()),
        Txn::from(v1::Txn::default()).into(),
        range.into(),
        put.into(),
        delete.into(),
        delete_range.into(),
        increment.into(),
    ]
}

fn results(result: &StepResult) -> &[Item] {
    let _: [StepResult; 2] = [StepResult::Get(None::<Item>), StepResult::Increment(1_i64)];

    if let StepResult::Range { items, count, more, .. } = result {
        let _: (&Vec<Item>, &u64, &bool) = (items, count, more);
    }
    if let StepResult::Put { previous, .. } = result {
        let _: &Option<Item> = previous;
    }
    if let StepResult::Delete { deleted, previous, next, .. } = result {
        let _: (&u64, &Vec<Item>, &Option<Bytes>) = (deleted, previous, next);
    }
    if let StepResult::Txn { succeeded, results, .. } = result {
        let _: (&bool, &Vec<StepResult>) = (succeeded, results);
    }

    result.items()
}

fn fields() {
    has_fields!(KeyInfo { created_lsn: Lsn, write_count: u64, lease: Option<LeaseId>, ttl: Option<Duration> });
    has_fields!(Item { key: Bytes, value: Bytes, version: Position, info: Option<KeyInfo> });
    has_fields!(Counted { count: u64, position: Position, token: Option<SessionToken> });
    has_fields!(Deleted { count: u64, position: Position, token: Option<SessionToken> });
    has_fields!(TxnOutcome { succeeded: bool, results: Vec<StepResult>, results_expired: bool, position: Position });
    has_fields!(TxnOutcome { token: Option<SessionToken>, already_done: bool, request_id: RequestId });
    has_fields!(Transacted<u8> { value: u8, position: Position, token: Option<SessionToken>, runs: u32 });
    has_fields!(Prepared { global_id: GlobalId, user: String, position: Position, time: SystemTime });
    has_fields!(Prepared { age: Duration, writes: u64, reads: u64 });
}

async fn calls(client: &Client, session: &Session) -> Result<(), ClientError> {
    let _: TxnOutcome = client.txn(Txn::new()).await?;
    let _: i64 = client.increment("a", 1_i64).await?;
    let _: TxnOutcome = client.put_with_ttl("a", "1", SECOND).await?;
    let _: Deleted = client.delete_prefix("a").await?;
    let _: Deleted = client.delete_range(Keys::range("a", "b")).await?;
    let _: Counted = client.count("a", ReadOptions::default()).await?;
    let _: (Read, Option<KeyInfo>) = client.read_with_info("a", ReadOptions::default()).await?;

    let scan: Scan = Scan::all().reverse().keys_only();
    let _: &Bytes = scan.end();
    let _: Option<Result<Item, ClientError>> = client.scan(scan).await?.next_item().await;

    let _: TxnOutcome = session.txn(Txn::new()).await?;
    let _: Counted = session.count("a").await?;
    let _: (Read, Option<KeyInfo>) = session.get_with_info("a").await?;
    Ok(())
}

/// The body of a transaction may have its own error type.
async fn bodies(client: &Client, session: &Session, lease: LeaseId) -> Result<(), Box<dyn std::error::Error>> {
    let body = async move |transaction: &mut Transaction| -> Result<u8, Box<dyn std::error::Error>> {
        let _: Option<Bytes> = transaction.get("a").await?;
        let _: Vec<(Bytes, Bytes)> = transaction.scan(Scan::all()).await?;
        transaction.put("a", "1");
        transaction.put_with_ttl("a", "1", SECOND);
        transaction.put_with_lease("a", "1", lease);
        transaction.delete("a");
        transaction.require(Compare::exists("a"));
        Ok(1)
    };

    let options: TransactOptions = TransactOptions::new().level(DurabilityLevel::On).deadline(SECOND);
    let _: u8 = client.transact(body).await?;
    let _: u8 = session.transact(body).await?;
    let _: Transacted<u8> = client.transact_with(options, body).await?;
    Ok(())
}

async fn two_phases(client: &Client, id: &GlobalId) -> Result<(), ClientError> {
    let _: &str = id.as_str();
    let _: usize = GlobalId::BYTES_MAX;
    let _: TxnOutcome = client.prepare(id, Txn::new()).await?;
    let _: Vec<Prepared> = client.prepared().await?;
    let _: CommitOutcome = client.commit_prepared(id).await?;
    let _: CommitOutcome = client.rollback_prepared(id).await?;

    let finish: Finish = Finish::commit(id).level(DurabilityLevel::On).request_id(REQUEST_ID).deadline(SECOND);
    let _: CommitOutcome = client.finish_prepared(finish).await?;
    let _: CommitOutcome = client.finish_prepared(Finish::rollback(id)).await?;
    Ok(())
}

fn spawned(client: Client, id: GlobalId) -> tokio::task::JoinHandle<Result<(), ClientError>> {
    tokio::spawn(async move {
        calls(&client, &client.session()).await?;
        two_phases(&client, &id).await
    })
}

#[test]
fn the_builder_of_transactions_means_the_same() {
    let reading = Txn::new().when(Compare::exists("a")).then(Step::get("a")).read(ReadOptions::default());
    assert!(!reading.can_write());

    let writing = reading.otherwise(Step::put("a", "1")).level(DurabilityLevel::On).deadline(SECOND);
    assert!(writing.can_write());
    assert_eq!(writing.request_id(REQUEST_ID).id(), REQUEST_ID);
}
