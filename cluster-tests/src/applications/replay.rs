//! Replays all transactions in the order of their LSNs, and compares the results with the answers.

use std::collections::BTreeMap;

use understudy_api::v1;
use understudy_types::Position;

use super::model::{self, Effect, State};
use super::{Rule, Violation};
use crate::checker::{Floor, on_chain};
use crate::history::{Consistency, History, Nanos};

/// The lowest value of the setting `history_retention`.
const RETENTION_MIN: Nanos = 1_000_000_000;

#[derive(Debug, Clone, PartialEq)]
pub enum Action {
    Txn(v1::Txn),
    /// Puts and deletes, sent with `Kv.Commit`.
    Commit(v1::Txn),
    /// A transaction in which no step writes.
    Read(v1::Txn, Consistency),
    Prepare {
        global_id: String,
        txn: v1::Txn,
    },
    Finish {
        global_id: String,
        commit: bool,
    },
}

#[derive(Debug, Clone, PartialEq)]
pub struct Call {
    /// When the client sent the first attempt.
    pub invoked: Nanos,
    pub action: Action,
    pub answer: Answer,
    /// The answer to the same request, which the client sent again after it had the first answer.
    pub repeated: Option<Answer>,
}

#[derive(Debug, Clone, PartialEq)]
pub struct Answer {
    pub returned: Nanos,
    pub position: Position,
    pub succeeded: bool,
    /// `None` if the call returns none, or if they have expired.
    pub results: Option<Vec<v1::StepResult>>,
    pub already_done: bool,
}

/// A commit of the replay.
#[derive(Debug, Clone)]
pub struct Commit {
    pub position: Position,
    /// By key, each with the previous entry.
    pub changes: Vec<v1::Change>,
    after: State,
}

impl Call {
    pub fn commits(&self) -> bool {
        !matches!(self.action, Action::Read(..))
    }

    /// Whether every later operation must see what the call has seen.
    pub fn is_linearizable(&self) -> bool {
        !matches!(self.action, Action::Read(_, Consistency::Eventual))
    }
}

/// Returns the commits in order.
pub fn check(history: &History, violations: &mut Vec<Violation>) -> Vec<Commit> {
    check_positions(history, violations);
    let (mut writes, reads): (Vec<&Call>, Vec<&Call>) =
        history.applications.calls.iter().partition(|call| call.commits());
    writes.sort_by_key(|call| call.answer.position.lsn);
    let mut replay = Replay { commits: Vec::new(), prepared: BTreeMap::new(), violations };
    writes.into_iter().chain(reads).for_each(|call| replay.call(call));
    replay.commits
}

fn check_positions(history: &History, violations: &mut Vec<Violation>) {
    let others = history.writes.iter().filter_map(|w| Some((w.returned, w.acknowledgement()?.position.lsn)));
    let floor = Floor::new(history.applications.completed().chain(others));
    for call in &history.applications.calls {
        let (position, required) = (call.answer.position, floor.before(call.invoked));
        let (is_kept, is_in_order) = match call.commits() {
            true => (on_chain(&history.timelines, position), position.lsn > required),
            false => (history.timelines.position(position) == position.lsn, position.lsn >= required),
        };
        if !is_kept {
            violations.push(Rule::Durable.violated(format!("a failover took back {position}: {call:?}")));
        }
        if !is_in_order && call.is_linearizable() {
            let text = format!("a call is at {position}, but {required} completed before it was sent: {call:?}");
            violations.push(Rule::RealTime.violated(text));
        }
        let is_same = |again: &Answer| again.already_done && again.position == position;
        if !call.repeated.as_ref().is_none_or(is_same) {
            violations.push(Rule::ExactlyOnce.violated(format!("a repeated request is not recognized: {call:?}")));
        }
    }
}

struct Replay<'a> {
    commits: Vec<Commit>,
    /// By global id, each with the position of its prepare.
    prepared: BTreeMap<String, (Position, Effect)>,
    violations: &'a mut Vec<Violation>,
}

impl Replay<'_> {
    fn call(&mut self, call: &Call) {
        let position = call.answer.position;
        let before = &self.commits[..self.commits.partition_point(|commit| commit.position.lsn <= position.lsn)];
        if call.commits() && before.last().is_some_and(|last| last.position.lsn == position.lsn) {
            self.violations.push(Rule::ExactlyOnce.violated(format!("two requests have the commit at {position}")));
        }
        let mut state = before.last().map(|last| last.after.clone()).unwrap_or_default();
        let changes = match &call.action {
            Action::Txn(txn) => self.evaluate(call, txn, &state).changes,
            Action::Commit(txn) => model::evaluate(txn, &state, position).changes,
            Action::Read(txn, _) => return drop(self.evaluate(call, txn, &state)),
            Action::Prepare { global_id, txn } => {
                let effect = self.evaluate(call, txn, &state);
                if effect.result.succeeded {
                    self.prepared.insert(global_id.clone(), (position, effect));
                }
                Vec::new()
            }
            Action::Finish { global_id, commit } => self.finish(global_id, *commit, position),
        };
        self.check_locks(&changes, position);
        model::apply(&mut state, &changes, position);
        self.commits.push(Commit { position, changes, after: state });
    }

    fn evaluate(&mut self, call: &Call, txn: &v1::Txn, state: &State) -> Effect {
        let position = call.answer.position;
        let effect = model::evaluate(txn, state, position);
        for answer in [&call.answer].into_iter().chain(&call.repeated) {
            let may_have_expired = call.commits() && answer.returned >= call.invoked + RETENTION_MIN;
            let is_equal = answer.results.as_ref().map_or(may_have_expired, |found| *found == effect.result.results);
            if !is_equal || answer.succeeded != effect.result.succeeded {
                let expected = &effect.result;
                let text = format!("the transaction at {position} got {answer:?} instead of {expected:?}: {txn:?}");
                self.violations.push(Rule::Results.violated(text));
            }
        }
        effect
    }

    fn finish(&mut self, global_id: &str, commit: bool, position: Position) -> Vec<v1::Change> {
        let Some((prepared_at, Effect { mut changes, .. })) = self.prepared.remove(global_id) else {
            let text = format!("{global_id} was finished at {position}, but was not prepared");
            self.violations.push(Rule::Results.violated(text));
            return Vec::new();
        };
        changes.retain(|_| commit);
        // It is the commit that creates the new keys.
        let infos = changes.iter_mut().filter_map(|change| change.info.as_mut());
        infos
            .filter(|info| info.created_lsn == prepared_at.lsn.get())
            .for_each(|new| new.created_lsn = position.lsn.get());
        changes
    }

    fn check_locks(&mut self, changes: &[v1::Change], position: Position) {
        for (global_id, (_, effect)) in &self.prepared {
            let is_locked = |change: &&v1::Change| {
                effect.changes.iter().any(|own| own.key == change.key)
                    || effect.read.iter().any(|keys| model::contains(keys, &change.key))
            };
            if let Some(v1::Change { key, .. }) = changes.iter().find(is_locked) {
                let text = format!("the commit at {position} changes {key:?}, which {global_id} has locked");
                self.violations.push(Rule::Locked.violated(text));
            }
        }
    }
}
