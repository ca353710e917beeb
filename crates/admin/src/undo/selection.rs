//! Which writes a request means.

use std::collections::HashMap;

use bytes::Bytes;
use understudy_api::error::RpcError;
use understudy_api::v1;
use understudy_api::v1::moment::At;
use understudy_engine::{Engine, Writer};
use understudy_store::KeyRange;
use understudy_types::{Lsn, RequestId, SubscriptionId, WatchExt};
use understudy_wal::{CommitRecord, DecodedRecord, Op, Record};

use super::log::{Cursor, Log, before};
use super::times::{Extent, TimeLookup, locate};

pub(super) type SubscriptionNames = HashMap<SubscriptionId, String>;

#[derive(Debug, Clone, Default)]
pub(super) struct Selection {
    /// Exclusive.
    pub after: Lsn,
    pub until: Lsn,
    pub keys: KeyRange,
    /// Empty for all users.
    pub user: String,
    /// Any request id of the series.
    pub series: Option<RequestId>,
    /// Set if the WAL begins after the time that was asked for.
    pub missing_wal: Option<RpcError>,
    pub subscriptions: SubscriptionNames,
}

impl Selection {
    pub async fn resolve(log: &mut Log, asked: v1::CommitSelection, extent: Extent) -> Result<Self, RpcError> {
        let mut selection = Self {
            until: log.end.lsn,
            keys: keys_of(&asked),
            user: asked.user,
            subscriptions: subscription_names(&log.engine),
            ..Self::default()
        };
        match asked.since.and_then(|moment| moment.at) {
            Some(At::Position(position)) => selection.after = before(log.check(position.into())?),
            Some(At::TimeUs(time_us)) => match locate(log, time_us.saturating_sub(1), extent).await? {
                TimeLookup::At { position, .. } => selection.after = position.lsn,
                TimeLookup::Before(first) => {
                    selection.after = first;
                    selection.missing_wal = (first > log.origin()).then(|| log.gone(&format!("before {first}")));
                }
            },
            None => return Err(RpcError::invalid_argument("the selection needs `since`: a position or a time")),
        }
        match asked.until.and_then(|moment| moment.at) {
            Some(At::Position(position)) => selection.until = log.check(position.into())?,
            Some(At::TimeUs(time_us)) => {
                selection.until = locate(log, time_us, extent).await?.position(log, time_us)?.lsn;
            }
            None => {}
        }
        if selection.until < selection.after {
            return Err(RpcError::invalid_argument("`until` lies before `since`; swap them"));
        }

        if asked.series {
            let first = selection.after.advance(1);
            let records = log.next(&mut Cursor::new(selection.after, first)).await?.unwrap_or_default();
            let Some(Record::Commit(commit)) = records.first().map(|first| &first.record) else {
                let message = "a series begins at the position of a commit; `understudy changes` lists them";
                return Err(RpcError::invalid_argument(message));
            };
            selection.series = commit.request_id;
            if commit.request_id.is_none() {
                selection.until = first;
            }
        }
        Ok(selection)
    }

    /// `None` if a record after `after` has no selected write.
    pub fn summarize(&self, record: &DecodedRecord) -> Option<v1::CommitSummary> {
        let Record::Commit(commit) = &record.record else { return None };
        if !self.includes(record.end, commit) {
            return None;
        }
        summarize(record, &self.subscriptions, |key| self.keys.contains(key))
    }

    /// Whether the writes of a commit after `after` are selected, as far as their keys are.
    pub fn includes(&self, end: Lsn, commit: &CommitRecord) -> bool {
        end <= self.until
            && (self.user.is_empty() || commit.user == self.user)
            && (self.series.is_none() || is_in_series(commit, self.series))
    }

    /// For a selection without commits; empty if its user is not suspected. Only an admin learns which users exist.
    pub fn user_warning(&self, log: &Log) -> String {
        let user = &self.user;
        let view = log.node.view.get();
        let access = view.access();
        if user.is_empty() {
            String::new()
        } else if !access.enabled {
            format!("no commit is by the user {user:?}: commits name no user while access control is off")
        } else if !log.is_admin {
            format!("none of these commits is by the user {user:?}; check the spelling")
        } else if access.users.keys().any(|name| name.as_str() == user) {
            String::new()
        } else {
            format!("there is no user {user:?}; `understudy user list` shows the names")
        }
    }
}

pub(super) fn keys_of(asked: &v1::CommitSelection) -> KeyRange {
    let start = asked.prefix.clone();
    if asked.single_key { KeyRange::single(start) } else { KeyRange::prefix(start) }
}

pub(super) fn subscription_names(engine: &Engine) -> SubscriptionNames {
    engine.catalog().get().subscriptions.iter().map(|(name, it)| (it.id, name.to_string())).collect()
}

/// A summary without the writes.
pub(super) fn heading(record: &DecodedRecord, commit: &CommitRecord, names: &SubscriptionNames) -> v1::CommitSummary {
    let (kind, subscription) = match Writer::of(commit) {
        Writer::Client => (v1::CommitKind::Client, None),
        Writer::Expiry => (v1::CommitKind::Expiry, None),
        Writer::Subscription(id) => (v1::CommitKind::Subscription, names.get(&id).cloned()),
        Writer::Undo(_) => (v1::CommitKind::Undo, None),
    };
    v1::CommitSummary {
        position: Some(record.position().into()),
        time_us: record.time_us,
        user: String::from_utf8_lossy(&commit.user).into_owned(),
        kind: kind.into(),
        subscription: subscription.unwrap_or_default(),
        ..Default::default()
    }
}

pub(super) fn is_in_series(commit: &CommitRecord, series: Option<RequestId>) -> bool {
    commit.request_id.zip(series).is_some_and(|(id, series)| id.in_series_of(series) == id)
}

/// `None` unless the record writes a key that `includes` accepts. The summary shares no memory with the record.
pub(super) fn summarize(
    record: &DecodedRecord,
    names: &SubscriptionNames,
    includes: impl Fn(&[u8]) -> bool,
) -> Option<v1::CommitSummary> {
    let Record::Commit(commit) = &record.record else { return None };
    let mut summary = heading(record, commit, names);
    for op in commit.ops.iter().filter(|op| includes(op.key())) {
        let (count, prefix) = match op {
            Op::Put { .. } => (&mut summary.puts, &mut summary.put_prefix),
            Op::Delete { .. } => (&mut summary.deletes, &mut summary.delete_prefix),
        };
        if *count == 0 {
            *prefix = Bytes::copy_from_slice(op.key());
        }
        keep_common(prefix, op.key());
        *count += 1;
    }

    (summary.puts + summary.deletes > 0).then_some(summary)
}

/// Shortens `prefix` until `key` begins with it.
pub(super) fn keep_common(prefix: &mut Bytes, key: &[u8]) {
    let common = prefix.iter().zip(key).take_while(|(one, other)| one == other).count();
    prefix.truncate(common);
}
