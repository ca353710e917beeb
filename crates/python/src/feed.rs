//! Scans, watches, consumers and the leaders of an election.
//!
//! A task reads each stream ahead into a small queue. A call only waits until the queue has something, so cancelling the call loses
//! nothing.

use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, Stream, StreamExt};
use pyo3::prelude::*;
use pyo3::{IntoPyObjectExt, intern};
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, timeout};
use understudy_client::{
    Confirmer, Consumer, Error, ErrorKind, Item, LeaderStream, Position, RpcError, ScanStream, WatchEvent, WatchStream,
    v1,
};
use understudy_types::WatchExt;

use crate::call::Call;
use crate::convert::{Native, Pair, duration, exception, position, raised};
use crate::engine::{Engine, GRACE_TIME};
use crate::process::Local;

/// The task reads no further message while the queue has this many bytes.
const QUEUE_BYTES_MAX: usize = 64 << 10;
/// What an element takes besides its keys and values.
const ELEMENT_BYTES: usize = 256;
/// Between two attempts to continue a stream while no node answers.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

enum Element {
    Entry(Item),
    Commit(WatchEvent),
    Leader(Option<Bytes>),
}

impl Element {
    fn bytes(&self) -> usize {
        let of_item = |item: &Item| item.key.len() + item.value.len();
        let of_change = |change: &understudy_client::Change| {
            change.key.len() + change.value.as_ref().map_or(0, Bytes::len) + change.previous.as_ref().map_or(0, of_item)
        };
        match self {
            Self::Entry(item) => ELEMENT_BYTES + of_item(item),
            Self::Commit(event) => ELEMENT_BYTES + event.changes.iter().map(of_change).sum::<usize>(),
            Self::Leader(_) => ELEMENT_BYTES,
        }
    }

    fn into_python(self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        match self {
            Self::Entry(item) => Native(item).into_py_any(py),
            Self::Commit(event) => Native(event).into_py_any(py),
            Self::Leader(value) => value.into_py_any(py),
        }
    }
}

/// What one message brings: its elements, and the position after them.
type Batch = (Vec<Element>, Position);

#[derive(Default)]
struct Queue {
    elements: Vec<Element>,
    bytes: usize,
    /// The position after `elements`.
    received: Position,
    /// The position before `elements`.
    taken: Position,
    /// Comes after `elements`.
    error: Option<Error>,
    /// The program has asked for more than it has got, even if it no longer waits.
    is_wanted: bool,
    /// The stream is not read ahead, because its elements would become outdated.
    is_lazy: bool,
    /// Nothing is added afterwards. After `close`, it would follow a gap.
    has_ended: bool,
}

impl Queue {
    fn at(position: Position) -> Self {
        Self { received: position, taken: position, ..Self::default() }
    }

    fn push(&mut self, (elements, position): Batch) {
        if self.has_ended {
            return;
        }

        self.is_wanted &= elements.is_empty();
        self.bytes += elements.iter().map(Element::bytes).sum::<usize>();
        self.elements.extend(elements);
        self.received = position;
        self.error = None;
        if self.elements.is_empty() {
            self.taken = position;
        }
    }

    /// An outage concerns the program only if it has asked for more.
    fn fail(&mut self, error: Error) {
        if !self.has_ended && (self.is_wanted || error.kind() != ErrorKind::Unavailable) {
            self.error = Some(error);
            self.is_wanted = false;
        }
    }

    fn is_ready(&self) -> bool {
        !self.elements.is_empty() || self.error.is_some() || self.has_ended
    }

    /// After a refusal, the stream is tried again only if the program reads on.
    fn has_room(&self) -> bool {
        let is_refused = self.error.as_ref().is_some_and(|error| error.kind() != ErrorKind::Unavailable);
        self.bytes < QUEUE_BYTES_MAX && !is_refused && (self.is_wanted || !self.is_lazy)
    }
}

#[pyclass(frozen, module = "understudy._native")]
pub(crate) struct Feed(Local<Inner>);

struct Inner {
    engine: Engine,
    queue: watch::Sender<Queue>,
    /// `None` if the first message was the only one.
    task: Option<AbortHandle>,
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.task.as_ref().map(AbortHandle::abort);
    }
}

impl Feed {
    fn new(engine: Engine, queue: Queue, batches: impl Stream<Item = Result<Batch, Error>> + Send + 'static) -> Self {
        let has_ended = queue.has_ended;
        let queue = watch::Sender::new(queue);
        let task = (!has_ended).then(|| tokio::spawn(read_ahead(batches.boxed(), queue.clone())).abort_handle());
        Self(Local::new(Inner { engine, queue, task }))
    }

    pub(crate) fn of_scan(engine: Engine, mut scan: ScanStream) -> Result<Self, Error> {
        let position = scan.position();
        let batch = move |page: Vec<Item>| (page.into_iter().map(Element::Entry).collect(), position);
        let mut queue = Queue::at(position);
        queue.push(batch(scan.take_page()?));
        queue.has_ended = scan.has_all_pages();

        let pages = stream::unfold(scan, move |mut scan| async move {
            let page = scan.next_page().await;
            (!page.as_ref().is_ok_and(Vec::is_empty)).then(|| (page.map(batch), scan))
        });
        Ok(Self::new(engine, queue, pages))
    }

    pub(crate) fn of_watch(engine: Engine, watch: WatchStream, has_progress: bool) -> Self {
        let batch = move |event: WatchEvent| {
            let position = event.position;
            let is_shown = has_progress || !event.changes.is_empty();
            (Vec::from_iter(is_shown.then_some(Element::Commit(event))), position)
        };
        let queue = Queue::at(watch.position());
        let events =
            stream::unfold(watch, move |mut watch| async move { Some((watch.next_message().await.map(batch), watch)) });
        Self::new(engine, queue, events)
    }

    pub(crate) async fn of_leaders(engine: Engine, mut leaders: LeaderStream) -> Result<Self, Error> {
        async fn next(leaders: &mut LeaderStream) -> Result<Batch, Error> {
            let (leader, position) = leaders.next_with_position().await?;
            Ok((vec![Element::Leader(leader.map(|leader| leader.value))], position))
        }

        let first = next(&mut leaders).await?;
        let mut queue = Queue { is_lazy: true, ..Queue::at(first.1) };
        queue.push(first);
        Ok(Self::new(
            engine,
            queue,
            stream::unfold(leaders, |mut leaders| async move { Some((next(&mut leaders).await, leaders)) }),
        ))
    }

    pub(crate) fn of_consumer(engine: Engine, name: &str, consumer: Consumer) -> Result<(Self, Confirmations), Error> {
        if consumer.start().kind() == v1::SlotKind::Physical {
            return Err(RpcError::invalid_argument(format!(
                "slot {name} is physical and has no commits; give a logical one"
            ))
            .into());
        }

        let confirmations = Confirmations(Local::new((engine.clone(), consumer.confirmer().clone())));
        let queue = Queue::at(consumer.position());
        let messages = stream::unfold(consumer, |mut consumer| async move {
            Some((consumer.next_message().await.map(commits_of).map_err(Error::from), consumer))
        });
        Ok((Self::new(engine, queue, messages), confirmations))
    }
}

/// The last commit has the position of the message, and may have no changes.
fn commits_of(message: v1::ConsumeResponse) -> Batch {
    let mut commits = message.commits;
    if commits.last().is_none_or(|last| last.position != message.position) {
        commits.push(v1::SlotCommit { position: message.position, ..Default::default() });
    }
    let elements = commits.into_iter().map(|commit| Element::Commit(commit.into())).collect();
    (elements, message.position.map(Position::from).unwrap_or_default())
}

async fn read_ahead(mut batches: stream::BoxStream<'static, Result<Batch, Error>>, queue: watch::Sender<Queue>) {
    let mut changes = queue.subscribe();
    while changes.wait_for(Queue::has_room).await.is_ok() {
        match batches.next().await {
            Some(Ok(batch)) => {
                queue.send_if_modified(|queue| {
                    queue.push(batch);
                    queue.is_ready()
                });
            }
            Some(Err(error)) => {
                queue.send_modify(|queue| queue.fail(error));
                sleep(RETRY_PAUSE).await;
            }
            None => return queue.send_modify(|queue| queue.has_ended = true),
        }
    }
}

#[pymethods]
impl Feed {
    /// Moves the elements that have arrived to the end of `items`, or else raises an error that has. Returns `false` after the last
    /// element. No interrupt can come between leaving the queue and entering `items`.
    fn take(&self, items: &Bound<'_, PyAny>) -> PyResult<bool> {
        let py = items.py();
        let mut taken = Ok(Vec::new());
        let mut has_ended = false;
        self.0.get()?.queue.send_if_modified(|queue| {
            has_ended = queue.has_ended;
            let error = queue.error.take_if(|_| queue.elements.is_empty());
            taken = error.map_or_else(|| Ok(std::mem::take(&mut queue.elements)), Err);
            queue.taken = queue.received;
            std::mem::take(&mut queue.bytes) >= QUEUE_BYTES_MAX || taken.is_err()
        });

        let elements = taken.map_err(|error| exception(py, &error))?;
        let objects: Vec<_> = elements.into_iter().map(|element| element.into_python(py)).collect::<PyResult<_>>()?;
        items.call_method1(intern!(py, "extend"), (objects,))?;
        Ok(!has_ended)
    }

    /// The result tells whether `take` has something to report.
    fn wait(&self, seconds: Option<f64>) -> PyResult<Call> {
        let inner = self.0.get()?;
        inner.queue.send_if_modified(|queue| {
            queue.is_wanted = !queue.is_ready();
            queue.is_lazy
        });

        let mut changes = inner.queue.subscribe();
        let limit = seconds.map_or(Duration::MAX, duration);
        Ok(Call::new(inner.engine.clone(), async move {
            Ok(timeout(limit, async { changes.wait_for(Queue::is_ready).await.is_ok() }).await.unwrap_or(false))
        }))
    }

    /// Everything up to here has been taken.
    fn position(&self) -> PyResult<Native<Position>> {
        Ok(Native(self.0.get()?.queue.with(|queue| queue.taken)))
    }

    /// Ends the stream, and the waits of other threads.
    fn close(&self) {
        let Some(inner) = self.0.own() else { return };
        inner.task.as_ref().map(AbortHandle::abort);
        inner.queue.send_modify(|queue| *queue = Queue { has_ended: true, ..Queue::at(queue.taken) });
    }
}

/// Confirms for the consumer of a slot.
#[pyclass(frozen, module = "understudy._native")]
pub(crate) struct Confirmations(Local<(Engine, Confirmer)>);

#[pymethods]
impl Confirmations {
    /// Raises the failure of a confirmation in the background, once.
    fn check(&self) -> PyResult<()> {
        self.0.get()?.1.check().map_err(raised)
    }

    fn store(&self, at: Pair) -> PyResult<Call> {
        let (engine, confirmer) = self.0.get()?.clone();
        Ok(Call::write(engine, async move { confirmer.store(position(at)).await }))
    }

    fn store_later(&self, at: Pair) -> PyResult<()> {
        let (engine, confirmer) = self.0.get()?;
        engine.check_running()?;
        let _entered = engine.runtime.enter();
        confirmer.store_later(position(at));
        Ok(())
    }

    /// Stores the last confirmation, and frees the slot of a closed feed. After an exception, both share one [`GRACE_TIME`], and
    /// neither fails. `None` after a fork.
    fn finish(&self, has_failed: bool) -> Option<Call> {
        let (engine, confirmer) = self.0.own()?.clone();
        let grace_time = GRACE_TIME.min(engine.timeout);
        Some(Call::write(engine, async move {
            let began = Instant::now();
            let release_time = if has_failed {
                confirmer.with_deadline(grace_time).store_last().await.ok();
                grace_time.saturating_sub(began.elapsed())
            } else {
                confirmer.store_last().await?;
                grace_time
            };
            confirmer.with_deadline(release_time).release().await.ok();
            Ok(())
        }))
    }
}
