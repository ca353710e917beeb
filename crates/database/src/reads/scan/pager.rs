//! The task that reads the pages of a scan after the first one.
//!
//! While its caller sends a page, the pager reads the next one ahead, if there are a spare thread and spare memory. That page is
//! only a cache: it is dropped when the scan becomes [idle](super::idle). A paused scan therefore holds one page.

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::FutureExt;
use tokio::sync::{Notify, OwnedSemaphorePermit, mpsc};
use tokio::time::{Instant, sleep_until};
use understudy_api::error::RpcError;
use understudy_engine::ItemPage;

use super::idle::IDLE_AFTER;
use super::rest::{Rest, bytes_of};
use super::{Page, Scans};
use crate::access::Reader;
use crate::activity::{Session, current_session};
use crate::memory::{Grant, HeldPages, MemoryReservation};
use crate::quotas::Quota;
use crate::reads::ReadPoint;

/// A page with the memory that it takes.
type Delivery = Result<(Page, Option<Grant>), RpcError>;

/// The caller's end of a pager. Dropping it ends the pager.
pub(super) struct LaterPages {
    request: Arc<Notify>,
    has_requested: bool,
    deliveries: mpsc::Receiver<Delivery>,
    reservation: MemoryReservation,
}

impl LaterPages {
    pub fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Page, RpcError>>> {
        let next = self.deliveries.poll_recv(context);
        if next.is_pending() && !self.has_requested {
            self.request.notify_one();
        }
        self.has_requested = next.is_pending();

        next.map_ok(|(page, grant)| {
            if let Some(grant) = grant {
                self.reservation.set(grant);
            }
            page
        })
    }
}

struct Pager {
    scans: Scans,
    reader: Reader,
    point: ReadPoint,
    rest: Rest,
    /// `None` while the scan is idle.
    slot: Option<OwnedSemaphorePermit>,
    /// Has the memory of the next page.
    memory: MemoryReservation,
    /// The next page, if it was read ahead.
    ahead: Option<ItemPage>,
    session: Option<Arc<Session>>,
}

pub(super) fn spawn(
    scans: Scans,
    reader: Reader,
    point: ReadPoint,
    rest: Rest,
    slot: OwnedSemaphorePermit,
    span: tracing::Span,
) -> LaterPages {
    // One place is for the requested page, and one for an error.
    let (sender, deliveries) = mpsc::channel(2);
    let request = Arc::new(Notify::new());
    let reservation = rest.reservation.clone();
    let held = HeldPages::default();
    held.add(&reservation);

    let memory = rest.memory_of_pages();
    let pager = Pager { scans, reader, point, rest, slot: Some(slot), memory, ahead: None, session: current_session() };
    let requested = Arc::clone(&request);
    tokio::spawn(async move {
        let _span = span;
        if let Err(error) = pager.run_until_given_up(&requested, &held, &sender).await {
            sender.send(Err(error)).await.ok();
        }
    });
    LaterPages { request, has_requested: false, deliveries, reservation }
}

impl Pager {
    /// Runs the scan until it ends, the engine shuts down, or the caller loses the grant or goes away.
    async fn run_until_given_up(
        mut self,
        request: &Notify,
        held: &HeldPages,
        sender: &mpsc::Sender<Delivery>,
    ) -> Result<(), RpcError> {
        let mut shutdown_requested = self.point.engine.shutdown_requested();
        let reader = self.reader.clone();
        let range = self.rest.scan.range.clone();
        tokio::select! {
            biased;
            () = sender.closed() => Ok(()),
            error = reader.until_denied(&range) => Err(error),
            _ = shutdown_requested.wait_for(|shutdown_requested| *shutdown_requested) => {
                let why = "it stops, or replaces the data that is read; go on from the last key that came";
                Err(RpcError::not_ready("the rest of the scan", why))
            }
            result = self.run(request, held, sender) => result,
        }
    }

    async fn run(
        &mut self,
        request: &Notify,
        held: &HeldPages,
        sender: &mpsc::Sender<Delivery>,
    ) -> Result<(), RpcError> {
        while !self.rest.is_at_end() {
            self.read_ahead().await?;
            let is_one_message = self.rest.is_one_message;
            self.wait_for_caller(async {
                request.notified().await;
                if !is_one_message {
                    held.until_all_are_sent().await;
                }
            })
            .await?;

            // A page that had only deleted keys may not be for the caller.
            while !self.rest.is_at_end() {
                let quota = self.rest.pace(&self.reader).await;
                let page = self.next_page(quota.as_ref()).await?;
                if let Some(page) = self.rest.pass(page, &self.point, quota.as_ref()) {
                    held.add(&self.memory);
                    sender.send(Ok((page, self.memory.take()))).await.ok();
                    break;
                }
            }
        }
        Ok(())
    }

    /// Reads the next page, if that delays nobody.
    async fn read_ahead(&mut self) -> Result<(), RpcError> {
        if !self.memory.has_spare_page() {
            return Ok(());
        }
        let Some(quota) = self.rest.pace(&self.reader).now_or_never() else { return Ok(()) };

        self.rest.limit_next_page(quota.as_ref());
        let page = match self.rest.read_cached(&self.point) {
            Some(page) => page,
            None => {
                let Some(thread) = self.scans.threads.take_spare(self.rest.flow) else { return Ok(()) };
                self.rest.read_on(thread, &self.reader, &self.point).await?
            }
        };
        if self.memory.try_fit_spare(bytes_of(&page)) {
            self.ahead = Some(page);
        }
        Ok(())
    }

    /// Returns the page that the caller has requested. Its memory is in `self.memory`.
    async fn next_page(&mut self, quota: Option<&Quota>) -> Result<ItemPage, RpcError> {
        if let Some(page) = self.ahead.take() {
            return Ok(page);
        }

        self.rest.limit_next_page(quota);
        self.memory.read(|| self.rest.read(&self.scans.threads, &self.reader, &self.point), bytes_of).await
    }

    /// Waits for `progress` of the caller. Meanwhile the scan gives up what others need, and may expire.
    async fn wait_for_caller(&mut self, progress: impl Future<Output = ()>) -> Result<(), RpcError> {
        let mut progress = pin!(progress);
        let since = Instant::now();
        tokio::select! {
            biased;
            () = &mut progress => return Ok(()),
            () = sleep_until(since + IDLE_AFTER) => {}
        }

        self.ahead = None;
        drop(self.memory.take());
        let mut idle = tokio::select! {
            biased;
            () = &mut progress => return Ok(()),
            idle = self.scans.idle.enter(since, self.session.clone()) => idle,
        };
        self.slot = None;
        tokio::select! {
            biased;
            () = progress => {}
            error = idle.until_expired(self.reader.guard.view_changes()) => return Err(error),
        }

        // The scan counts as idle until it has a slot again, so that the number of scans stays bounded.
        tokio::select! {
            biased;
            slot = Arc::clone(&self.scans.slots).acquire_owned() => self.slot = slot.ok(),
            error = idle.until_displaced() => return Err(error),
        }
        Ok(())
    }
}
