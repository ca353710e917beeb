//! The thread on which the connections of one client run, from its first call until it is closed or no longer used.

use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use pyo3::prelude::*;
use tokio::runtime::Handle;
use tokio::sync::{Notify, RwLock};
use tokio::time::{sleep, timeout};
use understudy_client::{Builder, Session};

use crate::convert::{CLOSED, invalid_argument, usage_error};
use crate::events::Events;
use crate::process;

/// How long `close`, the exit and an exception wait for releases and confirmations.
pub(crate) const GRACE_TIME: Duration = Duration::from_secs(3);
/// A cancellation takes several turns of an event loop to reach the tasks that hold locks.
const CANCELLATION_TIME: Duration = Duration::from_millis(5);

/// The thread ends with the last clone.
#[derive(Clone)]
pub(crate) struct Engine {
    running: Arc<Running>,
    _owner: Option<Arc<Owner>>,
}

pub(crate) struct Running {
    pub(crate) runtime: Handle,
    pub(crate) session: Session,
    /// The default for a whole call.
    pub(crate) timeout: Duration,
    pub(crate) events: Arc<Events>,
    /// Writes hold it, so that the thread lets them tell whether they were sent.
    pub(crate) writing: RwLock<()>,
    stop: Notify,
    has_stopped: AtomicBool,
}

struct Owner(Arc<Running>);

impl Drop for Owner {
    fn drop(&mut self) {
        self.0.stop();
    }
}

impl Engine {
    pub(crate) fn start(builder: &Builder, timeout: Duration) -> PyResult<Self> {
        let events = Arc::new(Events::default());
        let collected = Arc::clone(&events);
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime =
            runtime.enable_all().thread_name("understudy").on_thread_start(move || collected.collect()).build()?;

        let client = {
            let _entered = runtime.enter();
            builder.build().map_err(invalid_argument)?
        };
        let running = Arc::new(Running {
            runtime: runtime.handle().clone(),
            session: client.session().automatic_reset(),
            timeout,
            events,
            writing: RwLock::default(),
            stop: Notify::new(),
            has_stopped: AtomicBool::new(false),
        });

        let own = Arc::clone(&running);
        std::thread::Builder::new().name("understudy".to_owned()).spawn(move || {
            own.events.collect();
            runtime.block_on(own.run_until_stopped());
            // The lookup of a host name cannot be cancelled.
            runtime.shutdown_background();
        })?;
        process::register(&running);
        Ok(Self { _owner: Some(Arc::new(Owner(Arc::clone(&running)))), running })
    }

    /// An engine that does not keep its thread running.
    pub(crate) fn unowned(running: Arc<Running>) -> Self {
        Self { running, _owner: None }
    }
}

impl Deref for Engine {
    type Target = Running;

    fn deref(&self) -> &Running {
        &self.running
    }
}

impl Running {
    /// Ends all calls and streams after the [`GRACE_TIME`] at most. Leases that are still held are no longer renewed.
    pub(crate) fn stop(&self) {
        self.stop.notify_one();
    }

    pub(crate) fn has_stopped(&self) -> bool {
        self.has_stopped.load(Ordering::Acquire)
    }

    pub(crate) fn check_running(&self) -> PyResult<()> {
        if self.has_stopped() { Err(usage_error(CLOSED)) } else { Ok(()) }
    }

    async fn run_until_stopped(&self) {
        self.stop.notified().await;
        sleep(CANCELLATION_TIME).await;

        let client = self.session.client();
        timeout(GRACE_TIME.min(self.timeout), client.flush()).await.ok();
        client.close();
        self.has_stopped.store(true, Ordering::Release);
        timeout(GRACE_TIME, self.writing.write()).await.ok();
    }
}
