//! Which writes a request means.

use bytes::Bytes;
use understudy_api::error::RpcError;
use understudy_api::v1;
use understudy_api::v1::moment::At;
use understudy_types::{Lsn, RequestId};
use understudy_wal::{CommitRecord, DecodedRecord, Op, Record};

use super::log::{Cursor, Located, Log, before};
use super::refused;

#[derive(Debug, Clone, Default)]
pub(super) struct Selection {
    /// Exclusive.
    pub after: Lsn,
    pub until: Lsn,
    /// The times from which the two LSNs were found.
    pub since_us: Option<i64>,
    pub until_us: Option<i64>,
    pub prefix: Bytes,
    /// Empty for all users.
    pub user: String,
    /// Any request id of the series.
    pub series: Option<RequestId>,
    /// Set if the WAL begins after `since_us`.
    pub missing_wal: Option<RpcError>,
}

impl Selection {
    pub async fn resolve(log: &mut Log, asked: v1::CommitSelection) -> Result<Self, RpcError> {
        let mut selection = Self { until: log.end.lsn, prefix: asked.prefix, user: asked.user, ..Self::default() };
        match asked.since.and_then(|moment| moment.at) {
            Some(At::Position(position)) => selection.after = before(log.check(position.into())?),
            Some(At::TimeUs(time_us)) => selection.begin_at(log, time_us).await?,
            None => return Err(RpcError::invalid_argument("the selection needs `since`: a position or a time")),
        }
        match asked.until.and_then(|moment| moment.at) {
            Some(At::Position(position)) => selection.until = log.check(position.into())?,
            Some(At::TimeUs(time_us)) => {
                selection.until = log.position_at(time_us).await?.lsn;
                selection.until_us = Some(time_us);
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

    async fn begin_at(&mut self, log: &mut Log, time_us: i64) -> Result<(), RpcError> {
        self.since_us = Some(time_us);
        match log.locate(time_us.saturating_sub(1)).await? {
            Located::At(position) => self.after = position.lsn,
            Located::Before(first) => {
                self.after = first;
                self.missing_wal = (first > log.origin()).then(|| log.gone(&format!("before {first}")));
            }
        }
        Ok(())
    }

    /// `None` if a record after `after` has no selected write.
    pub fn summarize(&self, record: &DecodedRecord) -> Option<v1::CommitSummary> {
        let Record::Commit(commit) = &record.record else { return None };
        let is_selected = record.end <= self.until
            && (self.user.is_empty() || commit.user == self.user)
            && (self.series.is_none() || is_in_series(commit, self.series));
        if is_selected { summarize(record, |key| key.starts_with(&self.prefix)) } else { None }
    }

    /// Fails if the time of a record after `after` contradicts its place.
    pub fn check_time(&self, record: &DecodedRecord) -> Result<(), RpcError> {
        let is_early = self.since_us.is_some_and(|since_us| record.time_us < since_us);
        let is_misplaced =
            self.until_us.is_some_and(|until_us| (record.time_us <= until_us) != (record.end <= self.until));
        if is_early || is_misplaced {
            let at = record.position();
            return Err(refused(format!("a clock was wrong near {at}, so the times are ambiguous; give positions")));
        }
        Ok(())
    }
}

pub(super) fn is_in_series(commit: &CommitRecord, series: Option<RequestId>) -> bool {
    commit.request_id.zip(series).is_some_and(|(id, series)| id.in_series_of(series) == id)
}

/// `None` unless the record writes a key that `includes` accepts. The summary shares no memory with the record.
pub(super) fn summarize(record: &DecodedRecord, includes: impl Fn(&[u8]) -> bool) -> Option<v1::CommitSummary> {
    let Record::Commit(commit) = &record.record else { return None };
    let mut summary = v1::CommitSummary::default();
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

    (summary.puts + summary.deletes > 0).then(|| v1::CommitSummary {
        position: Some(record.position().into()),
        time_us: record.time_us,
        user: String::from_utf8_lossy(&commit.user).into_owned(),
        ..summary
    })
}

/// Shortens `prefix` until `key` begins with it.
pub(super) fn keep_common(prefix: &mut Bytes, key: &[u8]) {
    let common = prefix.iter().zip(key).take_while(|(one, other)| one == other).count();
    prefix.truncate(common);
}
