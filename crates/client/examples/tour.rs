// Writes, reads and scans a few keys.
//
// cargo run -p understudy-client --example tour -- HOST:PORT,HOST:PORT,HOST:PORT

use std::error::Error;

use understudy_client::{Client, ClientError, Commit, DurabilityLevel, Options, ReadPreference, Scan};

pub async fn tour(endpoints: &str) -> Result<(), ClientError> {
    let client = Client::connect(endpoints.split(','), Options::default()).await?;
    let written = client.put("fruit/apple", "green").await?;
    let read = client.get("fruit/apple").await?;
    assert_eq!(read.found.expect("just written").value, "green");

    // Both puts or none, and only if nobody has changed the apple.
    let commit = Commit::new().put("fruit/apple", "red").put("fruit/plum", "blue");
    client.commit(commit.if_version("fruit/apple", written.position)).await?;
    let refused = client.commit(Commit::new().put("fruit/plum", "sour").if_absent("fruit/plum")).await;
    assert!(matches!(refused, Err(ClientError::Aborted { .. })));

    // Independent commits in one call, each with its own result.
    let commits = vec![Commit::new().put("fruit/fig", "ripe"), Commit::new().put("fruit/lime", "sour")];
    for result in client.commit_batch(commits).await? {
        result?;
    }

    // A session sees its own commits, also when a standby answers.
    let session = client.session().preference(ReadPreference::PreferStandby);
    session.commit(Commit::new().delete("fruit/fig").level(DurabilityLevel::RemoteWrite)).await?;
    assert_eq!(session.get("fruit/fig").await?.found, None);

    let mut scan = client.scan(Scan::prefix("fruit/")).await?;
    while let Some(entry) = scan.next().await {
        let entry = entry?;
        println!("{:?} = {:?}", entry.key, entry.value);
    }
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let endpoints = std::env::args().nth(1).ok_or("usage: tour HOST:PORT,HOST:PORT,HOST:PORT")?;
    Ok(tour(&endpoints).await?)
}
