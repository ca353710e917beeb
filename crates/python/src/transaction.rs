//! The runs of one call of `transact`.

use std::sync::Arc;

use parking_lot::Mutex;
use pyo3::prelude::*;
use pyo3::types::PyBytes;
use tokio::sync::MutexGuard;
use understudy_api::convert;
use understudy_client::{Error, Run, TransactOptions, v1};

use crate::call::Call;
use crate::convert::{Native, copied, decoded};
use crate::core::{Bounds, scan_of};
use crate::engine::Engine;
use crate::process::Local;

#[pyclass(frozen, module = "understudy._native")]
pub(crate) struct Runs(Local<(Engine, Arc<Shared>)>);

struct Shared {
    /// Writes do not wait, so they cannot take `present` from the read of another task. They enter the run with the next call.
    unapplied: Mutex<Vec<Unapplied>>,
    present: tokio::sync::Mutex<Present>,
}

enum Unapplied {
    Write(v1::Step),
    Require(v1::Compare),
}

struct Present {
    runs: understudy_client::Runs,
    /// `None` between a commit and the first call of the next run.
    run: Option<Run>,
}

impl Present {
    fn run(&mut self) -> &mut Run {
        self.run.get_or_insert_with(|| self.runs.begin())
    }
}

impl Shared {
    async fn present(&self) -> Result<MutexGuard<'_, Present>, Error> {
        let mut present = self.present.lock().await;
        let unapplied = std::mem::take(&mut *self.unapplied.lock());
        for each in unapplied {
            match each {
                Unapplied::Write(step) => present.run().write(step)?,
                Unapplied::Require(compare) => present.run().require(compare.into()),
            }
        }
        Ok(present)
    }
}

impl Runs {
    pub(crate) fn new(engine: Engine, options: TransactOptions) -> Self {
        let present = Present { runs: engine.session.runs(options), run: None };
        Self(Local::new((engine, Arc::new(Shared { unapplied: Mutex::default(), present: present.into() }))))
    }
}

#[pymethods]
impl Runs {
    fn get(&self, key: &[u8]) -> PyResult<Call> {
        let (engine, shared) = self.0.get()?.clone();
        let key = copied(key);
        Ok(Call::new(engine, async move { shared.present().await?.run().get(key).await }))
    }

    fn get_entry(&self, key: &[u8]) -> PyResult<Call> {
        let (engine, shared) = self.0.get()?.clone();
        let key = copied(key);
        Ok(Call::new(engine, async move { Ok(shared.present().await?.run().get_item(key).await?.map(Native)) }))
    }

    fn get_many(&self, keys: Vec<Bound<'_, PyBytes>>) -> PyResult<Call> {
        let (engine, shared) = self.0.get()?.clone();
        let keys = keys.iter().map(|key| copied(key.as_bytes())).collect();
        Ok(Call::new(engine, async move { shared.present().await?.run().get_many(keys).await }))
    }

    fn scan(&self, bounds: Bounds<'_>, limit: u64, reverse: bool) -> PyResult<Call> {
        let (engine, shared) = self.0.get()?.clone();
        let scan = scan_of(bounds, limit, reverse);
        Ok(Call::new(engine, async move { shared.present().await?.run().scan(scan).await }))
    }

    fn write(&self, step: &[u8]) -> PyResult<()> {
        let write = Unapplied::Write(decoded(step)?);
        self.0.get()?.1.unapplied.lock().push(write);
        Ok(())
    }

    fn require(&self, compare: &[u8]) -> PyResult<()> {
        let requirement = Unapplied::Require(decoded(compare)?);
        self.0.get()?.1.unapplied.lock().push(requirement);
        Ok(())
    }

    /// The result is the position, the token and the number of runs; `None` if the function must run again.
    fn commit(&self) -> PyResult<Call> {
        let (engine, shared) = self.0.get()?.clone();
        Ok(Call::write(engine, async move {
            let mut present = shared.present().await?;
            let run = present.run.take().unwrap_or_else(|| present.runs.begin());
            let done = present.runs.commit(run).await?;
            Ok(done.map(|done| {
                (Native(done.position), done.token.map(convert::token_bytes).unwrap_or_default(), done.runs)
            }))
        }))
    }
}
