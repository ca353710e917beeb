//! One call, from its start until Python takes its result.
//!
//! A call does nothing until somebody waits for it. Cancelling it drops its future, or else its result, which releases a lease or
//! a lock in that result.

use std::sync::Arc;
use std::thread::{self, Thread};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use opentelemetry::Context;
use opentelemetry::trace::{FutureExt as _, SpanContext, TraceContextExt, TraceFlags};
use parking_lot::Mutex;
use pyo3::IntoPyObjectExt;
use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;
use tokio::sync::oneshot::{self, error::TryRecvError};
use understudy_client::Error;

use crate::convert::{exception, usage_error};
use crate::engine::Engine;
use crate::events::LogRecord;
use crate::mailbox::Bell;
use crate::process::Local;

/// A thread that waits runs Python's signal handlers this often.
const SIGNAL_INTERVAL: Duration = Duration::from_millis(25);

type Conversion = Box<dyn FnOnce(Python<'_>) -> PyResult<Py<PyAny>> + Send>;
type Outcome = Result<Conversion, Error>;

#[pyclass(frozen, module = "understudy._native")]
pub(crate) struct Call(Local<Inner>);

struct Inner {
    engine: Engine,
    is_write: bool,
    state: Mutex<State>,
}

enum State {
    New(BoxFuture<'static, Outcome>),
    Started(oneshot::Receiver<Outcome>),
    Ended(Outcome),
    Over,
}

/// Who is told that a call has ended.
pub(crate) enum Waiter {
    Thread(Thread),
    Mailbox(Arc<Bell>, u64),
}

/// A started call, for the thread of its engine. The waiter is told when this is dropped, so also if the engine stops.
pub(crate) struct Job {
    pub(crate) engine: Engine,
    is_write: bool,
    work: BoxFuture<'static, Outcome>,
    reply: Option<oneshot::Sender<Outcome>>,
    waiter: Waiter,
}

impl Job {
    pub(crate) async fn run(mut self) {
        let Some(reply) = &mut self.reply else { return };
        let _writing = if self.is_write { self.engine.writing.try_read().ok() } else { None };
        let outcome = tokio::select! {
            biased;
            () = reply.closed() => return,
            outcome = &mut self.work => outcome,
        };
        if let Some(reply) = self.reply.take() {
            reply.send(outcome).ok();
        }
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        self.reply = None;
        match &self.waiter {
            Waiter::Thread(thread) => thread.unpark(),
            Waiter::Mailbox(bell, number) => bell.ring(*number),
        }
    }
}

impl Call {
    pub(crate) fn new<T>(engine: Engine, work: impl Future<Output = Result<T, Error>> + Send + 'static) -> Self
    where
        T: for<'py> IntoPyObject<'py> + Send + 'static,
    {
        Self::of(engine, false, work)
    }

    /// A call whose outcome may be unknown. If the client is closed meanwhile, it ends with its own error.
    pub(crate) fn write<T>(engine: Engine, work: impl Future<Output = Result<T, Error>> + Send + 'static) -> Self
    where
        T: for<'py> IntoPyObject<'py> + Send + 'static,
    {
        Self::of(engine, true, work)
    }

    fn of<T>(engine: Engine, is_write: bool, work: impl Future<Output = Result<T, Error>> + Send + 'static) -> Self
    where
        T: for<'py> IntoPyObject<'py> + Send + 'static,
    {
        let work =
            work.map(|result| result.map(|value| Box::new(move |py: Python<'_>| value.into_py_any(py)) as Conversion));
        Self(Local::new(Inner { engine, is_write, state: Mutex::new(State::New(work.boxed())) }))
    }

    /// `None` unless the call is new.
    pub(crate) fn start(&self, waiter: Waiter) -> Option<Job> {
        let Inner { engine, is_write, state } = self.0.own()?;
        let mut state = state.lock();
        let State::New(work) = &mut *state else { return None };

        let work = std::mem::replace(work, std::future::pending().boxed());
        let (reply, receiver) = oneshot::channel();
        *state = State::Started(receiver);
        Some(Job { engine: engine.clone(), is_write: *is_write, work, reply: Some(reply), waiter })
    }

    /// Receives the outcome if it is there.
    fn has_ended(&self) -> PyResult<bool> {
        let mut state = self.0.get()?.state.lock();
        if let State::Started(receiver) = &mut *state {
            match receiver.try_recv() {
                Ok(outcome) => *state = State::Ended(outcome),
                Err(TryRecvError::Closed) => *state = State::Over,
                Err(TryRecvError::Empty) => return Ok(false),
            }
        }
        Ok(true)
    }
}

#[pymethods]
impl Call {
    /// Makes the spans of the server children of this span.
    fn trace(&self, trace_id: u128, span_id: u64, flags: u8, state: &str) -> PyResult<()> {
        let state = state.parse().unwrap_or_default();
        let span = SpanContext::new(trace_id.into(), span_id.into(), TraceFlags::new(flags), true, state);

        let mut present = self.0.get()?.state.lock();
        *present = match std::mem::replace(&mut *present, State::Over) {
            State::New(work) => State::New(work.with_context(Context::new().with_remote_span_context(span)).boxed()),
            other @ (State::Started(_) | State::Ended(_) | State::Over) => other,
        };
        Ok(())
    }

    /// Makes the call, and blocks until it has ended, or a signal handler raises an exception.
    fn wait(&self, py: Python<'_>) -> PyResult<()> {
        if let Some(job) = self.start(Waiter::Thread(thread::current())) {
            self.0.get()?.engine.runtime.spawn(job.run());
        }
        loop {
            py.detach(|| thread::park_timeout(SIGNAL_INTERVAL));
            py.check_signals()?;
            if self.has_ended()? {
                return Ok(());
            }
        }
    }

    /// Takes the events of the call's client, if there are any.
    fn events(&self) -> PyResult<Option<Vec<LogRecord>>> {
        Ok(self.0.get()?.engine.events.take())
    }

    /// Takes the result of a call that has ended.
    fn result(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let inner = self.0.get()?;
        if !self.has_ended()? {
            return Err(usage_error("the call has not ended"));
        }

        let state = std::mem::replace(&mut *inner.state.lock(), State::Over);
        match state {
            State::Ended(Ok(conversion)) => conversion(py),
            State::Ended(Err(error)) => Err(exception(py, &error)),
            State::New(_) | State::Started(_) | State::Over => {
                inner.engine.check_running()?;
                Err(PyRuntimeError::new_err("the call has ended with a panic; please report this"))
            }
        }
    }

    fn cancel(&self) {
        if let Some(inner) = self.0.own() {
            let ended = std::mem::replace(&mut *inner.state.lock(), State::Over);
            drop(ended);
        }
    }
}
