//! The memory of answers, from the read until the client has taken them (INV-WAIT).
//!
//! The size of an answer is known only after the read. If there is no memory for it then, the answer is dropped, the call
//! waits for that many bytes, and it reads again. A waiting call therefore holds nothing: any number of calls can wait, and
//! none holds what another one waits for.
//!
//! Each call has a [`MemoryReservation`], in which its reads reserve memory. The front encodes the answer and attaches the reservation to
//! those bytes. A `ledger` decides whose turn it is, and disconnects clients that keep others waiting.
//!
//! A scan holds one page at a time: see [`HeldPages`].

mod ledger;
mod pool;

use std::sync::Arc;

use bytes::Bytes;
pub use ledger::Connection;
use ledger::Tier;
use parking_lot::{Mutex, MutexGuard};
use pool::Kind;
pub use pool::{Account, AnswerPool, Grant};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};
use understudy_api::error::RpcError;
pub use understudy_store::LARGE_VALUE_BYTES_MIN;

use crate::activity::{Stage, stage};

/// A smaller answer needs no reservation. Each request needs about as much in any case.
pub const COUNTED_BYTES_MIN: usize = 8 << 10;
/// An answer up to this size never waits for a larger one.
pub const SMALL_BYTES_MAX: usize = 64 << 10;

/// The pages of one scan that are still in the memory of this node, as in the buffers of HTTP/2.
///
/// HTTP/2 asks for pages long before the client wants them. A scan therefore hands over a page only when the last one is sent.
#[derive(Default)]
pub struct HeldPages(watch::Sender<()>);

impl HeldPages {
    /// Counts the page whose memory is in `reservation`.
    pub fn add(&self, reservation: &MemoryReservation) {
        if let Some(reservation) = &reservation.0
            && let Some(grant) = &mut *reservation.reserved()
        {
            grant.watcher = Some(self.0.subscribe());
        }
    }

    pub async fn until_all_are_sent(&self) {
        self.0.closed().await;
    }
}

/// The memory that one call has reserved for its next message. Clones share it. The default has no limit, and is for callers
/// inside the server.
#[derive(Clone, Default)]
pub struct MemoryReservation(Option<Arc<Limited>>);

struct Limited {
    account: Account,
    kind: Kind,
    deadline: Option<Instant>,
    reserved: Mutex<Option<Grant>>,
    pieces: Mutex<Vec<Bytes>>,
}

impl Limited {
    fn reserved(&self) -> MutexGuard<'_, Option<Grant>> {
        self.reserved.lock()
    }
}

impl MemoryReservation {
    /// A stream has no `deadline`: it is slowed for as long as necessary.
    pub fn new(account: Account, deadline: Option<Instant>) -> Self {
        Self::of(account, Kind::Answer, deadline)
    }

    fn of(account: Account, kind: Kind, deadline: Option<Instant>) -> Self {
        Self(Some(Arc::new(Limited { account, kind, deadline, reserved: Mutex::default(), pieces: Mutex::default() })))
    }

    /// An empty reservation of the same call, for the pages of a scan. They wait like those of a stream, also if they are parts of
    /// one message.
    pub fn for_pages(&self) -> Self {
        self.another(Kind::Page)
    }

    /// Like [`Self::for_pages`], for a scan whose whole answer is one page.
    pub(crate) fn for_only_page(&self) -> Self {
        self.another(Kind::Answer)
    }

    fn another(&self, kind: Kind) -> Self {
        self.0.as_ref().map_or_else(Self::default, |reservation| Self::of(reservation.account.clone(), kind, None))
    }

    /// Runs `read`, and reserves memory for its result. If there is none, waits for it and runs `read` once more.
    pub async fn read<T, F: Future<Output = Result<T, RpcError>>>(
        &self,
        mut read: impl FnMut() -> F,
        bytes_of: fn(&T) -> usize,
    ) -> Result<T, RpcError> {
        let bytes = {
            let answer = read().await?;
            let bytes = bytes_of(&answer);
            if self.try_fit(bytes) {
                return Ok(answer);
            }
            bytes
        };

        self.wait_for(bytes).await?;
        read().await
    }

    /// Enlarges the reservation to `bytes`, if that needs no wait.
    pub fn try_fit(&self, bytes: usize) -> bool {
        self.enlarge(Tier::Unread, bytes)
    }

    /// Like [`Self::try_fit`], for what can also be read later or in parts. It gets only the first half of the memory.
    pub fn try_fit_spare(&self, bytes: usize) -> bool {
        self.enlarge(Tier::Spare, bytes)
    }

    fn enlarge(&self, tier: Tier, bytes: usize) -> bool {
        let Some(reservation) = &self.0 else { return true };
        // A page of any size needs a grant, which tells when it is sent.
        let is_uncounted = reservation.kind == Kind::Answer && bytes < COUNTED_BYTES_MIN;
        if is_uncounted || reservation.reserved().as_ref().is_some_and(|grant| grant.bytes() >= bytes) {
            return true;
        }

        let Some(grant) = reservation.account.try_reserve(reservation.kind, tier, bytes) else { return false };
        self.set(grant);
        true
    }

    /// The keys and values of a page. It depends only on the setting `memory`.
    pub(crate) fn page_bytes(&self) -> usize {
        self.0.as_ref().map_or(usize::MAX, |reservation| reservation.account.page_bytes())
    }

    pub(crate) fn has_spare_page(&self) -> bool {
        self.0.as_ref().is_none_or(|reservation| reservation.account.has_spare_page())
    }

    /// Whether the call has a single answer, and not a stream.
    pub fn is_for_one_message(&self) -> bool {
        self.0.as_ref().is_some_and(|reservation| reservation.deadline.is_some())
    }

    /// Gives up the reservation, and waits for one of `bytes`. The caller must have dropped what it has read.
    pub async fn wait_for(&self, bytes: usize) -> Result<(), RpcError> {
        let Some(reservation) = &self.0 else { return Ok(()) };
        drop(self.take());

        let _stage = stage(Stage::Admission);
        let Limited { account, kind, deadline, .. } = &**reservation;
        let granted = account.reserve(*kind, Tier::Unread, bytes);
        let grant = match deadline {
            Some(deadline) => timeout_at(*deadline, granted).await.map_err(|_| account.refusal(*kind, bytes))??,
            None => granted.await?,
        };
        self.set(grant);
        Ok(())
    }

    /// Keeps the first pieces of the encoded message until the front counts them with the rest. Without a limit, nobody would.
    pub fn keep_pieces(&self, pieces: Vec<Bytes>) -> Result<(), Vec<Bytes>> {
        let Some(reservation) = &self.0 else { return Err(pieces) };
        *reservation.pieces.lock() = pieces;
        Ok(())
    }

    pub fn take_pieces(&self) -> Vec<Bytes> {
        self.0.as_ref().map_or_else(Vec::new, |reservation| std::mem::take(&mut reservation.pieces.lock()))
    }

    /// Leaves the reservation empty.
    pub fn take(&self) -> Option<Grant> {
        self.0.as_ref()?.reserved().take()
    }

    /// Returns what was reserved before to the pool.
    pub fn set(&self, grant: Grant) {
        if let Some(reservation) = &self.0 {
            *reservation.reserved() = Some(grant);
        }
    }
}

impl std::fmt::Debug for MemoryReservation {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("MemoryReservation").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
