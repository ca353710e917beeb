//! `txn`, `incr` and `prepare`.

pub mod args;
mod parse;
mod results;
mod words;

use serde_json::{Value, json};
use understudy_client::{Client, Step, StepResult, Txn, TxnOutcome};
use understudy_types::GlobalId;
use understudy_types::limits::COMMIT_BYTES_MAX;

use self::args::{IncrArgs, TxnArgs};
use self::parse::{Label, parse};
use self::words::Words;
use crate::args::WriteArgs;
use crate::data::kv::key_of;
use crate::data::kv::outcome::{already_text, write_report};
use crate::exit::Exit;
use crate::input::read_text_up_to;
use crate::output::{JsonPosition, Printer, Purpose, Report, print_note};

/// The largest transaction fits, also in base64.
const FILE_BYTES_MAX: u64 = 2 * COMMIT_BYTES_MAX as u64;

/// Runs a transaction, or prepares it under `global_id`. The words are checked before a connection is made.
pub async fn run(
    connect: impl AsyncFnOnce() -> anyhow::Result<Client>,
    printer: Printer,
    args: TxnArgs,
    global_id: Option<GlobalId>,
) -> anyhow::Result<Report> {
    let words = match &args.file {
        Some(path) => Words::from_json(&read_text_up_to(path, FILE_BYTES_MAX)?, args.keys)?,
        None => Words::new(args.words, args.keys),
    };
    let (txn, label) = parse(words, args.yes)?;
    let (client, can_write, txn) = (connect().await?, txn.can_write(), with_args(txn, args.write));
    let outcome = match &global_id {
        Some(global_id) => client.prepare(global_id, txn).await,
        None => client.txn(txn).await,
    };

    let report = write_report(outcome, |outcome| {
        let done = match (&global_id, outcome.succeeded) {
            (Some(global_id), true) => format!("prepared \"{global_id}\""),
            (Some(_), false) => "not prepared: a compare did not hold".to_owned(),
            (None, true) => if can_write { "committed" } else { "read" }.to_owned(),
            (None, false) if label.otherwise.is_empty() => "nothing done: a compare did not hold".to_owned(),
            (None, false) => "a compare did not hold; the steps after else ran".to_owned(),
        };
        results_report(&label, &outcome, &done)
    });
    let only_reads = !can_write && global_id.is_none();
    if only_reads { printer.with_purpose(Purpose::Answer).print(report).map(Report::from) } else { Ok(report) }
}

fn results_report(label: &Label, outcome: &TxnOutcome, done: &str) -> Report {
    if outcome.results_expired {
        print_note("warning: the results of the earlier attempt are older than history_retention, and are gone");
    }

    let table = results::table(label, outcome.succeeded, &outcome.results);
    let text = format!("{table}{done} at {}{}\n", outcome.position, already_text(outcome.already_done));

    let mut json = outcome_json(outcome);
    json["succeeded"] = outcome.succeeded.into();
    json["results"] = results::json(label, outcome.succeeded, &outcome.results);
    json["results_expired"] = outcome.results_expired.into();
    Report::new(text, json).exit(if outcome.succeeded { Exit::Done } else { Exit::Negative })
}

/// Prints the new value.
pub async fn increment(client: &Client, args: IncrArgs) -> anyhow::Result<Report> {
    let mut step = Step::increment(key_of(args.key, args.keys)?, args.by);
    if let Some(ttl) = args.ttl {
        step = step.ttl(ttl.0);
    }
    let outcome = client.txn(with_args(Txn::new().then(step), args.write)).await;
    Ok(write_report(outcome, sum_report))
}

fn sum_report(outcome: TxnOutcome) -> Report {
    // A repeated increment must not look like a failure, or a script would make it again.
    let value = if let [StepResult::Increment(value)] = outcome.results[..] { Some(value) } else { None };
    if value.is_none() {
        print_note(format!("warning: an earlier attempt has added it at {}; that sum is gone", outcome.position));
    }

    let mut json = outcome_json(&outcome);
    json["value"] = value.into();
    Report::new(value.map(|value| format!("{value}\n")).unwrap_or_default(), json)
}

pub fn with_args(txn: Txn, args: WriteArgs) -> Txn {
    let txn = args.durability.into_iter().fold(txn, Txn::level);
    args.request_id.into_iter().fold(txn, Txn::request_id)
}

/// The fields that every transaction has.
pub fn outcome_json(outcome: &TxnOutcome) -> Value {
    json!({
        "position": JsonPosition::from(outcome.position),
        "already_done": outcome.already_done,
        "request_id": outcome.request_id.to_string(),
        "token": outcome.token.map(|token| token.to_string()),
    })
}
