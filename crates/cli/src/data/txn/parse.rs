//! Makes a transaction of words. The help of `understudy txn` has the grammar.
//!
//! Each verb takes a fixed number of keys and values, so that no key or value is ever taken for a keyword.

use std::time::Duration;

use bytes::Bytes;
use understudy_api::convert::escape;
use understudy_client::{Compare, Keys, Relation, Step, Txn};
use understudy_types::limits::TXN_DEPTH_MAX;
use understudy_types::{LeaseId, Lsn, Position};

use super::words::Words;
use crate::args::{Ttl, parse_lease, parse_lsn, parse_version};
use crate::data::kv::KEY_CHARS_MAX;
use crate::exit::UsageError;

const STEP: &str = "a step such as get, put, delete, incr or if";
const COMPARE: &str = "a compare such as exists, missing, value, number or version";

/// What the output says about a step besides its result, which does not repeat the request.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct Label {
    /// As it is written, for example `get-prefix`.
    pub verb: String,
    /// The key, the prefix or the range, escaped.
    pub keys: String,
    pub is_keys_only: bool,
    /// The steps of an `if`.
    pub then: Vec<Label>,
    pub otherwise: Vec<Label>,
}

/// Returns the transaction, and a label with those of its steps. `may_delete_all` allows a step that deletes all keys.
pub fn parse(words: Words, may_delete_all: bool) -> Result<(Txn, Label), UsageError> {
    let mut parser = Parser { words, may_delete_all };
    let (mut txn, mut label) = (Txn::new(), Label::default());
    if parser.words.accept("if") {
        let (first, first_label) = parser.conditional(1)?;
        if parser.words.is_empty() {
            return Ok((first, first_label));
        }
        txn = txn.then(first);
        label.then.push(first_label);
    }
    loop {
        let (step, step_label) = parser.step(0)?;
        txn = txn.then(step);
        label.then.push(step_label);
        if parser.words.is_empty() {
            return Ok((txn, label));
        }
    }
}

struct Parser {
    words: Words,
    may_delete_all: bool,
}

/// What follows a verb.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Form {
    Key,
    Prefix,
    Range,
}

impl Parser {
    /// Parses what follows `if`. `depth` counts this `if` and those around it.
    fn conditional(&mut self, depth: usize) -> Result<(Txn, Label), UsageError> {
        if depth > TXN_DEPTH_MAX {
            return Err(UsageError(format!("the transaction is nested more than {TXN_DEPTH_MAX} deep; split it")));
        }
        let mut txn = Txn::new().when(self.compare()?);
        while self.words.accept("and") {
            txn = txn.when(self.compare()?);
        }
        if !self.words.accept("then") {
            return Err(self.words.expected("\"and\" or \"then\""));
        }
        let (steps, then) = self.branch(depth)?;
        txn = steps.into_iter().fold(txn, Txn::then);
        let (steps, otherwise) = if self.words.accept("else") { self.branch(depth)? } else { Default::default() };
        txn = steps.into_iter().fold(txn, Txn::otherwise);
        // Without the `end` of an inner `if`, an `else` could silently belong to the wrong one.
        if self.words.accept("end") || (depth == 1 && self.words.is_empty()) {
            Ok((txn, Label { verb: "if".to_owned(), then, otherwise, ..Label::default() }))
        } else {
            Err(self.words.expected("\"end\""))
        }
    }

    fn branch(&mut self, depth: usize) -> Result<(Vec<Step>, Vec<Label>), UsageError> {
        let ends = |word: &str| ["else", "end"].iter().any(|end| word.eq_ignore_ascii_case(end));
        let mut steps = Vec::new();
        while !self.words.is_empty() && !self.words.peek().is_some_and(ends) {
            steps.push(self.step(depth)?);
        }
        Ok(steps.into_iter().unzip())
    }

    fn step(&mut self, depth: usize) -> Result<(Step, Label), UsageError> {
        if self.words.accept("if") {
            return self.conditional(depth + 1).map(|(txn, label)| (txn.into(), label));
        }
        let mut label = Label { verb: self.words.peek().unwrap_or_default().to_ascii_lowercase(), ..Label::default() };
        let verb = label.verb.clone();
        let step = match verb_and_form(&verb) {
            ("get", Form::Key) => Step::get(self.key(&mut label)?),
            ("put", Form::Key) => self.put(&mut label)?,
            ("incr", Form::Key) => self.increment(&mut label)?,
            ("delete", Form::Key) => {
                let delete = Step::delete(self.key(&mut label)?);
                if self.words.accept("previous") { delete.previous() } else { delete }.into()
            }
            ("get", form) => self.range(form, &mut label)?,
            ("count", form @ (Form::Prefix | Form::Range)) => Step::count(self.keys(form, &mut label)?.0),
            ("delete", form) => self.delete_range(form, &mut label)?,
            (_, _) => return Err(self.words.expected(STEP)),
        };
        Ok((step, label))
    }

    fn put(&mut self, label: &mut Label) -> Result<Step, UsageError> {
        let mut put = Step::put(self.key(label)?, self.words.value()?);
        let mut expiries = 0;
        while expiries < 2 {
            (put, expiries) = if self.words.accept("previous") {
                (put.previous(), expiries)
            } else if self.words.accept("ttl") {
                (put.ttl(self.ttl()?), expiries + 1)
            } else if self.words.accept("lease") {
                (put.lease(self.words.parse("the id of a lease", |word| parse_lease(word).ok())?), expiries + 1)
            } else if self.words.accept("keep-expiry") {
                (put.keep_expiry(), expiries + 1)
            } else {
                return Ok(put.into());
            };
        }
        Err(UsageError(format!(
            "the put of \"{}\" has two expiries; give one of ttl, lease and keep-expiry",
            label.keys
        )))
    }

    fn increment(&mut self, label: &mut Label) -> Result<Step, UsageError> {
        let key = self.key(label)?;
        let has_amount = self.words.peek().is_some_and(|word| !word.starts_with(char::is_alphabetic));
        let increment = Step::increment(key, if has_amount { self.integer()? } else { 1 });
        Ok(if self.words.accept("ttl") { increment.ttl(self.ttl()?) } else { increment }.into())
    }

    fn range(&mut self, form: Form, label: &mut Label) -> Result<Step, UsageError> {
        let mut range = Step::range(self.keys(form, label)?.0);
        loop {
            range = if self.words.accept("limit") {
                range.limit(self.limit()?)
            } else if self.words.accept("reverse") {
                range.reverse()
            } else if self.words.accept("keys-only") {
                label.is_keys_only = true;
                range.keys_only()
            } else {
                return Ok(range.into());
            };
        }
    }

    fn delete_range(&mut self, form: Form, label: &mut Label) -> Result<Step, UsageError> {
        let (keys, is_all) = self.keys(form, label)?;
        if is_all && !self.may_delete_all {
            return Err(UsageError(format!("this {} covers all keys; if you mean that, add --yes", label.verb)));
        }
        let mut delete = Step::delete_range(keys);
        loop {
            delete = if self.words.accept("limit") {
                delete.limit(self.limit()?)
            } else if self.words.accept("previous") {
                delete.previous()
            } else {
                return Ok(delete.into());
            };
        }
    }

    fn compare(&mut self) -> Result<Compare, UsageError> {
        let verb = self.words.peek().unwrap_or_default().to_ascii_lowercase();
        let (target, form) = verb_and_form(&verb);
        let rest: fn(&mut Self, Keys) -> Result<Compare, UsageError> = match target {
            "exists" => |_, keys| Ok(Compare::exists(keys)),
            "missing" => |_, keys| Ok(Compare::absent(keys)),
            "value" => |it, keys| Ok(Compare::value(keys, it.relation()?, it.words.value()?)),
            "number" => |it, keys| Ok(Compare::number(keys, it.relation()?, it.integer()?)),
            "version" => |it, keys| Ok(Compare::version(keys, it.relation()?, it.version()?)),
            "created" => |it, keys| Ok(Compare::created_lsn(keys, it.relation()?, it.lsn()?)),
            "writes" => |it, keys| Ok(Compare::write_count(keys, it.relation()?, it.count()?)),
            "lease" => |it, keys| Ok(Compare::lease(keys, it.relation()?, it.lease_or_none()?)),
            "count" => |it, keys| Ok(Compare::key_count(keys, it.relation()?, it.count()?)),
            _ => return Err(self.words.expected(COMPARE)),
        };
        let (keys, _) = self.keys(form, &mut Label::default())?;
        rest(self, keys)
    }

    /// Takes the verb and its key.
    fn key(&mut self, label: &mut Label) -> Result<Bytes, UsageError> {
        self.words.skip();
        let key = self.words.key("a key")?;
        label.keys = escape(&key, KEY_CHARS_MAX);
        Ok(key)
    }

    /// Takes the verb and its keys. Also returns whether they are all keys.
    fn keys(&mut self, form: Form, label: &mut Label) -> Result<(Keys, bool), UsageError> {
        let first = self.key(label)?;
        Ok(match form {
            Form::Key => (Keys::key(first), false),
            Form::Prefix => (Keys::prefix(first.clone()), first.is_empty()),
            Form::Range => {
                let end = self.words.key("the end of the range")?;
                label.keys = format!("{}..{}", label.keys, escape(&end, KEY_CHARS_MAX));
                let is_all = first.is_empty() && end.is_empty();
                (Keys::range(first, end), is_all)
            }
        })
    }

    fn relation(&mut self) -> Result<Relation, UsageError> {
        self.words.parse("a relation: eq, ne, lt, le, gt or ge", |word| match word.to_ascii_lowercase().as_str() {
            "eq" | "=" | "==" => Some(Relation::Equal),
            "ne" | "!=" => Some(Relation::NotEqual),
            "lt" | "<" => Some(Relation::Less),
            "le" | "<=" => Some(Relation::LessOrEqual),
            "gt" | ">" => Some(Relation::Greater),
            "ge" | ">=" => Some(Relation::GreaterOrEqual),
            _ => None,
        })
    }

    fn integer(&mut self) -> Result<i64, UsageError> {
        self.words.parse("an integer of 64 bits", |word| word.parse().ok())
    }

    fn count(&mut self) -> Result<u64, UsageError> {
        self.words.parse("a number from 0 on", |word| word.parse().ok())
    }

    /// To the server, 0 means no limit. A script that has computed 0 does not mean "delete everything".
    fn limit(&mut self) -> Result<u64, UsageError> {
        self.words.parse("a limit from 1 on", |word| word.parse().ok().filter(|limit| *limit > 0))
    }

    fn ttl(&mut self) -> Result<Duration, UsageError> {
        self.words.parse("a duration such as 30s", |word| word.parse().ok().map(|Ttl(ttl)| ttl))
    }

    fn version(&mut self) -> Result<Position, UsageError> {
        let parse = |word: &str| if word == "0" { Some(Position::default()) } else { parse_version(word).ok() };
        self.words.parse("a position such as 0/010000A0@1", parse)
    }

    fn lsn(&mut self) -> Result<Lsn, UsageError> {
        let parse = |word: &str| if word == "0" { Some(Lsn::new(0)) } else { parse_lsn(word).ok() };
        self.words.parse("an LSN such as 0/010000A0", parse)
    }

    fn lease_or_none(&mut self) -> Result<LeaseId, UsageError> {
        match self.words.accept("none") {
            true => Ok(LeaseId::default()),
            false => self.words.parse("the id of a lease, or none", |word| parse_lease(word).ok()),
        }
    }
}

fn verb_and_form(word: &str) -> (&str, Form) {
    match word.rsplit_once('-') {
        Some((verb, "prefix")) => (verb, Form::Prefix),
        Some((verb, "range")) => (verb, Form::Range),
        Some(_) | None => (word, Form::Key),
    }
}

#[cfg(test)]
mod tests;
