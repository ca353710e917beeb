//! Reads a range, and filters and sorts its keys.

use std::cmp::Ordering;

use tonic::Status;
use understudy_database::memory::{MemoryReservation, SMALL_BYTES_MAX};
use understudy_database::reads::ranges::RangeRead;
use understudy_etcd_api::etcdserverpb::range_request::{SortOrder, SortTarget};
use understudy_etcd_api::etcdserverpb::{RangeRequest, RangeResponse};
use understudy_etcd_api::mvccpb::KeyValue;
use understudy_store::{Order, Values};
use understudy_types::Position;

use super::check;
use super::large::LargeAnswer;
use super::pages::Measure;
use crate::backend::{Backend, Call, Point, key_range, key_value};
use crate::error::{EtcdError, translate};

/// A range in the order of keys that goes on beyond this size is read twice, instead of being kept in memory.
const WHOLE_BYTES_MAX: usize = 4 << 20;

pub(super) enum Answer {
    Whole(RangeResponse),
    Large(LargeAnswer),
}

enum Attempt {
    Read(RangeResponse),
    /// There is no memory for this many bytes; `None` if the size is not known yet.
    Needs(Option<usize>),
}

impl Backend {
    /// Builds the answer in memory, which limits its size.
    pub(crate) async fn range(&self, call: &Call, request: RangeRequest) -> Result<RangeResponse, Status> {
        check::range(&request)?;
        let _timed = self.time_range(request.serializable);
        let point = self.point_from(call, request.serializable, request.revision).await?;
        let mut answers = self.ranges_at(call, &point, &[&request]).await?;
        answers.pop().ok_or_else(super::wrong_result)
    }

    /// Like [`Self::range`], but only sorting limits the size. A range also counts as large if it finds no spare memory, and could be
    /// sent in pages.
    pub(super) async fn range_of_any_size(&self, call: &Call, request: &RangeRequest) -> Result<Answer, Status> {
        let mut selection = Selection::new(request);
        if !selection.is_by_key() || request.range_end.is_empty() {
            return self.range(call, request.clone()).await.map(Answer::Whole);
        }

        check::range(request)?;
        let _timed = self.time_range(request.serializable);
        let point = self.point_from(call, request.serializable, request.revision).await?;
        let mut read = self.begin_read(call, &point, request)?;
        while selection.read_page(&mut read, &point).await? {
            let is_whole = selection.wanted() == 0 || read.is_at_end();
            let is_divisible = !is_whole || (selection.kvs.len() > 1 && selection.bytes > SMALL_BYTES_MAX);
            let fit = if is_divisible { MemoryReservation::try_fit_spare } else { MemoryReservation::try_fit };
            if (is_whole || selection.bytes <= WHOLE_BYTES_MAX) && fit(&call.reservation, selection.bytes) {
                continue;
            }
            if is_divisible {
                let measure = Measure::new(request, selection.kvs);
                drop(call.reservation.take());
                return Box::pin(self.large_answer(call, &point, request, read, measure)).await.map(Answer::Large);
            }

            let _history = self.database().hold_history(position_of(&point, request.revision)?);
            drop((read, selection.kvs));
            call.reservation.wait_for(selection.bytes).await.map_err(translate)?;
            let mut answers = self.ranges_at(call, &point, &[request]).await?;
            return answers.pop().map(Answer::Whole).ok_or_else(super::wrong_result);
        }

        let count = read.count().await.map_err(translate)?;
        Ok(Answer::Whole(RangeResponse { header: Some(self.header_at(point.revision())), ..selection.finish(count) }))
    }

    pub(super) fn begin_read(
        &self,
        call: &Call,
        point: &Point,
        request: &RangeRequest,
    ) -> Result<RangeRead<'_>, Status> {
        let keys = key_range(request.key.clone(), request.range_end.clone());
        let position = position_of(point, request.revision)?;
        let selection = Selection::new(request);
        self.database()
            .read_range(&call.caller, call.flow, position, keys, (selection.order(), selection.values()))
            .map_err(translate)
    }

    /// Reads the ranges of one answer. If the answer finds no memory, it is dropped, and read again after a wait.
    pub(super) async fn ranges_at(
        &self,
        call: &Call,
        point: &Point,
        requests: &[&RangeRequest],
    ) -> Result<Vec<RangeResponse>, Status> {
        let mut answers = Vec::with_capacity(requests.len());
        let mut bytes = 0;
        let mut history = None;
        while let Some(request) = requests.get(answers.len()) {
            let needed_bytes = match self.range_at(call, point, request, &mut bytes).await? {
                Attempt::Read(answer) => {
                    answers.push(answer);
                    continue;
                }
                Attempt::Needs(Some(bytes)) if requests.len() == 1 => bytes,
                Attempt::Needs(_) => self.database().range_bytes_max(),
            };

            answers.clear();
            bytes = 0;
            history = history.or_else(|| self.database().hold_history(point.position));
            call.reservation.wait_for(needed_bytes).await.map_err(translate)?;
        }
        Ok(answers)
    }

    /// Adds the size of the range to `answer_bytes`.
    async fn range_at(
        &self,
        call: &Call,
        point: &Point,
        request: &RangeRequest,
        answer_bytes: &mut usize,
    ) -> Result<Attempt, Status> {
        let mut selection = Selection::new(request);
        let mut read = self.begin_read(call, point, request)?;
        while selection.read_page(&mut read, point).await? {
            let bytes = *answer_bytes + selection.bytes;
            self.database().check_range_bytes(bytes).map_err(translate)?;
            if !call.reservation.try_fit(bytes) {
                let is_whole = selection.wanted() == 0 || read.is_at_end();
                return Ok(Attempt::Needs(is_whole.then_some(bytes)));
            }
        }

        *answer_bytes += selection.bytes;
        let count = read.count().await.map_err(translate)?;
        Ok(Attempt::Read(RangeResponse { header: Some(self.header_at(point.revision())), ..selection.finish(count) }))
    }
}

/// A revision of 0 or less stands for the current one.
pub(crate) fn position_of(point: &Point, revision: i64) -> Result<Position, EtcdError> {
    match revision {
        ..=0 => Ok(point.position),
        _ if revision > point.revision() => Err(EtcdError::FutureRevision),
        _ if revision < point.revisions.floor() => Err(EtcdError::Compacted),
        _ => Ok(Position::new(point.position.timeline, point.revisions.lsn(revision))),
    }
}

pub(super) fn limit_of(request: &RangeRequest) -> Option<usize> {
    usize::try_from(request.limit).ok().filter(|limit| *limit > 0)
}

/// The lowest and the highest revisions that a request accepts. 0 turns a bound off.
#[derive(Clone, Copy)]
pub(super) struct Filter {
    modified: [i64; 2],
    created: [i64; 2],
}

impl Filter {
    pub(super) fn of(request: &RangeRequest) -> Self {
        Self {
            modified: [request.min_mod_revision, request.max_mod_revision],
            created: [request.min_create_revision, request.max_create_revision],
        }
    }

    pub(super) fn accepts_all(self) -> bool {
        self.modified == [0; 2] && self.created == [0; 2]
    }

    pub(super) fn accepts(self, kv: &KeyValue) -> bool {
        let is_within = |revision, [min, max]: [i64; 2]| (min == 0 || min <= revision) && (max == 0 || revision <= max);
        is_within(kv.mod_revision, self.modified) && is_within(kv.create_revision, self.created)
    }
}

/// The keys that a request returns. With a limit, it holds about twice as many at most, however long the range is.
pub(super) struct Selection<'a> {
    request: &'a RangeRequest,
    kvs: Vec<KeyValue>,
    /// The memory of `kvs`.
    bytes: usize,
}

fn bytes_of(kv: &KeyValue) -> usize {
    size_of::<KeyValue>() + kv.key.len() + kv.value.len()
}

impl<'a> Selection<'a> {
    pub(super) fn new(request: &'a RangeRequest) -> Self {
        Self { request, kvs: Vec::new(), bytes: 0 }
    }

    fn is_by_key(&self) -> bool {
        self.request.sort_target() == SortTarget::Key
    }

    fn is_descending(&self) -> bool {
        self.request.sort_order() == SortOrder::Descend
    }

    /// The order in which the keys must come.
    pub(super) fn order(&self) -> Order {
        if self.is_by_key() && self.is_descending() { Order::Descending } else { Order::Ascending }
    }

    pub(super) fn values(&self) -> Values {
        let needs_values = !self.request.keys_only || self.request.sort_target() == SortTarget::Value;
        if needs_values && !self.request.count_only { Values::Read } else { Values::Omit }
    }

    /// One more than the limit, which shows whether there are more.
    fn kept_max(&self) -> usize {
        limit_of(self.request).map_or(usize::MAX, |limit| limit + 1)
    }

    /// Whether neither a filter nor sorting picks among the keys.
    pub(super) fn takes_keys_in_a_row(&self) -> bool {
        self.is_by_key() && Filter::of(self.request).accepts_all()
    }

    /// How many keys are worth reading next: 0 if no later key can change the result, and `usize::MAX` if that is unknown.
    pub(super) fn wanted(&self) -> usize {
        let missing = self.kept_max().saturating_sub(self.kvs.len());
        match () {
            () if self.request.count_only || (self.is_by_key() && missing == 0) => 0,
            () if self.takes_keys_in_a_row() => missing,
            () => usize::MAX,
        }
    }

    /// False if there is nothing more to read.
    async fn read_page(&mut self, read: &mut RangeRead<'_>, point: &Point) -> Result<bool, Status> {
        if self.wanted() == 0 {
            return Ok(false);
        }
        let Some(page) = read.next_page(self.wanted()).await.map_err(translate)? else { return Ok(false) };
        self.extend(page.into_iter().map(|item| key_value(&point.revisions, item)));
        Ok(true)
    }

    pub(super) fn extend(&mut self, kvs: impl Iterator<Item = KeyValue>) {
        let (filter, values) = (Filter::of(self.request), self.values());
        for mut kv in kvs {
            if filter.accepts(&kv) {
                if values == Values::Omit {
                    kv.value.clear();
                }
                // A key shares its buffer with its neighbours, which `bytes` does not count if they are dropped.
                if !self.takes_keys_in_a_row() {
                    kv.key = kv.key.to_vec().into();
                    kv.value = kv.value.to_vec().into();
                }
                self.bytes += bytes_of(&kv);
                self.kvs.push(kv);
            }
        }
        if self.kvs.len() / 2 > self.kept_max() {
            self.sort();
            self.kvs.truncate(self.kept_max());
            self.bytes = self.kvs.iter().map(bytes_of).sum();
        }
    }

    /// Keys that are equal in the target stay in the order in which they came.
    fn sort(&mut self) {
        let compare: fn(&KeyValue, &KeyValue) -> Ordering = match self.request.sort_target() {
            SortTarget::Key => return,
            SortTarget::Version => |one, other| one.version.cmp(&other.version),
            SortTarget::Create => |one, other| one.create_revision.cmp(&other.create_revision),
            SortTarget::Mod => |one, other| one.mod_revision.cmp(&other.mod_revision),
            SortTarget::Value => |one, other| one.value.cmp(&other.value),
        };
        let is_descending = self.is_descending();
        self.kvs.sort_by(|one, other| if is_descending { compare(other, one) } else { compare(one, other) });
    }

    /// `count` is the number of all keys in the range, whatever the filters are. The answer has no header.
    pub(super) fn finish(mut self, count: u64) -> RangeResponse {
        self.sort();
        let (limit, count_only) = (self.kept_max() - 1, self.request.count_only);
        let more = !count_only && self.kvs.len() > limit;
        self.kvs.truncate(if count_only { 0 } else { limit });
        if self.request.keys_only {
            self.kvs.iter_mut().for_each(|kv| kv.value.clear());
        }
        RangeResponse { header: None, kvs: self.kvs, more, count: count.cast_signed() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The mod revisions are 0, 37, 74, 11 and so on: each number below 100 once.
    fn kv(number: i64) -> KeyValue {
        KeyValue { key: format!("{number:03}").into(), mod_revision: number * 37 % 100, ..KeyValue::default() }
    }

    #[test]
    fn a_sorted_range_with_a_limit_holds_few_keys() {
        let (sort_target, sort_order) = (SortTarget::Mod.into(), SortOrder::Descend.into());
        let request =
            RangeRequest { limit: 3, sort_target, sort_order, max_mod_revision: 90, ..RangeRequest::default() };
        let mut selection = Selection::new(&request);
        for number in 0..100 {
            assert_eq!(selection.wanted(), usize::MAX);
            selection.extend([kv(number)].into_iter());
            assert!(selection.bytes < 10 * bytes_of(&kv(0)));
        }
        let answer = selection.finish(100);
        assert_eq!(answer.kvs.iter().map(|kv| kv.mod_revision).collect::<Vec<_>>(), [90, 89, 88]);
        assert!(answer.more);
    }

    #[test]
    fn a_range_in_the_order_of_keys_ends_one_key_after_its_limit() {
        for (min_mod_revision, keys_read) in [(0, 3), (50, 8)] {
            let request = RangeRequest { limit: 2, min_mod_revision, ..RangeRequest::default() };
            let (mut selection, mut read) = (Selection::new(&request), 0);
            while selection.wanted() > 0 {
                selection.extend([kv(read)].into_iter());
                read += 1;
            }
            assert_eq!(read, keys_read);
        }
    }
}
