//! Tests the checks with one correct history, and with forged ones.

mod slots;

use understudy_api::v1;
use understudy_api::v1::compare::Target;
use understudy_api::v1::step::Step;
use understudy_api::v1::step_result::Result as Outcome;
use understudy_types::{TimelineHistory, TimelineId, TimelineSwitch};

use super::generate::{self, COUNTER, always, equals, key, put, steps};
use super::lifetimes::Tenure;
use super::replay::Answer;
use super::watches::Message;
use super::*;
use crate::history::Consistency;

const X: &str = "txn/x";
const Y: &str = "txn/y";
const LOCK: &str = "expiring/lock";

/// Timeline 2 branches off at LSN 450.
fn at(lsn: u64) -> Position {
    Position::new(TimelineId::new(if lsn <= 450 { 1 } else { 2 }), Lsn::new(lsn))
}

fn abandoned(lsn: u64) -> Position {
    Position::new(TimelineId::FIRST, Lsn::new(lsn))
}

fn entry(key: &'static str, value: &'static str, created_lsn: u64, write_count: u64, lsn: u64) -> v1::Entry {
    let info = Some(v1::KeyInfo { created_lsn, write_count, ..v1::KeyInfo::default() });
    v1::Entry { key: key.into(), value: value.into(), version: Some(at(lsn).into()), info }
}

fn written(entry: v1::Entry, previous: Option<v1::Entry>) -> v1::Change {
    v1::Change { key: entry.key, value: Some(entry.value), info: entry.info, previous, previous_omitted: false }
}

fn deleted(key: &'static str, previous: Option<v1::Entry>) -> v1::Change {
    v1::Change { key: key.into(), previous, ..v1::Change::default() }
}

fn get(key: &'static str) -> Step {
    Step::Get(v1::GetStep { key: key.into() })
}

fn got(entry: Option<v1::Entry>) -> Outcome {
    Outcome::Get(v1::GetResult { entry })
}

fn counted(value: i64) -> Outcome {
    Outcome::Increment(v1::IncrementResult { value })
}

fn results(outcomes: Vec<Outcome>) -> Option<Vec<v1::StepResult>> {
    Some(outcomes.into_iter().map(|outcome| v1::StepResult { result: Some(outcome) }).collect())
}

/// In these histories, the time of an event is about its LSN.
fn call(lsn: u64, action: Action, succeeded: bool, outcomes: Vec<Outcome>) -> Call {
    let answer =
        Answer { returned: lsn + 1, position: at(lsn), succeeded, results: results(outcomes), already_done: false };
    Call { invoked: lsn - 1, action, answer, repeated: None }
}

fn message(lsn: u64, changes: Vec<v1::Change>) -> Message {
    Message { received: lsn, node: "a".to_owned(), position: at(lsn), changes }
}

fn holder(value: &str, lsn: u64, promised: Nanos) -> Lifetime {
    let tenure = Some(Tenure { invoked: lsn - 1, acquired: lsn + 1, token: Lsn::new(lsn), writes: vec![at(lsn + 10)] });
    let (key, value) = (LOCK.to_owned(), value.to_owned());
    Lifetime { key, value, written: Some(at(lsn)), promised, tenure, ..Lifetime::default() }
}

/// The same transaction takes both branches. Then a prepared one reads x and writes y, and is committed after a
/// failover. At last, the lock expires once and is revoked once.
fn correct_history() -> History {
    let (x, y) = (entry(X, "5", 200, 1, 200), entry(Y, "7", 500, 1, 500));
    let (one, two) = (entry(COUNTER, "1", 200, 1, 200), entry(COUNTER, "2", 200, 2, 300));
    let txn = v1::Txn {
        compares: vec![equals(key(X), Target::Exists(false))],
        then: steps([put(X, "5", None), generate::count()]),
        otherwise: steps([get(X), generate::count()]),
    };
    let (global_id, was_put) = ("g".to_owned(), Outcome::Put(v1::PutResult::default()));
    let prepare = Action::Prepare { global_id: global_id.clone(), txn: always([get(X), put(Y, "7", None)]) };
    let read = Action::Read(always([get(Y)]), Consistency::Linearizable);
    let delete = |key: &'static str| Step::Delete(v1::DeleteStep { key: key.into(), return_previous: false });
    let mut calls = vec![
        call(200, Action::Txn(txn.clone()), true, vec![was_put.clone(), counted(1)]),
        call(300, Action::Txn(txn), false, vec![got(Some(x.clone())), counted(2)]),
        call(400, prepare, true, vec![got(Some(x.clone())), was_put]),
        call(420, read.clone(), true, vec![got(None)]),
        call(500, Action::Finish { global_id, commit: true }, true, vec![]),
        call(520, read, true, vec![got(Some(y.clone()))]),
        call(600, Action::Commit(always([put(X, "1", None), delete(X), delete("txn/missing")])), true, vec![]),
    ];
    calls[0].repeated = Some(Answer { returned: 350, already_done: true, ..calls[0].answer.clone() });
    let messages = vec![
        message(200, vec![written(x.clone(), None), written(one.clone(), None)]),
        message(300, vec![written(two, Some(one))]),
        message(420, vec![]),
        message(500, vec![written(y, None)]),
        message(600, vec![deleted(X, Some(x))]),
        message(700, vec![written(entry(LOCK, "first", 700, 1, 700), None)]),
        message(800, vec![deleted(LOCK, None)]),
        message(900, vec![written(entry(LOCK, "second", 900, 1, 900), None)]),
        message(950, vec![deleted(LOCK, None)]),
    ];
    let stream = Stream { start: at(100), return_previous: true, messages, is_complete: true, ..Stream::default() };
    let lifetimes = vec![holder("first", 700, 800), Lifetime { revoked: Some(at(950)), ..holder("second", 900, 940) }];
    let switch = |timeline, lsn| TimelineSwitch {
        timeline: TimelineId::new(timeline),
        parent: TimelineId::new(timeline - 1),
        switch_lsn: Lsn::new(lsn),
    };
    History {
        applications: Applications { calls, streams: vec![stream], lifetimes, ..Applications::default() },
        timelines: TimelineHistory::try_from(vec![switch(1, 100), switch(2, 450)]).expect("a history"),
        ..History::default()
    }
}

/// The rules that the correct history violates after this change.
fn violated(forge: impl FnOnce(&mut Applications)) -> Vec<Rule> {
    let mut history = correct_history();
    forge(&mut history.applications);
    let mut rules: Vec<Rule> = check(&history).iter().map(|violation| violation.rule).collect();
    rules.dedup();
    rules
}

fn calls(forge: impl FnOnce(&mut Vec<Call>)) -> Vec<Rule> {
    violated(|all| {
        all.streams.clear();
        forge(&mut all.calls);
    })
}

fn messages(forge: impl FnOnce(&mut Vec<Message>)) -> Vec<Rule> {
    violated(|all| forge(&mut all.streams[0].messages))
}

fn repeated(forge: impl FnOnce(&mut Answer)) -> Vec<Rule> {
    calls(|calls| forge(calls[0].repeated.as_mut().expect("repeated")))
}

fn tenure(all: &mut Applications, number: usize) -> &mut Tenure {
    all.lifetimes[number].tenure.as_mut().expect("a lock")
}

#[test]
fn a_correct_history_has_no_violations_and_is_counted() {
    let history = correct_history();
    assert_eq!(check(&history), []);
    let counts = history.applications.counts();
    let names = ["txn then", "txn otherwise", "repeated request", "commit prepared", "watched change", "lock"];
    assert_eq!(names.map(|name| counts[name]), [1, 1, 1, 1, 9, 2]);
}

#[test]
fn a_wrong_branch_and_a_wrong_counter_are_found() {
    assert_eq!(calls(|calls| calls[1].answer.succeeded = true), [Rule::Results]);
    // The first increment was lost, or applied twice.
    for value in [1, 3] {
        let forged = results(vec![got(Some(entry(X, "5", 200, 1, 200))), counted(value)]);
        assert_eq!(calls(|calls| calls[1].answer.results = forged), [Rule::Results]);
    }
}

#[test]
fn a_repeated_request_gets_the_first_answer() {
    assert_eq!(repeated(|again| again.position = at(340)), [Rule::ExactlyOnce]);
    assert_eq!(repeated(|again| again.already_done = false), [Rule::ExactlyOnce]);
    assert_eq!(repeated(|again| again.results = results(vec![counted(2)])), [Rule::Results]);
    assert!(calls(|calls| calls[6].answer.position = at(500)).contains(&Rule::ExactlyOnce));
}

#[test]
fn results_expire_only_after_the_retention() {
    assert_eq!(repeated(|again| again.results = None), [Rule::Results]);
    assert_eq!(repeated(|again| (again.results, again.returned) = (None, 2_000_000_000)), []);
}

#[test]
fn durable_no_position_is_taken_back() {
    // INV-DURABLE, INV-VISIBLE.
    assert_eq!(calls(|calls| calls[6].answer.position = abandoned(600)), [Rule::Durable]);
    assert_eq!(calls(|calls| calls[3].answer.position = abandoned(460)), [Rule::Durable]);
    assert_eq!(messages(|messages| messages[2].position = abandoned(460)), [Rule::Durable]);
    assert!(messages(|messages| messages[3].position = abandoned(500)).contains(&Rule::Durable));
    assert_eq!(violated(|all| all.lifetimes[0].written = Some(abandoned(700))), [Rule::Durable]);
}

#[test]
fn linear_only_an_eventual_read_may_be_stale() {
    // INV-LINEAR.
    assert_eq!(calls(|calls| calls[3].invoked = 510), [Rule::RealTime]);
    assert_eq!(calls(|calls| calls[1].invoked = 410), [Rule::RealTime]);
    let eventual = Action::Read(always([get(Y)]), Consistency::Eventual);
    assert_eq!(calls(|calls| (calls[3].invoked, calls[3].action) = (510, eventual)), []);
}

#[test]
fn prepared_writes_are_visible_exactly_from_their_commit_on() {
    let early = results(vec![got(Some(entry(Y, "7", 400, 1, 400)))]);
    assert_eq!(calls(|calls| calls[3].answer.results = early), [Rule::Results]);
    assert_eq!(calls(|calls| calls[5].answer.results = results(vec![got(None)])), [Rule::Results]);
    assert_eq!(
        calls(|calls| calls[4].action = Action::Finish { global_id: "g".into(), commit: false }),
        [Rule::Results]
    );
}

#[test]
fn a_prepared_transaction_locks_what_it_reads_and_writes() {
    // The commit comes after the failover.
    let commit = |key| call(470, Action::Commit(always([put(key, "9", None)])), true, vec![]);
    assert_eq!(calls(|calls| calls.push(commit(X))), [Rule::Locked]);
    assert_eq!(calls(|calls| calls.push(commit(Y))), [Rule::Locked]);
    assert_eq!(calls(|calls| calls.push(commit("txn/z"))), []);
}

#[test]
fn a_watcher_gets_no_hole_and_no_repeat() {
    for missed in [0, 1, 3, 4, 5, 6, 7, 8] {
        let found = messages(|messages| messages[missed].changes.clear());
        assert!(found.contains(&Rule::Watched), "message {missed}: {found:?}");
    }
    assert_eq!(messages(|messages| messages.insert(1, messages[0].clone())), [Rule::Watched]);
    assert_eq!(messages(|messages| messages.swap(0, 1)), [Rule::Watched]);
    assert_eq!(messages(|messages| messages[2].position = at(510)), [Rule::Watched], "progress before a change");
    assert_eq!(messages(|messages| drop(messages[0].changes.pop())), [Rule::Watched], "half of a commit");
}

#[test]
fn a_watcher_gets_previous_values_only_on_request() {
    assert_eq!(messages(|messages| messages[1].changes[0].previous = None), [Rule::Watched]);
    assert_eq!(violated(|all| all.streams[0].return_previous = false), [Rule::Watched]);
}

#[test]
fn nothing_ends_before_its_promise() {
    assert_eq!(violated(|all| all.lifetimes[0].promised = 801), [Rule::NotEarly]);
    assert_eq!(violated(|all| all.lifetimes[0].found_gone = Some(799)), [Rule::NotEarly]);
    assert_eq!(violated(|all| all.lifetimes[0].found_gone = Some(800)), []);
}

#[test]
fn a_revocation_deletes_the_keys_at_its_position() {
    assert_eq!(violated(|all| all.lifetimes[1].revoked = Some(at(945))), [Rule::Ends]);
}

#[test]
fn a_lock_has_one_holder_and_rising_tokens() {
    let overlap = violated(|all| {
        all.streams.clear();
        all.lifetimes[0].promised = 910;
    });
    assert_eq!(overlap, [Rule::Fenced]);
    assert_eq!(violated(|all| tenure(all, 1).token = Lsn::new(700)), [Rule::Fenced]);
    assert_eq!(violated(|all| tenure(all, 0).writes.push(at(920))), [Rule::Fenced]);
}
