//! Tells nodes that are down or frozen from nodes that work on a long call.

use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::time::{sleep, timeout};

use crate::admin::PAUSE;
use crate::admin::preferred::StatusError;
use crate::client::Client;
use crate::transport::classify::{denial, describe};

/// The pause before each probe. A short call therefore causes none, and a call with a deadline reports its own error first.
const PROBE_INTERVAL: Duration = Duration::from_millis(250);

impl Client {
    /// Waits until any known node answers, even with a refusal.
    ///
    /// # Errors
    /// [`StatusError::NoAnswer`] after [`crate::Options::deadline`].
    pub async fn wait_for_any_node(&self) -> Result<(), StatusError> {
        let addresses = self.nodes().addresses();
        let mut probes = FuturesUnordered::new();
        for address in &addresses {
            probes.push(self.wait_for_node(address));
        }

        let mut whys = Vec::new();
        while let Some(outcome) = probes.next().await {
            let Err(why) = outcome else { return Ok(()) };
            whys.push(why);
        }
        whys.sort();
        Err(StatusError::NoAnswer { why: whys.join("; ") })
    }

    /// Returns when no node has answered for [`crate::Options::deadline`]. Race it with work that has no deadline as a whole,
    /// such as a backup or a series of calls.
    pub async fn until_unreachable(&self) -> StatusError {
        loop {
            sleep(PROBE_INTERVAL).await;
            if let Err(error) = self.wait_for_any_node().await {
                return error;
            }
        }
    }

    /// Like [`Self::until_unreachable`], for one node.
    pub(crate) async fn until_silent(&self, address: &str) -> String {
        loop {
            sleep(PROBE_INTERVAL).await;
            if let Err(why) = self.wait_for_node(address).await {
                return why;
            }
        }
    }

    async fn wait_for_node(&self, address: &str) -> Result<(), String> {
        let link = self.nodes().link(address).map_err(|error| error.to_string())?;
        let limit = self.options().deadline;
        let mut why = format!("no answer within {limit:?}");

        let answered = async {
            while let Err(status) = link.probe().await {
                // Wrong TLS settings are an answer, which the next call explains.
                if denial(address, &status).is_some() {
                    return;
                }
                why = describe(&status);
                sleep(PAUSE).await;
            }
        };
        let outcome = timeout(limit, answered).await;
        outcome.map_err(|_| format!("{address}: {why}"))
    }
}
