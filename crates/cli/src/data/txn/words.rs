//! The words of a transaction: arguments of the command, or the elements of a JSON array.

use std::collections::VecDeque;
use std::fmt::Display;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use serde_json::Value;
use understudy_api::convert::escape;

use crate::args::KeyArgs;
use crate::data::kv::{KEY_CHARS_MAX, key_of};
use crate::exit::UsageError;

enum Word {
    Text(String),
    /// A key or a value that was given in base64.
    Bytes(Bytes),
}

/// Hands out one word after the other. Errors name the number of the word, and what was expected there.
pub struct Words {
    rest: VecDeque<Word>,
    taken: usize,
    keys: KeyArgs,
}

impl Words {
    pub fn new(words: Vec<String>, keys: KeyArgs) -> Self {
        Self { rest: words.into_iter().map(Word::Text).collect(), taken: 0, keys }
    }

    pub fn from_json(text: &str, keys: KeyArgs) -> Result<Self, UsageError> {
        let mut words = Self::new(Vec::new(), keys);
        let refuse = |why: &dyn Display| {
            UsageError(format!("the transaction is not a JSON array of words such as [\"put\", \"k\", \"v\"]: {why}"))
        };
        let array: Vec<Value> = serde_json::from_str(text).map_err(|error| refuse(&error))?;
        words.add(Value::Array(array)).map_err(|why| refuse(&format!("word {} {why}", words.rest.len() + 1)))?;
        Ok(words)
    }

    /// The JSON parser limits the depth of the recursion.
    fn add(&mut self, value: Value) -> Result<(), &'static str> {
        let word = match value {
            Value::Array(words) => return words.into_iter().try_for_each(|word| self.add(word)),
            Value::String(text) => Word::Text(text),
            // Other numbers would not keep their digits.
            Value::Number(number) if !number.is_f64() => Word::Text(number.to_string()),
            Value::Object(object) => {
                let text = object.get("base64").and_then(Value::as_str).filter(|_| object.len() == 1);
                let text = text.ok_or("is an object other than {\"base64\": \"...\"}")?;
                Word::Bytes(BASE64_STANDARD.decode(text).map_err(|_| "is not base64")?.into())
            }
            Value::Null | Value::Bool(_) | Value::Number(_) => return Err("is neither a string nor an integer"),
        };
        self.rest.push_back(word);
        Ok(())
    }

    pub fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    /// The next word, if it is text.
    pub fn peek(&self) -> Option<&str> {
        match self.rest.front()? {
            Word::Text(text) => Some(text),
            Word::Bytes(_) => None,
        }
    }

    /// Takes the next word if it is `keyword`.
    pub fn accept(&mut self, keyword: &str) -> bool {
        self.peek().is_some_and(|word| word.eq_ignore_ascii_case(keyword)) && self.take().is_some()
    }

    pub fn skip(&mut self) {
        self.take();
    }

    fn take(&mut self) -> Option<Word> {
        self.rest.pop_front().inspect(|_| self.taken += 1)
    }

    pub fn key(&mut self, what: &str) -> Result<Bytes, UsageError> {
        match self.take().ok_or_else(|| self.expected(what))? {
            Word::Text(text) => key_of(text, self.keys),
            Word::Bytes(bytes) => Ok(bytes),
        }
    }

    pub fn value(&mut self) -> Result<Bytes, UsageError> {
        match self.take().ok_or_else(|| self.expected("a value"))? {
            Word::Text(text) => Ok(text.into()),
            Word::Bytes(bytes) => Ok(bytes),
        }
    }

    /// Takes the next word, which must be `what`.
    pub fn parse<T>(&mut self, what: &str, parse: impl FnOnce(&str) -> Option<T>) -> Result<T, UsageError> {
        let parsed = self.peek().and_then(parse).ok_or_else(|| self.expected(what))?;
        self.skip();
        Ok(parsed)
    }

    /// The error for a next word that is not `what`.
    pub fn expected(&self, what: &str) -> UsageError {
        let found = self.rest.front().map(|word| match word {
            Word::Text(text) => escape(text.as_bytes(), KEY_CHARS_MAX),
            Word::Bytes(bytes) => escape(bytes, KEY_CHARS_MAX),
        });
        let place = match found {
            Some(found) => format!("word {} of the transaction is \"{found}\"", self.taken + 1),
            None => "the transaction ends too early".to_owned(),
        };
        let has_blank = self.peek().is_some_and(|word| word.contains(' '));
        let hint = if has_blank { "give each word separately" } else { "see `understudy txn --help`" };
        UsageError(format!("{place}: expected {what}; {hint}"))
    }
}
