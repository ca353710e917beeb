//! Shows the results of the steps of a transaction.

use std::iter::zip;

use serde_json::{Map, Value, json};
use understudy_api::convert::escape;
use understudy_client::{Item, StepResult};

use super::parse::Label;
use crate::data::kv::KEY_CHARS_MAX;
use crate::data::kv::item::item_json;
use crate::output::{Table, counted, insert_bytes, quoted_value};

/// Longer values are complete only in JSON.
const VALUE_CHARS_MAX: usize = 200;

impl Label {
    fn branch(&self, succeeded: bool) -> &[Label] {
        if succeeded { &self.then } else { &self.otherwise }
    }
}

struct Row {
    step: String,
    key: String,
    result: String,
}

/// A row for each step that ran, and below it one for each key that it returned. Empty if no step ran.
pub fn table(txn: &Label, succeeded: bool, results: &[StepResult]) -> String {
    if results.is_empty() {
        return String::new();
    }

    let mut rows = Vec::new();
    add_rows(&mut rows, "", txn.branch(succeeded), results);
    Table::of(&rows)
        .text("STEP", |row| &row.step)
        .text("KEY", |row| &row.key)
        .text("RESULT", |row| &row.result)
        .render()
}

fn add_rows(rows: &mut Vec<Row>, indent: &str, labels: &[Label], results: &[StepResult]) {
    let value = |item: &Item| quoted_value(&item.value, VALUE_CHARS_MAX);
    let and_more = |has_more: bool| if has_more { ", and there are more" } else { "" };
    for (label, result) in zip(labels, results) {
        let (text, listed) = match result {
            StepResult::Get(item) => (item.as_ref().map_or_else(|| "does not exist".to_owned(), value), &[][..]),
            StepResult::Put { previous, .. } => (
                previous.as_ref().map_or_else(|| "written".to_owned(), |item| format!("written, was {}", value(item))),
                &[][..],
            ),
            StepResult::Increment(number) => (number.to_string(), &[][..]),
            StepResult::Range { items, count, more, .. } => (counted(*count, "key") + and_more(*more), &items[..]),
            StepResult::Delete { deleted, previous, next, .. } => {
                (format!("deleted {}{}", counted(*deleted, "key"), and_more(next.is_some())), &previous[..])
            }
            StepResult::Txn { succeeded, .. } => (if *succeeded { "then" } else { "else" }.to_owned(), &[][..]),
            unknown => (format!("{unknown:?}"), &[][..]),
        };
        rows.push(Row { step: format!("{indent}{}", label.verb), key: label.keys.clone(), result: text });
        for item in listed {
            let value = if label.is_keys_only { String::new() } else { value(item) };
            rows.push(Row { step: String::new(), key: escape(&item.key, KEY_CHARS_MAX), result: value });
        }
        if let StepResult::Txn { succeeded, results, .. } = result {
            add_rows(rows, &format!("{indent}  "), label.branch(*succeeded), results);
        }
    }
}

/// An array with an object for each step that ran.
pub fn json(txn: &Label, succeeded: bool, results: &[StepResult]) -> Value {
    zip(txn.branch(succeeded), results).map(|(label, result)| step_json(label, result)).collect()
}

fn step_json(label: &Label, result: &StepResult) -> Value {
    let entry = |item: &Item| Value::Object(item_json(item, !label.is_keys_only));
    let entries = |items: &[Item]| items.iter().map(entry).collect::<Value>();
    let mut object = match result {
        StepResult::Get(item) => json!({ "found": item.is_some(), "entry": item.as_ref().map(entry) }),
        StepResult::Put { previous, .. } => json!({ "previous": previous.as_ref().map(entry) }),
        StepResult::Increment(number) => json!({ "value": number }),
        StepResult::Range { items, count, more, .. } => {
            json!({ "count": count, "more": more, "entries": entries(items) })
        }
        StepResult::Delete { deleted, previous, next, .. } => {
            let mut object = Map::from_iter([("deleted".to_owned(), json!(deleted))]);
            object.insert("previous".to_owned(), entries(previous));
            if let Some(next) = next {
                insert_bytes(&mut object, "next", next);
            }
            object.into()
        }
        StepResult::Txn { succeeded, results, .. } => {
            json!({ "succeeded": succeeded, "results": json(label, *succeeded, results) })
        }
        _ => json!({}),
    };
    object["step"] = label.verb.clone().into();
    object
}
