//! What slots cost the commits of new keys.

use std::convert::Infallible;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use understudy_api::v1;
use understudy_client::{Client, Consumer};

use super::{NewKeys, keys};
use crate::applications::CLIENTS;
use crate::figures::Figures;
use crate::scratch::Scratch;
use crate::turns::{Comparison, Turns};

const CONFIRM_INTERVAL: Duration = Duration::from_millis(200);
/// The system id of a subscriber that is away. Its slot costs the most: the source remembers deletions for it, and looks for
/// one at each put of a new key.
const SUBSCRIBER: &str = "0123456789abcdef";

/// Compares commits without slots with commits beside an idle slot of each kind, and beside one slot that is consumed.
pub(super) async fn measure(scratch: &Scratch, turns: Turns) -> Result<[Comparison; 2]> {
    eprintln!("bench: puts without and with slots");
    let slot = |name: &str, keys| v1::CreateSlotRequest { name: name.to_owned(), keys, ..Default::default() };
    let of_subscriber = v1::CreateSlotRequest { subscriber: SUBSCRIBER.to_owned(), ..slot("subscriber", keys()) };
    let idle = vec![slot("physical", Vec::new()), slot("logical", keys()), of_subscriber];
    let sides = [Vec::new(), idle, vec![slot("consumed", keys())]];
    let (client, new_keys) = (scratch.clients.of(0), NewKeys::default());
    let measure = async |side: usize| {
        for slot in &sides[side] {
            client.create_slot(slot.clone()).await?;
        }
        let puts = new_keys.put(scratch, CLIENTS, turns.window);
        let figures = if side == 2 { while_consumed(client, &sides[side][0].name, puts).await? } else { puts.await? };
        for v1::CreateSlotRequest { name, .. } in &sides[side] {
            let request = v1::DropSlotRequest { name: name.clone(), consumer: name.clone(), ..Default::default() };
            client.drop_slot(request).await?;
        }
        Ok(figures)
    };
    let [none, idle, consumed] = turns.take(measure).await?;
    Ok([Comparison::new(&none, &idle), Comparison::new(&none, &consumed)])
}

async fn while_consumed(client: &Client, name: &str, puts: impl Future<Output = Result<Figures>>) -> Result<Figures> {
    let request = v1::ConsumeRequest { name: name.to_owned(), consumer: name.to_owned(), ..Default::default() };
    let (consumer, mut commits) = (client.consume(request).await?, 0);
    let figures = tokio::select! {
        figures = puts => figures?,
        Err(error) = consume(consumer, &mut commits) => return Err(error),
    };
    // A consumer that falls behind would make the commits look cheap.
    ensure!(commits >= figures.count, "the consumer got only {commits} of {} commits", figures.count);
    Ok(figures)
}

async fn consume(mut consumer: Consumer, commits: &mut usize) -> Result<Infallible> {
    let mut confirmed = Instant::now();
    loop {
        *commits += consumer.next().await?.commits.len();
        if confirmed.elapsed() >= CONFIRM_INTERVAL {
            consumer.confirm(consumer.position()).await?;
            confirmed = Instant::now();
        }
    }
}
