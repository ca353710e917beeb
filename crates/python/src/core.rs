//! The calls of one client.

use std::path::PathBuf;
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;
use pyo3::prelude::*;
use understudy_api::convert;
use understudy_client::{
    Builder, DurabilityLevel, Error, InDoubt, Keys, Options, ReadOptions, ReadPreference, Scan, Security, Session,
    TransactOptions, Watch, Write, v1,
};

use crate::call::Call;
use crate::convert::{
    CLOSED, Native, Pair, copied, decoded, duration, invalid_argument, position, raised, usage_error,
};
use crate::engine::Engine;
use crate::feed::Feed;
use crate::held::Held;
use crate::process::Local;
use crate::transaction::Runs;

/// The fields of `understudy.Security`.
#[derive(FromPyObject)]
struct Credentials {
    ca: Option<PathBuf>,
    cert: Option<PathBuf>,
    key: Option<PathBuf>,
    user: Option<String>,
    password: Option<String>,
    password_file: Option<PathBuf>,
    token: Option<String>,
    allow_cleartext_password: bool,
}

impl From<Credentials> for Security {
    fn from(given: Credentials) -> Self {
        let mut security = Self::new();
        if let Some(ca) = given.ca {
            security = security.ca(ca);
        }
        if let Some(cert) = given.cert {
            security = security.certificate(&cert, given.key.as_ref().unwrap_or(&cert));
        }
        if given.allow_cleartext_password {
            security = security.allow_cleartext_password();
        }

        match (given.user, given.password, given.password_file, given.token) {
            (Some(user), Some(password), _, _) => security.password(user, password),
            (Some(user), None, Some(file), _) => security.password_file(user, file),
            (_, _, _, Some(token)) => security.token(token),
            (Some(user), None, None, None) => security.user(user),
            (None, _, _, None) => security,
        }
    }
}

#[pyfunction]
pub(crate) fn read_password(file: PathBuf) -> PyResult<String> {
    Ok(understudy_client::read_password(&file).map_err(invalid_argument)?.as_str().to_owned())
}

/// The options of a read.
#[pyclass(frozen, module = "understudy._native")]
pub(crate) struct Reading {
    options: ReadOptions,
    preference: ReadPreference,
    timeout: Option<f64>,
}

#[pymethods]
impl Reading {
    /// The package has checked the words. `at` replaces the consistency.
    #[new]
    fn new(
        consistency: &str,
        preference: &str,
        token: &[u8],
        max_staleness: Option<f64>,
        at: Option<Pair>,
        timeout: Option<f64>,
    ) -> PyResult<Self> {
        let preference = match preference {
            "any" => ReadPreference::Any,
            "prefer_standby" => ReadPreference::PreferStandby,
            "endpoints" => ReadPreference::Endpoints,
            _ => ReadPreference::Primary,
        };
        let mut options = match (at, consistency) {
            (Some(at), _) => ReadOptions::at(position(at)),
            (None, "session") => ReadOptions::session(None),
            (None, "eventual") => ReadOptions::eventual(),
            (None, _) => ReadOptions::linearizable(),
        };
        if let Some(token) = convert::token(token).map_err(raised)? {
            options = options.token(token);
        }
        if let Some(age) = max_staleness {
            options = options.max_staleness(duration(age));
        }
        Ok(Self { options: options.preference(preference), preference, timeout })
    }
}

#[pyclass(frozen, module = "understudy._native")]
pub(crate) struct Core {
    builder: Builder,
    timeout: Duration,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The first call of each process starts one.
    engine: Option<Local<Engine>>,
    is_closed: bool,
}

impl Core {
    fn engine(&self) -> PyResult<Engine> {
        let state = self.state.lock();
        if state.is_closed {
            drop(state);
            return Err(usage_error(CLOSED));
        }
        if let Some(engine) = state.engine.as_ref().and_then(Local::own) {
            return Ok(engine.clone());
        }
        drop(state);

        let engine = Engine::start(&self.builder, self.timeout)?;
        self.state.lock().engine = Some(Local::new(engine.clone()));
        Ok(engine)
    }

    /// The engine, and its session with the timeout of one call.
    fn session(&self, timeout: Option<f64>) -> PyResult<(Engine, Session)> {
        let engine = self.engine()?;
        let session = match timeout {
            Some(seconds) => engine.session.with_deadline(duration(seconds)),
            None => engine.session.clone(),
        };
        Ok((engine, session))
    }
}

fn level(durability: i32) -> PyResult<Option<DurabilityLevel>> {
    convert::durability(durability).map_err(raised)
}

fn encoded(message: impl Message) -> Bytes {
    message.encode_to_vec().into()
}

/// The start and the end of a range, and the key after which its scan begins.
pub(crate) type Bounds<'py> = [Bound<'py, pyo3::types::PyBytes>; 3];

/// A limit of zero means none.
pub(crate) fn scan_of(bounds: Bounds<'_>, limit: u64, reverse: bool) -> Scan {
    let [start, end, after] = bounds.map(|key| copied(key.as_bytes()));
    let scan = Scan::range(start, end).after(after).limit(limit);
    if reverse { scan.reverse() } else { scan }
}

#[pymethods]
impl Core {
    #[new]
    fn new(
        endpoints: Vec<String>,
        security: Credentials,
        timeout: f64,
        durability: i32,
        discover: bool,
    ) -> PyResult<Self> {
        let timeout = duration(timeout);
        let options = Options { deadline: timeout, durability: level(durability)?, ..Options::default() };
        let builder = Builder::new(endpoints, options, security.into()).map_err(invalid_argument)?.discover(discover);
        Ok(Self { builder, timeout, state: Mutex::default() })
    }

    fn endpoints(&self) -> Vec<String> {
        self.builder.endpoints().to_vec()
    }

    /// Returns a call that fails when the engine has stopped, if there is one.
    fn close(&self) -> Option<Call> {
        let mut state = self.state.lock();
        state.is_closed = true;
        let engine = state.engine.as_ref()?.own()?.clone();
        engine.stop();
        Some(Call::new(engine, std::future::pending::<Result<(), Error>>()))
    }

    fn status(&self, timeout: Option<f64>) -> PyResult<Call> {
        let (engine, session) = self.session(timeout)?;
        Ok(Call::new(engine, async move { session.client().cluster_status().await.map(encoded) }))
    }

    fn get(&self, key: &[u8], reading: &Reading) -> PyResult<Call> {
        let (engine, session) = self.session(reading.timeout)?;
        let (key, options) = (copied(key), reading.options);
        Ok(Call::new(engine, async move { Ok(session.get_with(key, options).await?.0.found.map(|found| found.value)) }))
    }

    fn get_entry(&self, key: &[u8], reading: &Reading) -> PyResult<Call> {
        let (engine, session) = self.session(reading.timeout)?;
        let (key, options) = (copied(key), reading.options);
        Ok(Call::new(engine, async move { Ok(session.get_item_with(key, options).await?.map(Native)) }))
    }

    fn get_many(&self, keys: Vec<Bound<'_, pyo3::types::PyBytes>>, reading: &Reading) -> PyResult<Call> {
        let (engine, session) = self.session(reading.timeout)?;
        let keys = keys.iter().map(|key| copied(key.as_bytes())).collect();
        let options = reading.options;
        Ok(Call::new(engine, async move { Ok(session.get_many_with(keys, options).await?.values) }))
    }

    fn scan(
        &self,
        bounds: Bounds<'_>,
        limit: u64,
        reverse: bool,
        keys_only: bool,
        reading: &Reading,
    ) -> PyResult<Call> {
        let (engine, session) = self.session(reading.timeout)?;
        let scan = scan_of(bounds, limit, reverse);
        let scan = if keys_only { scan.keys_only() } else { scan };
        let options = reading.options;
        Ok(Call::new(engine.clone(), async move { Feed::of_scan(engine, session.scan_with(scan, options).await?) }))
    }

    fn count(&self, start: &[u8], end: &[u8], reading: &Reading) -> PyResult<Call> {
        let (engine, session) = self.session(reading.timeout)?;
        let (keys, options) = (Keys::range(copied(start), copied(end)), reading.options);
        Ok(Call::new(engine, async move { Ok(session.count_with(keys, options).await?.count) }))
    }

    /// The result is a `TxnResponse`.
    fn write(&self, method: &str, request: &[u8], timeout: Option<f64>) -> PyResult<Call> {
        let (engine, session) = self.session(timeout)?;
        let write = Write::decode(method, copied(request)).map_err(raised)?;
        Ok(Call::write(engine, async move { session.send(write).await.map(encoded) }))
    }

    fn resolve(
        &self,
        method: &str,
        request: &[u8],
        sent_at: f64,
        max_age: f64,
        timeout: Option<f64>,
    ) -> PyResult<Call> {
        let (engine, session) = self.session(timeout)?;
        let write = Write::decode(method, copied(request)).map_err(raised)?;
        let in_doubt = InDoubt { write, sent_at: UNIX_EPOCH.checked_add(duration(sent_at)).unwrap_or(UNIX_EPOCH) };
        Ok(Call::write(engine, async move { session.resolve(&in_doubt, duration(max_age)).await.map(encoded) }))
    }

    fn transact(&self, durability: i32, timeout: Option<f64>, resolve_for: Option<f64>) -> PyResult<Runs> {
        let mut options = TransactOptions::new().total_time(timeout.map_or(self.timeout, duration));
        if let Some(level) = level(durability)? {
            options = options.level(level);
        }
        if let Some(time) = resolve_for {
            options = options.resolve_for(duration(time));
        }
        Ok(Runs::new(self.engine()?, options))
    }

    fn lease(&self, ttl: f64) -> PyResult<Call> {
        let (engine, session) = self.session(None)?;
        Ok(Call::new(
            engine.clone(),
            async move { Ok(Held::of_lease(engine, session.hold_lease(duration(ttl)).await?)) },
        ))
    }

    /// The result is `None` if others are still ahead after `wait`.
    fn acquire(&self, name: &[u8], value: &[u8], ttl: f64, wait: Option<f64>) -> PyResult<Call> {
        let engine = self.engine()?;
        let (election, value) = (engine.session.election(copied(name)), copied(value));
        Ok(Call::new(engine.clone(), async move {
            let leadership = election.campaign_for(value, duration(ttl), wait.map(duration)).await?;
            Ok(leadership.map(|leadership| Held::of_lock(engine, leadership)))
        }))
    }

    fn leader(&self, name: &[u8]) -> PyResult<Call> {
        let engine = self.engine()?;
        let mut leaders = engine.session.election(copied(name)).observe();
        Ok(Call::new(engine, async move { Ok(leaders.next_with_position().await?.0.map(|leader| leader.value)) }))
    }

    fn observe(&self, name: &[u8]) -> PyResult<Call> {
        let engine = self.engine()?;
        let leaders = engine.session.election(copied(name)).observe();
        Ok(Call::new(engine.clone(), Feed::of_leaders(engine, leaders)))
    }

    fn watch(&self, request: &[u8], progress: bool, reading: &Reading) -> PyResult<Call> {
        let (engine, session) = self.session(None)?;
        let v1::WatchRequest { keys, after, return_previous, .. } = decoded(request)?;
        let mut keys = keys.into_iter();
        let mut watch = Watch::new(keys.next().unwrap_or_default()).preference(reading.preference);
        watch = keys.fold(watch, Watch::and);
        if let Some(after) = after {
            watch = watch.after(after.into());
        }
        if return_previous {
            watch = watch.previous();
        }
        if progress {
            watch = watch.progress();
        }

        let options = reading.options;
        Ok(Call::new(engine.clone(), async move {
            Ok(Feed::of_watch(engine, session.watch_with(watch, options).await?, progress))
        }))
    }

    /// Shows what the consumers of this client have confirmed so far.
    fn list_slots(&self) -> PyResult<Call> {
        let (engine, session) = self.session(None)?;
        Ok(Call::new(engine, async move {
            session.client().flush().await;
            Ok(encoded(session.client().list_slots().await?))
        }))
    }

    /// The result is a feed and its confirmations.
    fn consume(&self, request: &[u8]) -> PyResult<Call> {
        let (engine, session) = self.session(None)?;
        let request: v1::ConsumeRequest = decoded(request)?;
        Ok(Call::new(engine.clone(), async move {
            session.client().flush().await;
            let name = request.name.clone();
            Feed::of_consumer(engine, &name, session.client().consume(request).await?)
        }))
    }

    fn list_prepared(&self) -> PyResult<Call> {
        let (engine, session) = self.session(None)?;
        Ok(Call::new(engine, async move { session.client().list_prepared().await.map(encoded) }))
    }
}
