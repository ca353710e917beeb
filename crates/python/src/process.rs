//! Forks, and the exit of the program.
//!
//! The child of a fork has copies of all objects, but none of their threads, and it shares their sockets and their epoll with the
//! parent. So it never uses or drops such an object. It notices the fork by its process id, because uWSGI skips Python's hooks.

use std::sync::{Arc, Weak, mpsc};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use pyo3::prelude::*;

use crate::call::Call;
use crate::convert::usage_error;
use crate::engine::{Engine, GRACE_TIME, Running};

/// How long a fork waits for the engines to pause.
const PAUSE_WAIT: Duration = Duration::from_secs(1);
/// A pause ends after this time in any case, because another hook of the fork may wait for a call.
const PAUSE_MAX: Duration = Duration::from_secs(5);

static ENGINES: Mutex<Vec<Local<Weak<Running>>>> = Mutex::new(Vec::new());
/// Dropping a sender ends the pause of its engine.
static PAUSES: Mutex<Vec<Local<mpsc::Sender<()>>>> = Mutex::new(Vec::new());

/// A value that belongs to the process which made it. Any other process leaks it.
pub(crate) struct Local<T> {
    process: u32,
    value: Option<T>,
}

impl<T> Local<T> {
    pub(crate) fn new(value: T) -> Self {
        Self { process: std::process::id(), value: Some(value) }
    }

    /// `None` after a fork.
    pub(crate) fn own(&self) -> Option<&T> {
        self.value.as_ref().filter(|_| self.process == std::process::id())
    }

    pub(crate) fn get(&self) -> PyResult<&T> {
        self.own().ok_or_else(|| usage_error("this object belongs to the process before the fork; create a new one"))
    }
}

impl<T> Drop for Local<T> {
    fn drop(&mut self) {
        if self.process != std::process::id() {
            std::mem::forget(self.value.take());
        }
    }
}

pub(crate) fn register(engine: &Arc<Running>) {
    let mut engines = ENGINES.lock();
    engines.retain(|engine| engine.own().is_some_and(|engine| engine.strong_count() > 0));
    engines.push(Local::new(Arc::downgrade(engine)));
}

fn engines() -> Vec<Engine> {
    ENGINES.lock().iter().filter_map(|engine| engine.own()?.upgrade()).map(Engine::unowned).collect()
}

/// Stops each engine between two of its tasks. There it holds no lock of a library, which nobody would release in the child.
#[pyfunction]
pub(crate) fn pause_for_fork() {
    let (paused, all_paused) = mpsc::channel::<()>();
    for engine in engines() {
        let (pause, resumed) = mpsc::channel();
        PAUSES.lock().push(Local::new(pause));

        let paused = paused.clone();
        engine.runtime.spawn(async move {
            drop(paused);
            resumed.recv_timeout(PAUSE_MAX).ok();
        });
    }
    drop(paused);
    all_paused.recv_timeout(PAUSE_WAIT).ok();
}

#[pyfunction]
pub(crate) fn resume_after_fork() {
    PAUSES.lock().clear();
}

/// For each client, a call that waits for its work in the background. All of them end within one [`GRACE_TIME`].
#[pyfunction]
pub(crate) fn flush_all() -> Vec<Call> {
    let deadline = Instant::now() + GRACE_TIME;
    let flush = |engine: Engine| {
        let client = engine.session.client().clone();
        Call::new(engine, async move { Ok(tokio::time::timeout_at(deadline.into(), client.flush()).await.is_ok()) })
    };
    engines().into_iter().map(flush).collect()
}
