//! Applies `--timeout` to a command as a whole.
//!
//! The client limits single calls. But a command may ask each node only once, make many calls, or make one that takes hours. With
//! `--timeout`, such a command first waits for a node, and it ends when no node has answered for that time.

use std::time::Duration;

use tokio::sync::SetOnce;
use understudy_client::Client;

use crate::args::Global;
use crate::command_line::Handling;
use crate::connect;
use crate::exit::Exit;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// The calls have deadlines, and must not be cancelled: they report whether they have written, or go on after an outage.
    Calls,
    /// The command waits for a node, and then goes on through every outage.
    Start,
    /// The command waits for a node, and is cancelled when none has answered for the time. This is the usual choice.
    Whole,
}

pub struct Timeout {
    scope: Scope,
    /// The limit for a command with a [`Handling::search_time`].
    listing_max: Option<Duration>,
    /// Stays empty for a command that works without a cluster.
    watched: SetOnce<Client>,
}

impl Timeout {
    pub fn new(global: &Global, handling: &Handling) -> Self {
        let scope = if global.timeout.is_some() { handling.scope } else { Scope::Calls };
        let listing_max =
            global.timeout.zip(handling.search_time).map(|(timeout, search_time)| timeout.0 + search_time);
        Self { scope, listing_max, watched: SetOnce::new() }
    }

    pub async fn connect(&self, global: &Global) -> anyhow::Result<Client> {
        let client = connect::client(global).await?;
        if self.scope != Scope::Calls {
            client.wait_for_any_node().await?;
        }
        if self.scope == Scope::Whole {
            self.watched.set(client.clone()).ok();
        }
        Ok(client)
    }

    pub async fn limit(&self, command: impl Future<Output = anyhow::Result<Exit>>) -> anyhow::Result<Exit> {
        let unreachable = async {
            let client = self.watched.wait().await.clone();
            // The command may block its own task on a prompt or a full pipe, which must not look like a silent cluster.
            tokio::spawn(async move { client.until_unreachable().await }).await
        };
        tokio::select! {
            biased;
            outcome = command => outcome,
            error = unreachable => Err(anyhow::Error::from(error?).context("the command has not finished")),
            () = tokio::time::sleep(self.listing_max.unwrap_or_default()), if self.listing_max.is_some() => {
                anyhow::bail!("the backups were not listed in time; check the repository, or raise --timeout")
            }
        }
    }
}
