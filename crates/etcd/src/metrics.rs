//! `/metrics`, for the alerts and dashboards that were written for etcd.
//!
//! etcd asks a scraper for no user. With access control, such a scraper still gets the facts that `/health`, `/version` and the
//! member list tell everybody, so it neither reports the node as down nor misses the loss of the leader.

mod calls;
mod table;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, UNIX_EPOCH};

use axum::response::IntoResponse;
use bytes::Bytes;
use http::header::{AUTHORIZATION, CONTENT_TYPE};
use http::{Request, Response};
use rustix::process::{Resource, getrlimit};
use rustix::time::{ClockId, clock_gettime};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tonic::body::Body;
use understudy_api::error::RpcError;
use understudy_database::access::Logins;
use understudy_front::credentials::credentials;
use understudy_front::monitors;
use understudy_member::view::NodeView;
use understudy_rules::access::{self, Caller, Need, token};
use understudy_rules::resources::disk::DiskSpace;
use understudy_rules::settings::etcd::version;
use understudy_telemetry::Telemetry;
use understudy_telemetry::exposition::{self, Exposition};
use understudy_telemetry::process::{open_files, resident_bytes};
use understudy_types::{WatchExt, millis, run_blocking};

use self::calls::Calls;
use crate::backend::Backend;
use crate::leader::leader;
use crate::maintenance::quota_bytes;
use crate::port::token_of;

/// Full scrapes that are being collected or sent.
const SCRAPES_MAX: usize = 32;

pub(crate) struct Metrics {
    backend: Backend,
    logins: Arc<Logins>,
    telemetry: Telemetry,
    space: watch::Receiver<DiskSpace>,
    scrapes: Arc<Semaphore>,
    calls: Calls,
}

/// Holds its permit until the connection has sent the text.
struct Scrape {
    text: String,
    _permit: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for Scrape {
    fn as_ref(&self) -> &[u8] {
        self.text.as_bytes()
    }
}

impl Metrics {
    pub fn new(backend: Backend, logins: Arc<Logins>, telemetry: Telemetry, space: watch::Receiver<DiskSpace>) -> Self {
        Self { backend, logins, telemetry, space, scrapes: Arc::new(Semaphore::new(SCRAPES_MAX)), calls: Calls::new() }
    }

    pub async fn answer(self: Arc<Self>, request: Request<()>) -> Response<Body> {
        let response = match self.scrape(&request).await {
            Ok(text) => ([(CONTENT_TYPE, exposition::CONTENT_TYPE)], text).into_response(),
            Err(error) => monitors::refusal(&error),
        };
        response.map(Body::new)
    }

    async fn scrape(self: Arc<Self>, request: &Request<()>) -> Result<Bytes, RpcError> {
        if !self.is_monitor(request).await? {
            let text = public(&self.logins.view(), self.started()).render_table(table::TABLE);
            return Ok(format!("# The other metrics need a user with the role monitor.\n{text}").into());
        }

        let permit = Arc::clone(&self.scrapes).try_acquire_owned();
        let permit = permit.map_err(|_| RpcError::node_busy("the scrape", SCRAPES_MAX, "scrapes are in progress"))?;
        Ok(run_blocking(move || Bytes::from_owner(Scrape { text: self.collect(), _permit: permit })).await)
    }

    /// A password or token that does not prove a monitor is an error. A token of another system counts as none, because the usual
    /// scraper in Kubernetes sends that of its service account.
    async fn is_monitor(&self, request: &Request<()>) -> Result<bool, RpcError> {
        let view = self.logins.view();
        let Some(mut from) = credentials(&self.logins, &view, request).filter(|_| view.knows_users()) else {
            return Ok(false);
        };
        let given = token_of(request);
        let is_foreign = given.is_some_and(|given| !given.starts_with(token::PREFIX));
        let basic = monitors::basic(request);
        from.login = given.filter(|_| !is_foreign).map(|token| self.logins.use_etcd_token(&view, token));
        if (is_foreign && basic.is_none()) || !request.headers().contains_key(AUTHORIZATION) {
            return Ok(access::check(view.access(), &Caller::Client(from), Need::Monitor).is_ok());
        }

        // A view holds the engine, which a seed may have to replace while the password is checked.
        drop(view);
        monitors::authorize(&self.logins, Some(from), basic).await.map(|()| true)
    }

    /// Blocks on IO.
    fn collect(&self) -> String {
        let view = self.logins.view();
        let instruments = self.telemetry.instruments();
        let mut out = public(&view, self.started());
        out.count(&table::IS_LEADER, &[], (leader(&view) == Some(view.me)).into());
        out.count(&table::REVISION, &[], self.backend.header().revision.cast_unsigned());
        out.count(&table::WATCHERS, &[], instruments.watches.load(Ordering::Relaxed));
        out.histogram(&table::FSYNC, &[], &instruments.fsync);
        out.histogram(&table::STORE_WRITE, &[], &instruments.store_write);

        for peer in view.cluster.members.keys().filter(|peer| **peer != view.me) {
            let id = format!("{:x}", peer.get());
            let heartbeats = instruments.peers.of(*peer);
            out.histogram(&table::ROUND_TRIP, &[&id], &heartbeats.round_trip);
            out.count(&table::PEER_FAILURES, &[&id], heartbeats.failures.get());
        }

        self.collect_data(&mut out, &view);
        self.collect_process(&mut out);
        self.calls.collect(&mut out);
        out.render_table(table::TABLE)
    }

    fn collect_data(&self, out: &mut Exposition, view: &NodeView) {
        let Some(engine) = &view.engine else { return };
        out.count(&table::PENDING, &[], engine.waiting().total);
        if let Some(keys) = engine.store().key_count() {
            out.count(&table::KEYS, &[], keys);
        }

        let Ok(size_bytes) = engine.store().size_bytes() else { return };
        out.count(&table::SIZE, &[], size_bytes);
        out.count(&table::SIZE_IN_USE, &[], size_bytes);
        out.count(&table::QUOTA, &[], quota_bytes(size_bytes, &self.space.get()));
    }

    /// In Unix time.
    fn started(&self) -> Duration {
        self.telemetry.started().duration_since(UNIX_EPOCH).unwrap_or_default()
    }

    fn collect_process(&self, out: &mut Exposition) {
        out.set(&table::START, &[], self.started().as_secs_f64());
        let cpu = clock_gettime(ClockId::ProcessCPUTime);
        out.set(&table::CPU, &[], cpu.tv_sec as f64 + cpu.tv_nsec as f64 / 1e9);

        for (metric, value) in [
            (&table::MEMORY, resident_bytes()),
            (&table::OPEN_FDS, open_files()),
            (&table::MAX_FDS, getrlimit(Resource::Nofile).current),
        ] {
            if let Some(value) = value {
                out.count(metric, &[], value);
            }
        }
    }
}

fn public(view: &NodeView, started: Duration) -> Exposition {
    let version = version(&view.cluster.settings);
    let mut out = Exposition::default();
    out.count(&table::HAS_LEADER, &[], leader(view).is_some().into());
    let seen = view.cluster.history.iter().filter(|promotion| promotion.time_ms >= millis(started).cast_signed());
    out.count(&table::LEADER_CHANGES, &[], seen.count() as u64);
    out.count(&table::VERSION, &[version], 1);
    out.count(&table::CLUSTER_VERSION, &[version.rsplit_once('.').map_or(version, |(minor, _)| minor)], 1);
    out.count(&table::ID, &[&format!("{:x}", view.me.get())], 1);
    out
}
