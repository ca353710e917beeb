//! Follows one source: the pages of the first copy, then the commits of the slot, and the confirmations.
//!
//! Each attempt begins at the stored cursor, so no error can skip or repeat a commit.

use std::convert::Infallible;
use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, StreamExt, TryStreamExt, stream};
use tokio::time::{Instant, sleep};
use understudy_api::error::RpcError;
use understudy_api::{convert, v1};
use understudy_client::{CallError, Client, ConsumeStream, Keys, ReadOptions};
use understudy_engine::{
    Cursor, Engine, FirstCopy, SubscriptionAction, SubscriptionProgress, SubscriptionState, Tally,
};
use understudy_rules::access::Caller;
use understudy_types::{Position, WatchExt};

use crate::live::{Worker, WorkerStatus, later};
use crate::pipeline::{AppliedArrival, Arrival, Page, Pipeline};
use crate::worker_error::{Pauses, WorkerError};
use crate::{Subscriber, source, wire};

/// Between two confirmations, and between two reads of the counters.
const TICK: Duration = Duration::from_secs(1);

pub(crate) struct Task {
    pub subscriber: Arc<Subscriber>,
    pub engine: Engine,
    pub worker: Arc<Worker>,
}

impl Task {
    /// For an enabled subscription, this runs until the supervisor aborts it.
    pub async fn run(self) {
        let Worker { name, subscription, live, retry, .. } = &*self.worker;
        if subscription.state != SubscriptionState::Enabled {
            if let Err(worker_error) = self.load().await {
                tracing::debug!(subscription = %name, trouble = ?worker_error, "cannot read the progress of a subscription");
            }
            return;
        }
        loop {
            let Err(worker_error) = self.attempt().await;
            if let WorkerError::Lasting(reason) = &worker_error
                && self.stop(reason).await
            {
                return;
            }
            let mut pause = Duration::ZERO;
            live.send_modify(|live| {
                pause = live.pauses.after(&worker_error);
                self.note_error(live, worker_error);
            });
            tokio::select! {
                () = sleep(pause) => {}
                () = retry.notified() => {}
            }
        }
    }

    fn note_error(&self, live: &mut WorkerStatus, worker_error: WorkerError) {
        // Otherwise the client stays, because it knows the nodes of the source that are not among the endpoints.
        if matches!(worker_error, WorkerError::Refused(_)) {
            live.source = None;
        }
        let Some(reason) = worker_error.into_reason() else { return };
        if live.problem.is_none() {
            tracing::warn!(subscription = %self.worker.name, reason, "a subscription waits");
        }
        live.problem = Some(reason);
    }

    /// Returns whether the subscription has stopped, or was changed meanwhile.
    async fn stop(&self, reason: &str) -> bool {
        let (subscriber, Worker { name, subscription, .. }) = (&self.subscriber, &*self.worker);
        // The slot may be gone because the subscription is being dropped.
        let _turn = subscriber.turn.lock().await;
        if self.engine.catalog().get().subscriptions.get(name) != Some(subscription) {
            return true;
        }
        tracing::error!(subscription = %name, reason, "a subscription stops");
        let state = SubscriptionState::Stopped(reason.to_owned());
        let action = SubscriptionAction::Change { id: subscription.id, state, connection: None };
        subscriber
            .database
            .change_subscription(&Caller::Server, name, action, None, subscriber.commit_deadline())
            .await
            .is_ok()
    }

    async fn attempt(&self) -> Result<Infallible, WorkerError> {
        let cursor = self.load().await?;
        let source = match self.worker.live.with(|live| live.source.clone()) {
            Some(source) => source,
            None => source::connect(&self.worker.subscription.connection, &self.subscriber.node.config)
                .await
                .map_err(|error| WorkerError::Refused(error.message))?,
        };
        self.worker.live.send_modify(|live| live.source = Some(source.clone()));
        let needs_count = matches!(cursor.copy, FirstCopy::From(_)) && self.worker.live.with(|it| it.keys_to_copy == 0);
        tokio::select! {
            ended = self.apply(&source, cursor) => ended,
            ended = self.confirm(&source) => ended,
            ended = self.refresh_counters() => ended,
            never = self.count_keys(&source), if needs_count => Ok(never),
        }
    }

    async fn read_progress(&self) -> Result<(SubscriptionProgress, Tally), WorkerError> {
        let database = &self.subscriber.database;
        let id = self.worker.subscription.id;
        let progress = database.progress(&Caller::Server, id).await.map_err(|error| self.error_of_read(error))?;
        let tally = database.tally(&Caller::Server, id).await.map_err(|error| self.error_of_read(error))?;
        Ok((progress.ok_or(WorkerError::Overtaken)?, tally))
    }

    fn error_of_read(&self, error: RpcError) -> WorkerError {
        if self.engine.primary_timeline().is_none() {
            WorkerError::Overtaken
        } else {
            WorkerError::Passing(error.message)
        }
    }

    /// Returns the stored cursor.
    async fn load(&self) -> Result<Cursor, WorkerError> {
        let (progress, tally) = self.read_progress().await?;
        let cursor = progress.cursor.clone();
        self.worker.live.send_modify(|live| {
            live.progress = Some(progress);
            live.tally = tally;
            live.note_applied(cursor.clone(), cursor.position);
        });
        Ok(cursor)
    }

    async fn apply(&self, source: &Client, cursor: Cursor) -> Result<Infallible, WorkerError> {
        let mut arrivals = pin!(self.arrivals(source, cursor.clone()));
        let mut pipeline = Pipeline::new(&self.subscriber.database, &self.engine, &self.worker, cursor);
        let worker_error = loop {
            let has_room = pipeline.has_room();
            tokio::select! {
                biased;
                Some(applied) = pipeline.next() => self.note_applied(applied?),
                arrival = arrivals.next(), if has_room => match arrival.expect("only an error ends the stream") {
                    Ok(arrival) => {
                        self.note_arrival(&arrival);
                        pipeline.queue(arrival, self.subscriber.commit_deadline())?;
                    }
                    Err(worker_error) => break worker_error,
                },
            }
        };
        // What has arrived counts, also if the source never answers again.
        while let Some(applied) = pipeline.next().await {
            self.note_applied(applied?);
        }
        Err(worker_error)
    }

    /// The rest of the first copy, and then the commits after the cursor.
    fn arrivals<'a>(
        &'a self,
        source: &'a Client,
        cursor: Cursor,
    ) -> impl Stream<Item = Result<Arrival, WorkerError>> + 'a {
        let subscription = &self.worker.subscription;
        let names = move || (subscription.slot.to_string(), subscription.source.to_string());
        let (start, after) = match cursor.copy {
            FirstCopy::From(start) => (Some(start), cursor.position),
            FirstCopy::Done(_) => (None, cursor.position),
        };
        let pages = stream::try_unfold(start, move |start| async move {
            let Some(start) = start else { return Ok::<_, WorkerError>(None) };
            let page = self.page(source, start).await?;
            let next = page.changes.next.clone();
            Ok(Some((Arrival::Page(page), next)))
        });
        let commits = stream::try_unfold(None, move |open: Option<ConsumeStream>| async move {
            if let Some(mut open) = open {
                return Ok::<_, CallError>(Some((Arrival::Commits(open.next().await?), Some(open))));
            }
            let ((name, system_id), consumer) = (names(), self.subscriber.consumer(subscription));
            let open = source.consume_once(v1::ConsumeRequest { name, consumer, after: Some(after.into()), system_id });
            let open = open.await?;
            Ok(Some((Arrival::Commits(open.start().clone()), Some(open))))
        });
        pages.chain(commits.map_err(move |error| WorkerError::of_source(&error, &subscription.connection)))
    }

    async fn page(&self, source: &Client, start: Bytes) -> Result<Page, WorkerError> {
        let subscription = &self.worker.subscription;
        let request = v1::CopySlotRequest {
            name: subscription.slot.to_string(),
            start: start.clone(),
            system_id: subscription.source.to_string(),
        };
        let sent = source.copy_slot_once(request).await;
        let mut page = Page::new(sent.map_err(|error| WorkerError::of_source(&error, &subscription.connection))?)?;

        if subscription.resync.is_some() {
            let keys = subscription.keys.clone();
            let completed = self.subscriber.database.complete_page(&Caller::Server, keys, start, page.changes).await;
            page.changes = completed.map_err(|error| self.error_of_read(error))?;
        }
        Ok(page)
    }

    fn note_arrival(&self, arrival: &Arrival) {
        let (received, newest, sent) = match arrival {
            Arrival::Page(page) => (None, Some(v1::Position::from(page.position)), None),
            Arrival::Commits(message) => (message.position, message.newest, message.time),
        };
        let now_us = self.subscriber.node.machine.clock.now_us();
        // Nobody waits for these.
        self.worker.live.send_if_modified(|live| {
            live.received = received.map(|it| later(live.received, it.into())).or(live.received);
            live.newest = newest.map(|it| later(live.newest, it.into())).or(live.newest);
            (live.message_sent_ms, live.message_received_us) = (sent.map(convert::millis), Some(now_us));
            false
        });
    }

    fn note_applied(&self, AppliedArrival { cursor, position, is_success, .. }: AppliedArrival) {
        self.worker.live.send_modify(|live| {
            live.note_applied(cursor, position);
            if is_success {
                live.pauses = Pauses::default();
                if live.problem.take().is_some() {
                    tracing::info!(subscription = %self.worker.name, "a subscription continues");
                }
            }
        });
    }

    /// Confirms the stored position, and learns the newest one. Errors that can pass are left to the stream, which may
    /// still work.
    async fn confirm(&self, source: &Client) -> Result<Infallible, WorkerError> {
        let Worker { subscription, live, ask, .. } = &*self.worker;
        loop {
            let request = v1::AdvanceSlotRequest {
                name: subscription.slot.to_string(),
                position: Some(self.stored_cursor().position.into()),
                consumer: self.subscriber.consumer(subscription),
                system_id: subscription.source.to_string(),
            };
            let asked = Instant::now();
            match source.advance_slot(request).await {
                Ok(answer) => {
                    let newest = answer.newest.map(Position::from);
                    let newest = newest.ok_or_else(|| WorkerError::malformed("an answer without a position"))?;
                    live.send_modify(|live| live.note_newest(asked, newest));
                }
                Err(error) => match WorkerError::of_source(&error, &subscription.connection) {
                    lasting @ WorkerError::Lasting(_) => return Err(lasting),
                    // Calls that wait must not multiply the failed attempts.
                    WorkerError::Overtaken | WorkerError::Passing(_) | WorkerError::Refused(_) => sleep(TICK).await,
                },
            }
            tokio::select! {
                () = sleep(TICK) => {}
                () = ask.notified() => {}
            }
        }
    }

    fn stored_cursor(&self) -> Cursor {
        self.worker.live.with(|live| live.progress.as_ref().expect("each attempt loads it first").cursor.clone())
    }

    async fn refresh_counters(&self) -> Result<Infallible, WorkerError> {
        let mut counted = self.stored_cursor();
        loop {
            sleep(TICK).await;
            let cursor = self.stored_cursor();
            if cursor != counted {
                let (stored, tally) = self.read_progress().await?;
                self.worker.live.send_modify(|live| {
                    live.progress =
                        live.progress.take().map(|known| SubscriptionProgress { cursor: known.cursor, ..stored });
                    live.tally = tally;
                });
                counted = cursor;
            }
        }
    }

    /// Only for showing the progress of the first copy, so an error leaves the number unknown.
    async fn count_keys(&self, source: &Client) -> Infallible {
        let mut total: u64 = 0;
        for v1::keys::Range { start, end } in self.worker.subscription.keys.iter().map(wire::range).collect::<Vec<_>>()
        {
            match source.count(Keys::range(start, end), ReadOptions::linearizable()).await {
                Ok(counted) => total = total.saturating_add(counted.count),
                Err(_) => return pending().await,
            }
        }
        self.worker.live.send_modify(|live| live.keys_to_copy = total);
        pending().await
    }
}
