//! A linearizable scan that this node cannot answer from its own data.
//!
//! Each page is a scan of its own at the primary, and all after the first read at the position of the first. A stream that
//! stayed open for a slow client would fill the connection that all reads of this node share. In this way a scan also
//! outlasts a failover. Like any scan, it holds one page at a time.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use prost::Message;
use tokio::time::Instant;
use tonic::{Request, Response, Status};
use understudy_api::error::{Reason, RpcError};
use understudy_api::v1::{self, ScanRequest, ScanResponse};
use understudy_database::READ_DEADLINE;
use understudy_database::forward::{RequestKind, Target};
use understudy_database::memory::{HeldPages, MemoryReservation};
use understudy_front::call::Call;
use understudy_types::limits::KEY_BYTES_MAX;

use super::counted::Fetched;
use super::kv_client;
use crate::grpc::data::DataService;
use crate::grpc::kv::Pages;

/// The entries of a full page. With this limit, the primary usually reads no second page in vain.
const PAGE_ENTRIES_MAX: u64 = 1_000;

/// Some pages of a scan, and the request for the rest.
type Part = (Pages, Option<ScanRequest>);

/// One scan.
struct Forwarded {
    service: DataService,
    call: Call,
    /// Has the memory of the page that is being fetched.
    memory: MemoryReservation,
    held: HeldPages,
}

pub async fn routed(service: &DataService, call: Call, scan: ScanRequest) -> Result<Pages, RpcError> {
    let reservation = call.reservation.clone();
    let memory = if reservation.is_for_one_message() { reservation.clone() } else { reservation.for_pages() };
    let forwarded = Arc::new(Forwarded { service: service.clone(), call, memory, held: HeldPages::default() });
    let (first, rest) = forwarded.part(&scan, true).await?;
    if rest.is_none() {
        return Ok(first);
    }

    let later = stream::try_unfold(rest, move |rest| Arc::clone(&forwarded).next_part(rest));
    Ok(Box::pin(first.chain(without_empty_pages(Box::pin(later.try_flatten()), reservation))))
}

/// Only the first page of a scan may be empty. The next page waits for the memory of the last, so that goes with it.
fn without_empty_pages(pages: Pages, reservation: MemoryReservation) -> Pages {
    Box::pin(pages.try_filter(move |page| {
        if page.entries.is_empty() {
            drop(reservation.take());
        }
        std::future::ready(!page.entries.is_empty())
    }))
}

fn rate_pause(error: &RpcError) -> Option<Duration> {
    if error.reason != Reason::RateLimited {
        return None;
    }
    error.get("retry_after_ms")?.parse().ok().map(Duration::from_millis)
}

impl Forwarded {
    async fn next_part(self: Arc<Self>, rest: Option<ScanRequest>) -> Result<Option<Part>, Status> {
        let Some(rest) = rest else { return Ok(None) };
        self.held.until_all_are_sent().await;
        Ok(Some(self.part(&rest, false).await?))
    }

    async fn part(&self, scan: &ScanRequest, is_first: bool) -> Result<Part, RpcError> {
        let (database, forwarding) = (&self.service.database, self.call.forwarding);
        loop {
            let deadline = if is_first { self.call.read_deadline() } else { Instant::now() + READ_DEADLINE };
            let attempt = |target| self.attempt(target, scan, deadline);
            let fetched = match is_first {
                true => database.route_read(forwarding, deadline, attempt).await,
                false => database.at_primary(forwarding, RequestKind::Read, deadline, attempt).await,
            };

            match fetched {
                Ok(Fetched::Answer(part)) => return Ok(part),
                Ok(Fetched::Needs(bytes)) => self.memory.wait_for(bytes).await?,
                Err(error) => {
                    // A user's limit slows a scan down, and does not end it.
                    let Some(pause) = rate_pause(&error).filter(|_| !is_first) else { return Err(error) };
                    tokio::time::sleep(pause).await;
                }
            }
        }
    }

    async fn attempt(&self, target: Target, scan: &ScanRequest, deadline: Instant) -> Result<Fetched<Part>, RpcError> {
        let Self { service, call, memory, held } = self;
        let is_stream = !call.reservation.is_for_one_message();
        let Target::Primary(primary) = target else {
            let pages = service.scan_here(call, scan.clone(), false, deadline).await?;
            if is_stream {
                drop(memory.take());
            }
            return Ok(Fetched::Answer((pages, None)));
        };

        let limit = if scan.limit == 0 { PAGE_ENTRIES_MAX } else { scan.limit.min(PAGE_ENTRIES_MAX) };
        let fetch = |channel, head: Request<()>| async move {
            let mut pages =
                kv_client(channel).scan(head.map(|()| ScanRequest { limit, ..scan.clone() })).await?.into_inner();
            let mut page =
                pages.message().await?.ok_or_else(|| RpcError::not_ready("the scan", "the primary sent no page"))?;
            // A first page without entries may have ended in a long run of deleted keys.
            if page.entries.is_empty() {
                page = pages.message().await?.unwrap_or(page);
            }
            Ok(Response::new(page))
        };
        let page = match service.links.read(primary.hop(&call.caller, deadline), memory, fetch).await? {
            Fetched::Answer(page) => page,
            Fetched::Needs(bytes) => return Ok(Fetched::Needs(bytes)),
        };
        let last =
            page.entries.last_key().map_err(|error| RpcError::internal(format!("a page is malformed: {error}")))?;
        let rest = last.and_then(|last| rest_after(scan, &page, last));

        if is_stream {
            if rest.is_some() && !memory.try_fit(page.encoded_len()) {
                return Ok(Fetched::Needs(page.encoded_len()));
            }
            held.add(memory);
            memory.take().into_iter().for_each(|grant| call.reservation.set(grant));
        }
        Ok(Fetched::Answer((Box::pin(stream::iter([Ok(page)])), rest)))
    }
}

/// `None` if the scan ends with this page.
fn rest_after(scan: &ScanRequest, page: &ScanResponse, last: Bytes) -> Option<ScanRequest> {
    let limit = match scan.limit {
        0 => 0,
        limit => limit.checked_sub(page.entries.len() as u64).filter(|left| *left > 0)?,
    };
    let (start, end) = if scan.reverse { (scan.start.clone(), last) } else { (after(&last)?, scan.end.clone()) };
    let at = v1::ReadOptions { consistency: v1::Consistency::At.into(), at: page.read_position, ..Default::default() };
    (end.is_empty() || start < end).then(|| ScanRequest { start, end, limit, options: Some(at), ..scan.clone() })
}

/// The next key that can exist.
fn after(key: &[u8]) -> Option<Bytes> {
    if key.len() < KEY_BYTES_MAX {
        return Some([key, &[0]].concat().into());
    }
    let last = key.iter().rposition(|byte| *byte < u8::MAX)?;
    Some([&key[..last], &[key[last] + 1]].concat().into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rest(scan: &ScanRequest, keys: &[&'static str]) -> Option<(Bytes, Bytes, u64)> {
        let entries = keys.iter().map(|key| v1::Entry { key: Bytes::from(*key), ..Default::default() }).collect();
        let read_position = Some(v1::Position { timeline: 2, lsn: 9 });
        let page = ScanResponse { entries, read_position, ..Default::default() };
        let rest = rest_after(scan, &page, page.entries.last_key().unwrap()?)?;
        assert_eq!(rest.options.unwrap().at, read_position);
        Some((rest.start, rest.end, rest.limit))
    }

    #[test]
    fn the_rest_of_a_scan_begins_beyond_the_last_key() {
        let scan = ScanRequest { start: "a".into(), end: "z".into(), ..Default::default() };
        let (limited, reverse) =
            (ScanRequest { limit: 3, ..scan.clone() }, ScanRequest { reverse: true, ..scan.clone() });
        assert_eq!(rest(&scan, &["b", "c"]), Some(("c\0".into(), "z".into(), 0)));
        assert_eq!(rest(&limited, &["b", "c"]), Some(("c\0".into(), "z".into(), 1)));
        assert_eq!(rest(&reverse, &["c", "b"]), Some(("a".into(), "b".into(), 0)));
        assert_eq!([rest(&scan, &[]), rest(&limited, &["b", "c", "d"]), rest(&reverse, &["a"])], [None, None, None]);
    }

    /// This happens when the node becomes the primary during the scan, and begins the rest in a run of deleted keys.
    #[tokio::test]
    async fn an_empty_page_does_not_hold_up_the_next_one() {
        let pool = understudy_database::memory::AnswerPool::new(1 << 20);
        let reservation = MemoryReservation::new(pool.account(None, None), None).for_pages();
        let held = HeldPages::default();
        assert!(reservation.try_fit(1));
        held.add(&reservation);

        let mut pages = without_empty_pages(Box::pin(stream::iter([Ok(ScanResponse::default())])), reservation.clone());
        assert!(pages.next().await.is_none());
        assert!(futures::FutureExt::now_or_never(held.until_all_are_sent()).is_some());
    }

    #[test]
    fn the_key_after_a_longest_key_is_not_longer() {
        let mut key = vec![u8::MAX; KEY_BYTES_MAX];
        assert_eq!(after(&key), None);
        key[1] = 7;
        assert_eq!(after(&key).unwrap()[..], [u8::MAX, 8]);
    }
}
