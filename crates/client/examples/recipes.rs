// Transactions, watches, slots, leases, locks, elections and two-phase commit, each in a few lines.
//
// cargo run -p understudy-client --example recipes -- HOST:PORT,HOST:PORT,HOST:PORT

use std::error::Error;
use std::time::Duration;

use understudy_client::{Client, ClientError, Compare, Keys, Options, Relation, Scan, Step, Txn, Watch, v1};

type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

async fn sell(client: &Client) -> Result<()> {
    client.increment("stock", 3).await?;
    let sale = Txn::new()
        .when(Compare::number("stock", Relation::Greater, 0))
        .then(Step::increment("stock", -1))
        .then(Step::put("jobs/ship", "1 piece"))
        .otherwise(Step::increment("missed", 1));
    let outcome = client.txn(sale).await?;
    println!("sold: {}, {:?}", outcome.succeeded, outcome.results);
    Ok(())
}

async fn take_job(client: &Client) -> Result<()> {
    let job = client.transact(async |tx| {
        let Some((key, job)) = tx.scan(Scan::prefix("jobs/").limit(1)).await?.pop() else { return Ok(None) };
        tx.delete(key);
        tx.put("running", job.clone());
        Ok::<_, ClientError>(Some(job))
    });
    println!("took {:?}", job.await?);
    Ok(())
}

async fn follow(client: &Client) -> Result<()> {
    let read = client.get("config").await?;
    let mut watch = client.watch(Watch::new("config").and(Keys::prefix("config/")).after(read.position)).await?;
    client.put("config/color", "blue").await?;
    if let Some(event) = watch.next().await.transpose()? {
        println!("{:?} at {}", event.changes, event.position);
    }
    Ok(())
}

async fn index(client: &Client) -> Result<()> {
    let keys = vec![Keys::prefix("docs/").into()];
    client.create_slot(v1::CreateSlotRequest { name: "search".into(), keys, ..Default::default() }).await?;
    client.put("docs/intro", "hello").await?;
    let mut consumer = client.consume(v1::ConsumeRequest { name: "search".into(), ..Default::default() }).await?;
    for commit in consumer.next().await?.commits {
        println!("{:?}", commit.changes);
    }
    consumer.confirm_later();
    consumer.close().await?;
    client.drop_slot(v1::DropSlotRequest { name: "search".into(), ..Default::default() }).await?;
    Ok(())
}

async fn register(client: &Client) -> Result<()> {
    let lease = client.hold_lease(Duration::from_secs(10)).await?;
    client.txn(Txn::new().then(Step::put("workers/7", "10.0.0.7").lease(lease.id()))).await?;
    lease.revoke().await?;
    Ok(())
}

async fn report(client: &Client) -> Result<()> {
    let lock = client.lock("locks/report", Duration::from_secs(10)).await?;
    let write = Txn::new().when(lock.guard()).then(Step::put("report", "done"));
    tokio::select! {
        outcome = client.txn(write) => println!("written by holder {}: {}", lock.token(), outcome?.succeeded),
        () = lock.lost() => println!("the lock may be lost"),
    }
    lock.unlock().await?;
    Ok(())
}

async fn lead(client: &Client) -> Result<()> {
    let election = client.election("scheduler");
    let leadership = election.campaign("10.0.0.7:80", Duration::from_secs(10)).await?;
    println!("the leader is {:?}", election.leader().await?);
    leadership.resign().await?;
    Ok(())
}

async fn prepare(client: &Client) -> Result<()> {
    let id = "transfer-17".parse()?;
    let debit = Txn::new().when(Compare::number("stock", Relation::Greater, 0)).then(Step::increment("stock", -1));
    if client.prepare(&id, debit).await?.succeeded {
        client.commit_prepared(&id).await?;
    }
    Ok(())
}

pub async fn recipes(client: &Client) -> Result<()> {
    sell(client).await?;
    take_job(client).await?;
    follow(client).await?;
    index(client).await?;
    register(client).await?;
    report(client).await?;
    lead(client).await?;
    prepare(client).await
}

#[tokio::main]
async fn main() -> Result<()> {
    let endpoints = std::env::args().nth(1).ok_or("usage: recipes HOST:PORT,HOST:PORT,HOST:PORT")?;
    recipes(&Client::connect(endpoints.split(','), Options::default()).await?).await
}
