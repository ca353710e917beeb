//! Checks that each watcher has received exactly the committed changes.
//!
//! The replay knows the changes of most keys. It does not know when keys expire: for those keys, a watcher must receive
//! every acknowledged put and then one deletion, so that its copy is empty in the end.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use understudy_api::v1;
use understudy_types::{Lsn, Position};

use super::replay::Commit;
use super::{EXPIRING, Rule, Violation};
use crate::checker::on_chain;
use crate::history::{History, Nanos};

/// What a watcher has received from all nodes since it listed the keys.
#[derive(Debug, Clone, Default)]
pub struct Stream {
    /// The position of the list.
    pub start: Position,
    /// The keys with expiry in the list.
    pub expiring: BTreeSet<Bytes>,
    pub return_previous: bool,
    pub messages: Vec<Message>,
    /// Whether it reaches to a commit that was made after all keys had expired.
    pub is_complete: bool,
}

#[derive(Debug, Clone)]
pub struct Message {
    pub received: Nanos,
    pub node: String,
    pub position: Position,
    /// Empty for progress.
    pub changes: Vec<v1::Change>,
}

impl Stream {
    /// Where the watcher continues.
    pub fn end(&self) -> Position {
        self.messages.last().map_or(self.start, |message| message.position)
    }

    fn covers(&self, position: Position) -> bool {
        self.start.lsn < position.lsn && position.lsn <= self.end().lsn
    }

    /// The changes of keys with expiry, in order.
    pub fn expiring_changes(&self) -> impl Iterator<Item = (&Message, &v1::Change)> {
        let all = self.messages.iter().flat_map(|message| message.changes.iter().map(move |change| (message, change)));
        all.filter(|(_, change)| expires(change))
    }
}

fn expires(change: &v1::Change) -> bool {
    change.key.starts_with(EXPIRING.as_bytes())
}

pub fn check(history: &History, commits: &[Commit], violations: &mut Vec<Violation>) {
    for stream in &history.applications.streams {
        // After the first difference, all later messages of the stream would differ too.
        let checks = [
            check_order(history, stream),
            check_changes(stream, commits),
            check_copy(stream),
            check_puts(history, stream),
        ];
        violations.extend(checks.into_iter().filter_map(Result::err));
    }
}

pub(super) fn check_order(history: &History, stream: &Stream) -> Result<(), Violation> {
    let mut last = stream.start;
    for Message { node, position, changes, .. } in &stream.messages {
        let (is_kept, is_in_order) = match changes.is_empty() {
            true => (history.timelines.position(*position) == position.lsn, position.lsn >= last.lsn),
            false => (on_chain(&history.timelines, *position), position.lsn > last.lsn),
        };
        if !is_kept {
            return Err(
                Rule::Durable.violated(format!("{node} sent {position} to a watcher, and a failover took it back"))
            );
        }
        if !is_in_order {
            return Err(Rule::Watched.violated(format!("{node} sent {position} to a watcher that was at {last}")));
        }
        last = *position;
    }
    Ok(())
}

pub(super) fn check_changes(stream: &Stream, commits: &[Commit]) -> Result<(), Violation> {
    let mut expected = commits.iter().filter(|commit| stream.covers(commit.position) && !commit.changes.is_empty());
    for Message { node, position, changes, .. } in &stream.messages {
        let mut found: Vec<v1::Change> = changes.iter().filter(|change| !expires(change)).cloned().collect();
        if found.is_empty() {
            continue;
        }
        found.sort_by_key(|change| change.key.clone());
        let mut next = expected.next().map(|commit| (commit.position, commit.changes.clone()));
        for change in next.iter_mut().flat_map(|(_, changes)| changes).filter(|_| !stream.return_previous) {
            change.previous = None;
        }
        let found = Some((*position, found));
        if found != next {
            return Err(Rule::Watched.violated(format!("{node} sent {found:?} to a watcher instead of {next:?}")));
        }
    }
    let missed =
        |commit: &Commit| format!("a watcher at {} has missed the commit at {}", stream.end(), commit.position);
    expected.next().map_or(Ok(()), |commit| Err(Rule::Watched.violated(missed(commit))))
}

fn check_copy(stream: &Stream) -> Result<(), Violation> {
    let mut copy = stream.expiring.clone();
    for (Message { node, position, .. }, v1::Change { key, value, info, .. }) in stream.expiring_changes() {
        let existed = if value.is_some() { !copy.insert(key.clone()) } else { copy.remove(key) };
        // A change needs an existing key, unless it creates the key.
        if existed == info.is_some_and(|info| info.created_lsn == position.lsn.get()) {
            let text = format!("the change of {key:?} that {node} sent at {position} does not fit the earlier ones");
            return Err(Rule::Watched.violated(text));
        }
    }
    if stream.is_complete && !copy.is_empty() {
        return Err(Rule::Watched.violated(format!("a watcher has missed the expiry of {copy:?}")));
    }
    Ok(())
}

fn check_puts(history: &History, stream: &Stream) -> Result<(), Violation> {
    let values: BTreeMap<(&[u8], Lsn), Option<&[u8]>> = stream
        .expiring_changes()
        .map(|(message, change)| ((&change.key[..], message.position.lsn), change.value.as_deref()))
        .collect();
    for lifetime in &history.applications.lifetimes {
        let Some(written) = lifetime.written.filter(|written| stream.covers(*written)) else { continue };
        let key = lifetime.key.as_bytes();
        if values.get(&(key, written.lsn)) != Some(&Some(lifetime.value.as_bytes())) {
            return Err(Rule::Watched.violated(format!("a watcher has missed the put of {lifetime:?}")));
        }
        let Some(revoked) = lifetime.revoked.filter(|revoked| stream.covers(*revoked)) else { continue };
        let mut since = values.range((key, written.lsn)..=(key, revoked.lsn.max(written.lsn)));
        if since.all(|(_, value)| value.is_some()) {
            return Err(Rule::Ends.violated(format!("a key outlasts its revoked lease: {lifetime:?}")));
        }
    }
    Ok(())
}
