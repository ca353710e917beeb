//! Clients that transfer money between accounts, and clients that scan all accounts.
//!
//! A transfer client reads two accounts and commits their new balances under the precondition that neither account has
//! changed since. A scan client reads all accounts: from the primary with a linearizable read, or from a given node
//! with an eventual read. Every scan must have the same total; [`crate::ledger`] checks this.

use std::time::Duration;

use tokio::time::Instant;
use tonic::Status;
use understudy_api::v1;
use understudy_types::Position;

use crate::history::{Consistency, Expected, WriteOutcome};
use crate::ledger::{Holding, OPENING, OPENING_BALANCE, Snapshot, Transfer};
use crate::node_client::{NodeClient, put_request, random_request_id, refusal};
use crate::recorder::{Recorder, wire_consistency};
use crate::workload::{OPERATION_TIMEOUT, RETRY_PAUSE, Session, precondition};

const PREFIX: &str = "account/";
/// The first key after all accounts.
const AFTER: &str = "account0";
/// The largest amount of a transfer.
const AMOUNT_MAX: u64 = 10;
/// The pause of a client between two scans, which are larger than other reads.
const COUNT_PAUSE: Duration = Duration::from_millis(20);

fn account(number: usize) -> String {
    format!("{PREFIX}{number}")
}

fn holding(account: &str, value: &[u8], version: Position) -> Holding {
    let value = String::from_utf8_lossy(value);
    let (balance, last_transfer) = value.split_once(':').unwrap_or_default();
    // A malformed value gets a balance that makes the total wrong.
    let balance = balance.parse().unwrap_or(i64::MIN / 1_000);
    Holding { account: account.to_owned(), balance, last_transfer: last_transfer.to_owned(), version }
}

/// Reads all accounts from a node without recording the snapshot.
pub async fn count(
    recorder: &Recorder,
    node: &str,
    client: &NodeClient,
    consistency: Consistency,
) -> Result<Snapshot, Status> {
    let invoked = recorder.now();
    let (entries, position) =
        client.scan_at(PREFIX.as_bytes(), AFTER.as_bytes(), wire_consistency(consistency)).await?;
    let one = |entry: &v1::Entry| {
        let version = entry.version.map(Position::from).unwrap_or_default();
        holding(&String::from_utf8_lossy(&entry.key), &entry.value, version)
    };
    let (returned, node, complete) = (recorder.now(), node.to_owned(), true);
    let holdings = entries.iter().map(one).collect();
    Ok(Snapshot { invoked, returned, node, consistency, read_position: position, holdings, complete })
}

impl Session {
    /// Creates the accounts unless they exist.
    pub(crate) async fn open_accounts(&mut self, accounts: usize) {
        let mut request = v1::CommitRequest {
            request_id: random_request_id().to_vec().into(),
            durability: v1::Durability::On.into(),
            ..v1::CommitRequest::default()
        };
        for number in 0..accounts {
            let value = format!("{OPENING_BALANCE}:{OPENING}");
            request.operations.extend(put_request([0; 16], account(number).as_bytes(), value.as_bytes()).operations);
        }
        request.preconditions.extend(precondition(&account(0), Expected::Absent));
        // The outcome does not matter: transfers start as soon as the accounts exist.
        self.outcome_of(request).await;
    }

    pub(crate) async fn transfer_forever(mut self, accounts: usize) {
        while self.should_run() {
            let id = self.value();
            let from = (self.number + self.sequence as usize) % accounts;
            let to = (from + 1 + self.sequence as usize / accounts % (accounts - 1)) % accounts;
            if let (Some(giver), Some(getter)) = (self.read_account(from).await, self.read_account(to).await) {
                let amount = i64::try_from(1 + self.sequence % AMOUNT_MAX).unwrap_or(1).min(giver.balance);
                self.transfer(id, [giver, getter], amount).await;
            }
            self.rest().await;
        }
    }

    async fn transfer(&mut self, id: String, before: [Holding; 2], amount: i64) {
        let mut request = put_request(random_request_id(), &[], &[]);
        request.operations.clear();
        for (holding, change) in before.iter().zip([-amount, amount]) {
            let value = format!("{}:{id}", holding.balance + change);
            request.operations.extend(put_request([0; 16], holding.account.as_bytes(), value.as_bytes()).operations);
            request.preconditions.extend(precondition(&holding.account, Expected::Version(holding.version)));
        }
        let invoked = self.recorder.now();
        let outcome: WriteOutcome = self.outcome_of(request).await;
        let returned = self.recorder.now();
        let transfer = Transfer { invoked, returned, id, before, amount, outcome };
        self.recorder.with(|history| history.ledger.transfers.push(transfer));
    }

    /// Reads an account. Returns `None` if it does not exist or no node answered in time.
    async fn read_account(&mut self, number: usize) -> Option<Holding> {
        let account = account(number);
        let deadline = Instant::now() + OPERATION_TIMEOUT;
        while Instant::now() < deadline && self.should_run() {
            let (name, client) = &self.nodes[self.believed];
            let invoked = self.recorder.now();
            match client.get(account.as_bytes(), v1::Consistency::Linearizable).await {
                Ok(answer) => {
                    let version = answer.version.map(Position::from).unwrap_or_default();
                    let seen = answer.value.map(|value| holding(&account, &value, version));
                    let snapshot = Snapshot {
                        invoked,
                        returned: self.recorder.now(),
                        node: name.clone(),
                        consistency: Consistency::Linearizable,
                        read_position: answer.read_position.map(Position::from).unwrap_or_default(),
                        holdings: seen.iter().cloned().collect(),
                        complete: false,
                    };
                    self.recorder.with(|history| history.ledger.snapshots.push(snapshot));
                    return seen;
                }
                Err(status) => self.try_next_node(refusal(&status).as_ref()).await,
            }
        }
        None
    }

    /// Scans the accounts on the node `at` with eventual reads, or on the current primary with linearizable reads.
    pub(crate) async fn scan_accounts_forever(mut self, at: Option<usize>) {
        while self.should_run() {
            let consistency = at.map_or(Consistency::Linearizable, |_| Consistency::Eventual);
            let (name, client) = self.nodes[at.unwrap_or(self.believed)].clone();
            match count(&self.recorder, &name, &client, consistency).await {
                Ok(snapshot) => self.recorder.with(|history| history.ledger.snapshots.push(snapshot)),
                Err(status) if at.is_none() => self.try_next_node(refusal(&status).as_ref()).await,
                Err(_) => tokio::time::sleep(RETRY_PAUSE).await,
            }
            tokio::time::sleep(COUNT_PAUSE.max(self.next_pause())).await;
        }
    }
}
