//! The physical slot of `wal receive --slot`. The WAL comes from any node; the slot is held and confirmed at the primary.

use std::convert::Infallible;
use std::time::Duration;

use tokio::sync::watch;
use understudy_api::v1;
use understudy_client::{CallError, Client, Consumer};
use understudy_types::{Lsn, Position, ReplicationName, SystemId, WatchExt, command_for};

use crate::exit::UsageError;
use crate::output::print_note;

/// How long the last confirmation may delay the end of the command.
const LAST_CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);

/// No other consumer can use the slot until this is dropped.
pub struct HeldSlot {
    consumer: Consumer,
    /// The highest position that the primary was told.
    confirmed: Lsn,
}

impl HeldSlot {
    pub async fn take(client: &Client, name: &ReplicationName, system_id: SystemId) -> anyhow::Result<Self> {
        let request =
            v1::ConsumeRequest { name: name.to_string(), system_id: system_id.to_string(), ..Default::default() };
        let consumer = client.consume(request).await?;
        if consumer.start().kind() != v1::SlotKind::Physical {
            let message = format!(
                "slot {name} is logical, and wal receive needs a physical one: {}",
                command_for(system_id, "slot create NAME --physical")
            );
            return Err(UsageError(message).into());
        }
        Ok(Self { confirmed: consumer.position().lsn, consumer })
    }

    /// The cluster keeps the WAL after this LSN.
    pub fn confirmed(&self) -> Lsn {
        self.confirmed
    }

    /// Holds the slot over failovers, and confirms the end of the copy as it is `flushed`. Ends only if the primary refuses
    /// something, for example because the slot is lost.
    pub async fn hold(&mut self, flushed: &watch::Sender<Option<Position>>) -> Result<Infallible, CallError> {
        loop {
            let outcome = match self.consumer.next().await {
                Ok(_) => self.confirm(flushed.get()).await,
                Err(error) => Err(error),
            };
            match outcome {
                Err(error) if !error.is_transient() => return Err(error),
                // The copy reports it if the cluster is unavailable.
                Err(_) | Ok(()) => {}
            }
        }
    }

    /// Confirms the final `end` of the copy. Without that, the cluster only keeps a little more WAL.
    pub async fn release(mut self, end: Option<Position>) {
        let why = match tokio::time::timeout(LAST_CONFIRM_TIMEOUT, self.confirm(end)).await {
            Ok(Ok(())) => return,
            Ok(Err(error)) => error.to_string(),
            Err(_) => "the primary has not answered".to_owned(),
        };
        print_note(format!("the end of the copy was not confirmed to the slot: {why}"));
    }

    async fn confirm(&mut self, end: Option<Position>) -> Result<(), CallError> {
        if let Some(end) = end.filter(|end| end.lsn > self.confirmed) {
            self.consumer.confirm(end).await?;
            self.confirmed = end.lsn;
        }
        Ok(())
    }
}
