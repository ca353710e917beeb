//! A batch reader and a slow scan of the keys of the [batch job](super::batch_job), beside the other clients.

use std::time::Duration;

use tokio::time::{sleep, timeout};
use understudy_api::error::Reason;
use understudy_api::v1;
use understudy_api::v1::step::Step;
use understudy_api::v1::step_result::Result as StepResult;

use super::Client;
use super::batch_job::{KEYS, PAUSES, PREFIX, VALUE};
use crate::applications::{Rule, generate};
use crate::node_client::entries_of;
use crate::node_client::{NodeClient, read_options, refusal};

const KEYS_PER_BATCH: usize = 500;
/// Long enough for the node to take the scan for idle.
const SCAN_PAUSE: Duration = Duration::from_secs(2);
/// A scan is given up after this time without a page, because its node may be frozen or cut off.
const PAGE_WAIT: Duration = Duration::from_secs(5);
/// The first key after those with [`PREFIX`].
const END: &str = "batch-job0";

impl Client {
    pub(super) async fn read_batches_forever(mut self) {
        while self.session.should_run() {
            let keys = Vec::from_iter((0..KEYS_PER_BATCH).map(|_| format!("{PREFIX}{}", self.random.below(KEYS))));
            let gets = keys.iter().map(|key| Step::Get(v1::GetStep { key: key.clone().into() }));
            let request = v1::TxnRequest { txn: Some(generate::always(gets)), ..Default::default() };
            // A violation would print the whole request.
            let sent = self.insist("a batch of reads", move |node, _| {
                let request = request.clone();
                async move { node.txn(request).await }
            });
            let Ok(reply) = sent.await else { return };

            let is_of_key = |(result, key): (&v1::StepResult, &String)| match &result.result {
                Some(StepResult::Get(get)) => get.entry.iter().all(|it| it.key == *key && it.value == VALUE[..]),
                Some(_) | None => false,
            };
            let results = &reply.response.results;
            if results.len() != keys.len() || !results.iter().zip(&keys).all(is_of_key) {
                self.notice(Rule::Results, "a batch of reads has other entries than it has asked for".to_owned());
            }
            self.count("batch of reads");
            sleep(self.session.pause * PAUSES).await;
        }
    }

    pub(super) async fn scan_slowly_forever(mut self) {
        while self.session.should_run() {
            let (name, node) = self.session.nodes[self.random.below(self.session.nodes.len())].clone();
            if self.scan_slowly(&name, &node).await.is_some() {
                self.count("slow scan");
            }
            sleep(self.session.pause * PAUSES).await;
        }
    }

    /// `None` if a fault has ended the scan. A scan that ends without an error must have each key once.
    async fn scan_slowly(&self, name: &str, node: &NodeClient) -> Option<()> {
        let options = Some(read_options(v1::Consistency::Eventual));
        let request = v1::ScanRequest { start: PREFIX.into(), end: END.into(), options, ..Default::default() };
        let mut pages = node.unbuffered_scan(request).await.ok()?;

        let mut keys = Vec::new();
        let mut position = None;
        loop {
            let page = match timeout(PAGE_WAIT, pages.message()).await.ok()? {
                Ok(Some(page)) => page,
                Ok(None) => break,
                Err(status) => {
                    if refusal(&status).is_some_and(|error| error.reason == Reason::ScanExpired) {
                        self.notice(Rule::Answered, format!("{name} has ended a slow scan: {}", status.message()));
                    }
                    return None;
                }
            };
            let is_first = std::mem::replace(&mut position, page.read_position).is_none();
            keys.extend(entries_of(page).expect("a valid page").into_iter().map(|entry| entry.key));
            if is_first {
                sleep(SCAN_PAUSE).await;
            }
        }

        let options = Some(v1::ReadOptions { at: position, ..read_options(v1::Consistency::At) });
        let count = node.count(v1::CountRequest { keys: Some(generate::prefix(PREFIX)), options }).await.ok()?.count;
        if keys.len() as u64 != count || !keys.is_sorted_by(|earlier, later| earlier < later) {
            let text = format!("a slow scan at {name} has {} of {count} keys, or another order", keys.len());
            self.notice(Rule::Results, text);
        }
        Some(())
    }
}
