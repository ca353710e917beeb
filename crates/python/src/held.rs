//! Leases and locks that Python holds.

use std::sync::Arc;
use std::time::Duration;

use prost::Message;
use pyo3::prelude::*;
use tokio::time::{Instant, timeout, timeout_at};
use understudy_client::{Leadership, LeaseHandle, v1};

use crate::call::Call;
use crate::convert::{copied, duration, usage_error};
use crate::engine::{Engine, GRACE_TIME};
use crate::process::Local;

/// For asking whether a lock is held, however short the wait for its loss is.
const CHECK_TIME_MIN: Duration = Duration::from_secs(1);

/// Dropping it releases what it holds, until [`Held::keep`] is called.
#[pyclass(frozen, module = "understudy._native")]
pub(crate) struct Held(Local<(Engine, Holding)>);

#[derive(Clone)]
enum Holding {
    Lease(Arc<LeaseHandle>),
    Lock(Arc<Leadership>),
}

impl Holding {
    fn lease(&self) -> &LeaseHandle {
        match self {
            Self::Lease(lease) => lease,
            Self::Lock(lock) => lock.lease(),
        }
    }
}

impl Held {
    pub(crate) fn of_lease(engine: Engine, lease: LeaseHandle) -> Self {
        Self(Local::new((engine, Holding::Lease(Arc::new(lease)))))
    }

    pub(crate) fn of_lock(engine: Engine, lock: Leadership) -> Self {
        Self(Local::new((engine, Holding::Lock(Arc::new(lock)))))
    }

    fn lock(&self) -> PyResult<(Engine, Arc<Leadership>)> {
        match self.0.get()? {
            (engine, Holding::Lock(lock)) => Ok((engine.clone(), Arc::clone(lock))),
            (_, Holding::Lease(_)) => Err(usage_error("a lease is no lock")),
        }
    }
}

#[pymethods]
impl Held {
    /// Keeps the lease and its client alive without any reference from Python, so that garbage collection releases nothing.
    fn keep(&self) -> PyResult<()> {
        let (engine, holding) = self.0.get()?.clone();
        engine.runtime.clone().spawn(async move {
            holding.lease().lost().await;
            drop(engine);
        });
        Ok(())
    }

    /// Releases in the background. Has no effect after a fork.
    fn abandon(&self) {
        if let Some((_, holding)) = self.0.own() {
            holding.lease().abandon();
        }
    }

    fn lease_id(&self) -> PyResult<u64> {
        Ok(self.0.get()?.1.lease().id().get())
    }

    fn remaining(&self) -> f64 {
        let running = self.0.own().filter(|(engine, _)| !engine.has_stopped());
        running.map_or(0.0, |(_, holding)| holding.lease().remaining().as_secs_f64())
    }

    fn revoke(&self) -> PyResult<Call> {
        let (engine, holding) = self.0.get()?.clone();
        Ok(Call::write(engine, async move { holding.lease().end().await }))
    }

    /// Ends a `with` block, and goes on in the background if that takes too long. The result is `false` if a lock may have been lost
    /// meanwhile. An exception, which may be an interrupt or a cancellation, does not ask that, and does not wait long. There
    /// is no call if the client is closed, which has given up all that it held.
    fn leave(&self, has_failed: bool) -> PyResult<Option<Call>> {
        let (engine, holding) = self.0.get()?.clone();
        if engine.has_stopped() {
            return Ok(None);
        }

        let mut limit = engine.timeout.min(holding.lease().ttl());
        if has_failed {
            limit = limit.min(GRACE_TIME);
        }

        Ok(Some(Call::new(engine, async move {
            let deadline = Instant::now() + limit;
            let was_held = match &holding {
                Holding::Lock(lock) if !has_failed => lock.check().await,
                Holding::Lock(_) | Holding::Lease(_) => Ok(true),
            };
            timeout_at(deadline, holding.lease().end()).await.ok();
            was_held
        })))
    }

    fn token(&self) -> PyResult<u64> {
        Ok(self.lock()?.1.token())
    }

    /// A `Compare`.
    fn guard(&self) -> PyResult<Vec<u8>> {
        Ok(v1::Compare::from(self.lock()?.1.guard()).encode_to_vec())
    }

    /// `None` if the client is closed.
    fn check(&self) -> PyResult<Option<Call>> {
        let (engine, lock) = self.lock()?;
        Ok((!engine.has_stopped()).then(|| Call::new(engine, async move { lock.check().await })))
    }

    /// The result is `false` if the lock is still held after this time. `None` if the client is closed.
    fn lost(&self, seconds: Option<f64>) -> PyResult<Option<Call>> {
        let (engine, lock) = self.lock()?;
        let limit = seconds.map_or(Duration::MAX, duration);
        if engine.has_stopped() {
            return Ok(None);
        }

        Ok(Some(Call::new(engine, async move {
            let began = Instant::now();
            if let Ok(checked) = timeout(limit.max(CHECK_TIME_MIN), lock.check()).await {
                checked?;
            }
            if let Some(left) = limit.checked_sub(began.elapsed()) {
                timeout(left, lock.lost()).await.ok();
            }
            Ok(!lock.is_held())
        })))
    }

    /// The result is `false` if the lock is lost.
    fn proclaim(&self, value: &[u8]) -> PyResult<Call> {
        let (engine, lock) = self.lock()?;
        let value = copied(value);
        Ok(Call::write(engine, async move { lock.try_proclaim(value).await }))
    }
}
