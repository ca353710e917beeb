// Increments a counter exactly once for each name, and prints the value that the name got.
//
// cargo run -p understudy-client --example counter -- HOST:PORT,HOST:PORT,HOST:PORT NAME...

use std::error::Error;

use understudy_client::{Client, ClientError, Options};

type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

/// Adds 1 once for `call`, however often this function runs, and returns the new value.
pub async fn increment(client: &Client, call: &str) -> Result<u64> {
    let receipt = format!("receipt/{call}");
    let number = |value: &[u8]| -> Result<u64> { Ok(str::from_utf8(value)?.parse()?) };
    loop {
        let counted = client.transact(async |tx| {
            if let Some(value) = tx.get(receipt.clone()).await? {
                return number(&value);
            }
            let value = number(&tx.get("counter").await?.unwrap_or("0".into()))? + 1;
            tx.put("counter", value.to_string());
            tx.put(receipt.clone(), value.to_string());
            Ok(value)
        });
        match counted.await {
            // The receipt tells whether the commit took effect, and prevents a second one.
            Err(error) if matches!(error.downcast_ref(), Some(ClientError::Unknown { .. })) => {}
            result => return result,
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
