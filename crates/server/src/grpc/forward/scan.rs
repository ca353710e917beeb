//! A linearizable scan that this node cannot answer from its own data.
//!
//! Each page is a scan of its own at the primary, and all after the first read at the position of the first. A stream that
//! stayed open for a slow client would fill the connection that all reads of this node share. In this way a scan also
//! outlasts a failover.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, StreamExt, TryStreamExt, stream};
use tokio::time::Instant;
use tonic::{Request, Status};
use understudy_api::error::{Reason, RpcError};
use understudy_api::v1::kv_client::KvClient;
use understudy_api::v1::kv_server::Kv;
use understudy_api::v1::{self, ScanRequest, ScanResponse};
use understudy_types::limits::KEY_BYTES_MAX;

use super::attempts::Attempts;
use super::services::ANSWER_BYTES_MAX;
use super::{Forwarder, Kind, Origin, Target};
use crate::grpc::kv::READ_DEADLINE;

/// The entries of a full page. With this limit, the primary usually reads no second page in vain.
const PAGE_ENTRIES_MAX: u64 = 1_000;

pub(super) type Pages = Pin<Box<dyn Stream<Item = Result<ScanResponse, Status>> + Send>>;

/// Some pages of a scan, and the request for the rest.
type Part = (Pages, Option<ScanRequest>);

pub(super) async fn scan<S: Kv>(
    forwarder: &Forwarder,
    plain: &Arc<S>,
    request: Request<ScanRequest>,
) -> Result<Pages, Status> {
    let (origin, message) = forwarder.split(Kind::Read, request);
    let (first, rest) = forwarder.run_read(&origin, |target| attempt(&**plain, &origin, target, &message)).await?;
    let (forwarder, plain) = (forwarder.clone(), Arc::clone(plain));
    let later = stream::try_unfold(rest, move |rest| {
        let (forwarder, plain) = (forwarder.clone(), Arc::clone(&plain));
        let origin = origin.clone();
        async move {
            let Some(rest) = rest else { return Ok(None) };
            loop {
                let origin = Origin { deadline: Instant::now() + READ_DEADLINE, ..origin.clone() };
                let attempt = |target| attempt(&*plain, &origin, target, &rest);
                let part = forwarder.run_one(&origin, Attempts::default(), attempt).await;
                // A user's limit slows a scan down, and does not end it.
                let Some(pause) = part.as_ref().err().and_then(rate_pause) else { return part.map(Some) };
                tokio::time::sleep(pause).await;
            }
        }
    });
    // Only the first page of a scan may be empty.
    Ok(Box::pin(first.chain(later.try_flatten().try_filter(|page| std::future::ready(!page.entries.is_empty())))))
}

fn rate_pause(status: &Status) -> Option<Duration> {
    let error = RpcError::from_status(status).filter(|error| error.reason == Reason::RateLimited)?;
    error.get("retry_after_ms")?.parse().ok().map(Duration::from_millis)
}

async fn attempt<S: Kv>(plain: &S, origin: &Origin, target: Target, scan: &ScanRequest) -> Result<Part, Status> {
    let Target::Primary(link) = target else {
        return Ok((Box::pin(plain.scan(origin.request_here(scan.clone())).await?.into_inner()), None));
    };
    let limit = if scan.limit == 0 { PAGE_ENTRIES_MAX } else { scan.limit.min(PAGE_ENTRIES_MAX) };
    let request = origin.request_to(&link, ScanRequest { limit, ..scan.clone() })?;
    let mut client = KvClient::new(link.channel(Kind::Read)).max_decoding_message_size(ANSWER_BYTES_MAX);
    let mut pages = client.scan(request).await?.into_inner();
    let mut page = pages.message().await?.ok_or_else(|| RpcError::not_ready("the scan", "the primary sent no page"))?;
    // A first page without entries may have ended in a long run of deleted keys.
    if page.entries.is_empty() {
        page = pages.message().await?.unwrap_or(page);
    }
    let rest = rest_after(scan, &page);
    Ok((Box::pin(stream::iter([Ok(page)])), rest))
}

/// `None` if the scan ends with this page.
fn rest_after(scan: &ScanRequest, page: &ScanResponse) -> Option<ScanRequest> {
    let last = &page.entries.last()?.key;
    let limit = match scan.limit {
        0 => 0,
        limit => limit.checked_sub(page.entries.len() as u64).filter(|left| *left > 0)?,
    };
    let (start, end) = if scan.reverse { (scan.start.clone(), last.clone()) } else { (after(last)?, scan.end.clone()) };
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
        let rest = rest_after(scan, &ScanResponse { entries, read_position, ..Default::default() })?;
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

    #[test]
    fn the_key_after_a_longest_key_is_not_longer() {
        let mut key = vec![u8::MAX; KEY_BYTES_MAX];
        assert_eq!(after(&key), None);
        key[1] = 7;
        assert_eq!(after(&key).unwrap()[..], [u8::MAX, 8]);
    }
}
