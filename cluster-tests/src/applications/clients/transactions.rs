//! The clients that run and prepare random transactions.

use std::collections::BTreeSet;

use bytes::Bytes;
use understudy_api::v1::step::Step;
use understudy_api::v1::step_result::Result as Outcome;
use understudy_api::v1::{self, Durability};
use understudy_types::Position;

use super::{Client, Reply, position, request_id};
use crate::applications::generate::{self, Generator};
use crate::applications::replay::{Action, Answer, Call};
use crate::applications::{EXPIRING, MODELLED, Rule};
use crate::history::{Consistency, Nanos};
use crate::node_client::read_options;
use crate::recorder::wire_consistency;

/// Transactions that tell about the data, and both phases, must be durable at every level.
const LEVELS: [Durability; 4] = [Durability::Off, Durability::Local, Durability::On, Durability::RemoteApply];

impl Client {
    pub(super) async fn transact_forever(mut self) {
        while self.session.should_run() {
            let action = match self.random.pick(&[0, 0, 0, 0, 1, 2, 3]) {
                0 => Action::Txn(self.generator().writing()),
                1 => Action::Commit(self.generator().plain()),
                2 => Action::Read(self.generator().reading(), Consistency::Linearizable),
                _ => {
                    self.session.move_on();
                    Action::Read(self.generator().reading(), Consistency::Eventual)
                }
            };
            self.call(action).await;
            self.session.rest().await;
        }
    }

    pub(super) async fn prepare_forever(mut self) {
        while self.session.should_run() {
            let (global_id, txn) = (self.session.value(), self.generator().for_prepare());
            let answer = self.call(Action::Prepare { global_id: global_id.clone(), txn }).await;
            self.session.rest().await;
            let Some(answer) = answer.filter(|answer| answer.succeeded) else { continue };
            let Some(listed) = self.prepared().await else { return };
            // No other client prepares.
            if !listed.iter().map(|one| (&one.global_id, position(one.position))).eq([(&global_id, answer.position)]) {
                self.notice(
                    Rule::Listed,
                    format!("{global_id} is prepared at {}, but not in {listed:?}", answer.position),
                );
            }
            let commit = self.random.pick(&[true, true, false]);
            let finished = self.call(Action::Finish { global_id, commit }).await;
            if finished.is_some_and(|finished| finished.position.timeline > answer.position.timeline) {
                self.count("prepared over a failover");
            }
            self.session.rest().await;
        }
    }

    fn generator(&mut self) -> Generator<'_> {
        Generator { random: &mut self.random, recent: self.recent }
    }

    /// Sends and records a call. Some calls are sent again after a pause, in which the keys may change.
    pub(super) async fn call(&mut self, action: Action) -> Option<Answer> {
        let (id, level) = (request_id(), self.random.pick(&LEVELS));
        let (invoked, answer) = self.send(&action, id.clone(), level).await?;
        self.recent = answer.position;
        let mut call = Call { invoked, action, answer: answer.clone(), repeated: None };
        if call.commits() && self.session.should_run() && self.random.pick(&[true, false, false, false]) {
            self.session.rest().await;
            call.repeated = self.send(&call.action, id, level).await.map(|(_, answer)| answer);
        }
        self.session.recorder.with(|history| history.applications.calls.push(call));
        Some(answer)
    }

    /// Reads all keys at one position. Records those that the replay knows, and returns those with expiry.
    pub(super) async fn list(&mut self, consistency: Consistency) -> Option<(Position, BTreeSet<Bytes>)> {
        let read = |prefixes: &[&'static str]| {
            Action::Read(generate::always(prefixes.iter().copied().map(generate::list)), consistency)
        };
        let (invoked, mut answer) = self.send(&read(&[MODELLED, EXPIRING]), Bytes::new(), Durability::On).await?;
        let Some(Outcome::Range(expiring)) = answer.results.as_mut().and_then(|results| results.pop()?.result) else {
            self.notice(Rule::Results, format!("a list has no range: {answer:?}"));
            return None;
        };
        let listed = (answer.position, expiring.entries.into_iter().map(|entry| entry.key).collect());
        let call = Call { invoked, action: read(&[MODELLED]), answer, repeated: None };
        self.session.recorder.with(|history| history.applications.calls.push(call));
        Some(listed)
    }

    /// Returns the time of the first attempt, and the answer.
    async fn send(&mut self, action: &Action, request_id: Bytes, level: Durability) -> Option<(Nanos, Answer)> {
        let durability = level.into();
        let answered = match action.clone() {
            Action::Txn(txn) => {
                let request = v1::TxnRequest { request_id, txn: Some(txn), durability, options: None };
                self.insist(request, |node, request| async move { node.txn(request).await }).await.map(of_txn)
            }
            Action::Read(txn, consistency) => {
                let options = Some(read_options(wire_consistency(consistency)));
                let request = v1::TxnRequest { txn: Some(txn), options, ..v1::TxnRequest::default() };
                self.insist(request, |node, request| async move { node.txn(request).await }).await.map(of_txn)
            }
            Action::Commit(txn) => {
                // A failover may lose a plain commit at a lower level.
                let (operations, durability) = (txn.then.into_iter().map(operation).collect(), Durability::On.into());
                let request = v1::CommitRequest { request_id, operations, preconditions: Vec::new(), durability };
                self.insist(request, |node, request| async move { node.commit(request).await }).await.map(of_commit)
            }
            Action::Prepare { global_id, txn } => {
                let request = v1::PrepareRequest { request_id, global_id, txn: Some(txn), durability };
                self.insist(request, |node, request| async move { node.prepare(request).await }).await.map(of_txn)
            }
            Action::Finish { global_id, commit } => {
                let request = v1::FinishPreparedRequest { request_id, global_id, durability };
                let send = |node: crate::node_client::NodeClient, request| async move {
                    node.finish_prepared(request, commit).await
                };
                self.insist(request, send).await.map(of_commit)
            }
        };
        answered.ok()
    }
}

fn operation(step: v1::Step) -> v1::Operation {
    let operation = match step.step {
        Some(Step::Put(v1::PutStep { key, value, .. })) => v1::operation::Operation::Put(v1::Put { key, value }),
        Some(Step::Delete(v1::DeleteStep { key, .. })) => v1::operation::Operation::Delete(v1::Delete { key }),
        other => unreachable!("a plain commit has only puts and deletes, not {other:?}"),
    };
    v1::Operation { operation: Some(operation) }
}

fn of_txn(Reply { response, invoked, returned, .. }: Reply<v1::TxnResponse>) -> (Nanos, Answer) {
    let v1::TxnResponse { succeeded, already_done, .. } = response;
    let results = response.no_results_reason.is_empty().then_some(response.results);
    (invoked, Answer { returned, position: position(response.position), succeeded, results, already_done })
}

fn of_commit(Reply { response, invoked, returned, .. }: Reply<v1::CommitResponse>) -> (Nanos, Answer) {
    let (position, already_done) = (position(response.position), response.already_done);
    (invoked, Answer { returned, position, succeeded: true, results: None, already_done })
}
