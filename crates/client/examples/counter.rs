// Increments a counter exactly once for each name, and prints the value that the name got.
//
// cargo run -p understudy-client --example counter -- HOST:PORT,HOST:PORT,HOST:PORT NAME...

use std::error::Error;

use understudy_client::{Client, ClientError, Commit, Options};

type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

/// Adds 1 once for `call`, however often this function runs, and returns the new value.
pub async fn increment(client: &Client, call: &str) -> Result<u64> {
    let receipt = format!("receipt/{call}");
    loop {
        if let Some(found) = client.get(receipt.clone()).await?.found {
            return Ok(str::from_utf8(&found.value)?.parse()?);
        }
        let commit = Commit::new().if_absent(receipt.clone());
        let (value, commit) = match client.get("counter").await?.found {
            Some(found) => {
                let old: u64 = str::from_utf8(&found.value)?.parse()?;
                (old + 1, commit.if_version("counter", found.version))
            }
            None => (1, commit.if_absent("counter")),
        };
        let commit = commit.put("counter", value.to_string()).put(receipt.clone(), value.to_string());
        match client.commit(commit).await {
            Ok(_) => return Ok(value),
            // The receipt tells whether the commit took effect, and prevents a second one.
            Err(ClientError::Aborted { .. } | ClientError::Unknown { .. }) => {}
            Err(error) => return Err(error.into()),
        }
    }
}

#[tokio::main]
async fn main() -> Result<()> {
    let mut arguments = std::env::args().skip(1);
    let endpoints = arguments.next().ok_or("usage: counter HOST:PORT,HOST:PORT,HOST:PORT NAME...")?;
    let client = Client::connect(endpoints.split(','), Options::default()).await?;
    for call in arguments {
        println!("{}", increment(&client, &call).await?);
    }
    Ok(())
}
