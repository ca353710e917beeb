//! Lists past commits, and takes them back in the running cluster.
//!
//! | module | what it does |
//! |---|---|
//! | `log` | reads the WAL from the node or the archive |
//! | `times` | finds times in it |
//! | `selection` | decides which writes a request means |
//! | `changes` | lists them |
//! | `plan` | collects the writes to the selected keys |
//! | `key_history` | decides from those how far a key goes back |
//! | `bulk` | tells the commits whose keys do not belong together |
//! | `whole` | finds which of the other commits can go back with all their keys |
//! | `old_values` | reads their earlier state from the history, or from a temporary store |
//! | `sources` | finds the keys for which another cluster may have later work |
//! | `apply` | passes that state to the sequencer, which checks each key for the time since the plan |
//! | `report` | sends the outcomes, with values and subscribers |
//!
//! An undo stores no progress. Its commits are a series whose name follows from the selection, so the next call, on any
//! primary, finds in the WAL how far it has come.

mod apply;
mod bulk;
mod changes;
mod key_history;
mod log;
mod old_values;
mod plan;
mod report;
mod selection;
mod sources;
mod times;
mod whole;

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tonic::Status;
use understudy_api::error::{Reason, RpcError};
use understudy_api::v1;
use understudy_database::reads::{Consistency, ReadPoint};
use understudy_database::{Database, READ_DEADLINE};
use understudy_member::node::NodeHandles;
use understudy_member::view::until_denied;
use understudy_rules::access::{Caller, KeyUse, Need, check};
use understudy_store::KeyRange;
use understudy_subscriber::Workers;
use understudy_types::{Position, WatchExt};

use self::log::Log;
use self::selection::keys_of;
use self::times::{Extent, TimeLookup, locate};

const UNDO: &str = "an undo";
const LIST: &str = "the list of changes";
const FIND: &str = "the search for a time";
/// Each call may hold a plan, an archived segment and a temporary store.
const CALLS_MAX: usize = 2;
/// A message takes no further key once it has this size.
const MESSAGE_BYTES: usize = 1 << 20;
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);
/// A client that takes no message for this time loses its call.
const STALL_MAX: Duration = Duration::from_secs(60);
const LATEST: Consistency = Consistency::Linearizable { token: None };
const APPLIED: Consistency = Consistency::Eventual { max_staleness_ms: None };

pub type Messages<M> = mpsc::Receiver<Result<M, Status>>;

/// The calls of the service `Undo` on one node.
pub struct Undos {
    node: Arc<NodeHandles>,
    database: Arc<Database>,
    workers: Workers,
    admin_calls: Arc<Semaphore>,
    /// Other users cannot keep an admin waiting.
    other_calls: Arc<Semaphore>,
    searches: Semaphore,
    stop: CancellationToken,
}

/// An admitted call, and what ends it early.
struct Call {
    node: Arc<NodeHandles>,
    caller: Caller,
    operation: &'static str,
    keys: KeyRange,
    is_admin: bool,
    progress: watch::Receiver<v1::UndoProgress>,
    shutdown_requested: watch::Receiver<bool>,
    stop: CancellationToken,
    _permit: OwnedSemaphorePermit,
}

struct Outbox<M>(mpsc::Sender<Result<M, Status>>);

impl Undos {
    pub fn new(node: Arc<NodeHandles>, database: Arc<Database>, workers: Workers, stop: CancellationToken) -> Self {
        let calls = || Semaphore::new(CALLS_MAX);
        Self {
            node,
            database,
            workers,
            admin_calls: calls().into(),
            other_calls: calls().into(),
            searches: calls(),
            stop,
        }
    }

    pub async fn list_changes(
        &self,
        caller: &Caller,
        request: v1::ListChangesRequest,
    ) -> Result<Messages<v1::ListChangesResponse>, RpcError> {
        let keys = request.selection.as_ref().map(keys_of).unwrap_or_default();
        let point = self.point(caller, LIST, &[read(&keys)], &LATEST).await.map_err(|error| advise(error, &keys))?;

        let (call, log) = self.begin(caller, LIST, keys, point)?;
        let report = |progress| v1::ListChangesResponse { progress: Some(progress), ..Default::default() };
        Ok(call.spawn(report, |outbox| Box::pin(changes::list(log, request, outbox))))
    }

    pub async fn undo_changes(
        &self,
        caller: &Caller,
        request: v1::UndoChangesRequest,
    ) -> Result<Messages<v1::UndoChangesResponse>, RpcError> {
        let selection = request.selection.unwrap_or_default();
        let keys = keys_of(&selection);
        let write = KeyUse::Clear { start: &keys.start, end: keys.end.as_deref() };
        let point =
            self.point(caller, UNDO, &[read(&keys), write], &LATEST).await.map_err(|error| advise(error, &keys))?;
        if point.engine.primary_timeline().is_none() {
            return Err(self.database.view().refusal(UNDO));
        }

        let (call, log) = self.begin(caller, UNDO, keys, point)?;
        let database = Arc::clone(&self.database);
        let report = |progress| v1::UndoChangesResponse { progress: Some(progress), ..Default::default() };
        Ok(call.spawn(report, |outbox| {
            let options = request.options.unwrap_or_default();
            let undo = apply::Undo {
                database,
                workers: self.workers.clone(),
                caller: caller.clone(),
                options,
                is_dry_run: !request.apply,
                outbox,
            };
            Box::pin(undo.run(log, selection))
        }))
    }

    /// `None` stands for now.
    pub async fn find_position(&self, caller: &Caller, time_us: Option<i64>) -> Result<Position, RpcError> {
        let Some(time_us) = time_us else { return Ok(self.point(caller, FIND, &[], &LATEST).await?.position) };
        let _turn = self.searches.acquire().await;

        // A node that has a later record knows the answer, however far it is behind.
        let applied = self.point(caller, FIND, &[], &APPLIED).await?;
        let mut log = Log::new(&self.node, applied, self.is_admin(caller));
        let mut located = locate(&mut log, time_us, Extent::Nearby).await?;
        if let TimeLookup::At { is_final: false, .. } = located {
            log = Log::new(&self.node, self.point(caller, FIND, &[], &LATEST).await?, log.is_admin);
            located = locate(&mut log, time_us, Extent::Nearby).await?;
        }
        located.position(&log, time_us)
    }

    pub fn reach(&self) -> v1::UndoReach {
        self.node.view.with(|view| v1::UndoReach {
            cluster_version: view.cluster.version.get(),
            history_retention_ms: view.cluster.settings.history_retention_ms,
            wal_keep_size_bytes: view.cluster.settings.wal_keep_size_bytes,
            system_id: view.cluster.system_id.to_string(),
        })
    }

    async fn point(
        &self,
        caller: &Caller,
        operation: &str,
        keys: &[KeyUse<'_>],
        consistency: &Consistency,
    ) -> Result<ReadPoint, RpcError> {
        self.database.read_point(caller, operation, keys, consistency, Instant::now() + READ_DEADLINE).await
    }

    fn is_admin(&self, caller: &Caller) -> bool {
        self.node.view.with(|view| check(view.access(), caller, Need::Admin).is_ok())
    }

    fn begin(
        &self,
        caller: &Caller,
        operation: &'static str,
        keys: KeyRange,
        point: ReadPoint,
    ) -> Result<(Call, Log), RpcError> {
        let is_admin = self.is_admin(caller);
        let calls = Arc::clone(if is_admin { &self.admin_calls } else { &self.other_calls });
        let busy = |_| RpcError::node_busy(operation, CALLS_MAX, "calls list or undo changes");
        let permit = calls.try_acquire_owned().map_err(busy)?;

        let log = Log::new(&self.node, point, is_admin);
        let call = Call {
            node: Arc::clone(&self.node),
            caller: caller.clone(),
            operation,
            keys,
            is_admin,
            progress: log.progress.subscribe(),
            shutdown_requested: log.engine.shutdown_requested(),
            stop: self.stop.clone(),
            _permit: permit,
        };
        Ok((call, log))
    }
}

impl Call {
    fn spawn<M: Send + 'static>(
        mut self,
        report: fn(v1::UndoProgress) -> M,
        work: impl FnOnce(Outbox<M>) -> BoxFuture<'static, Result<(), RpcError>>,
    ) -> Messages<M> {
        let (sender, messages) = mpsc::channel(3);
        // An error needs a place even if the client is slow. Without it, the stream would look complete.
        let last = sender.clone().try_reserve_owned().expect("the channel is new");
        let work = work(Outbox(sender.clone()));

        tokio::spawn(async move {
            let progress = self.progress.clone();
            let until_closed = async {
                while !sender.is_closed() {
                    drop(sender.try_send(Ok(report(progress.get()))));
                    sleep(PROGRESS_INTERVAL).await;
                }
            };
            let outcome = tokio::select! {
                biased;
                error = self.until_ended() => Err(error),
                () = until_closed => Ok(()),
                outcome = work => outcome,
            };
            if let Err(error) = outcome {
                last.send(Err(error.into()));
            }
        });
        messages
    }

    /// Each commit of an undo checks the grant to write.
    async fn until_ended(&mut self) -> RpcError {
        let keys = [read(&self.keys)];
        let need = if self.is_admin { Need::Admin } else { Need::Keys(&keys) };
        let stops = RpcError::not_ready(self.operation, "it stops, or replaces its data");
        tokio::select! {
            denied = until_denied(self.node.view.subscribe(), &self.caller, self.operation, need) => denied,
            _ = self.shutdown_requested.wait_for(|requested| *requested) => stops,
            () = self.stop.cancelled() => stops,
        }
    }
}

impl<M> Outbox<M> {
    async fn send(&self, message: M) -> Result<(), RpcError> {
        let sent = self.0.send_timeout(Ok(message), STALL_MAX).await;
        sent.map_err(|_| refused(format!("the client has read nothing for {STALL_MAX:?}; repeat the call")))
    }
}

fn read(keys: &KeyRange) -> KeyUse<'_> {
    KeyUse::Scan { start: &keys.start, end: keys.end.as_deref() }
}

/// A user with grants for some keys needs a narrower selection, and no further grant.
fn advise(error: RpcError, keys: &KeyRange) -> RpcError {
    if error.reason == Reason::PermissionDenied && keys.as_single().is_none() {
        return error.with_advice("select only the user's own keys with --prefix, or ask an admin");
    }
    error
}

/// An error after which a client does not try again automatically.
fn refused(message: impl Into<String>) -> RpcError {
    RpcError::new(Reason::Refused, message)
}

fn failed(error: impl std::error::Error) -> RpcError {
    refused(understudy_types::text::with_causes(&error))
}

#[cfg(test)]
mod tests {
    use understudy_member::view::denial;
    use understudy_rules::access::AccessDenial;

    use super::*;

    #[test]
    fn a_user_without_a_grant_for_a_range_is_told_to_select_less() {
        let denied = AccessDenial::Keys { user: "app".parse().unwrap(), what: "read \"a; b\"".to_owned() };
        let message = |keys: KeyRange| advise(denial("an undo", &denied), &keys).message;

        assert_eq!(
            message(KeyRange::default()),
            "an undo is refused: user app may not read \"a; b\"; select only the user's own keys with --prefix, or ask an admin"
        );
        assert_eq!(
            message(KeyRange { start: "a".into(), end: Some("a\0".into()) }),
            "an undo is refused: user app may not read \"a; b\"; an admin can grant that to one of the user's roles"
        );
    }
}
