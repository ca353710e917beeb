//! Sends the keys and leases of one revision as a snapshot of etcd.
//!
//! They are first copied into a [`SnapshotWriter`], so a slow client holds neither old versions nor the engine.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, stream};
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio::time::timeout;
use tonic::Status;
use understudy_api::error::RpcError;
use understudy_engine::Item;
use understudy_etcd_api::etcdserverpb::{ResponseHeader, SnapshotResponse};
use understudy_etcd_snapshot::{Auth, SnapshotWriter};
use understudy_member::node::NodeHandles;
use understudy_rules::access::{KeyUse, Need};
use understudy_rules::resources::disk::DiskSpace;
use understudy_store::{KeyRange, Order, Values};
use understudy_types::{LeaseId, WatchExt, millis, run_blocking};

use crate::answers::Answers;
use crate::backend::{Backend, Call, Point, Revisions, key_value};
use crate::error::translate;
use crate::leader::leader;

const OPERATION: &str = "the snapshot";
/// Each needs a thread, and about 50 MiB for sorting.
const SNAPSHOTS_MAX: usize = 2;
/// How long a client may take no chunk.
const STALL_MAX: Duration = Duration::from_secs(60);
/// etcd has no TTL without a lease. Such keys get the lease with this id plus their remaining seconds.
const TTL_LEASES: i64 = 0x7474_6C00 << 32;

pub(crate) struct Snapshots {
    backend: Backend,
    scratch_dir: PathBuf,
    space: watch::Receiver<DiskSpace>,
    running: Arc<Semaphore>,
}

impl Snapshots {
    pub fn new(backend: Backend, node: &NodeHandles) -> Self {
        let running = Arc::new(Semaphore::new(SNAPSHOTS_MAX));
        Self { backend, scratch_dir: node.config.data_dir.clone(), space: node.space.clone(), running }
    }

    pub async fn take(&self, call: Call) -> Result<Answers<SnapshotResponse>, Status> {
        authorize(&self.backend, &call)?;
        let permit = Arc::clone(&self.running).acquire_owned().await.expect("the semaphore is never closed");

        // As in etcd, a member without a majority still gives what it has.
        let is_local = {
            let view = self.backend.database().view();
            view.check_export(OPERATION)?;
            leader(&view).is_none() || view.is_delayed() || view.recovery.is_some()
        };
        let point = self.backend.point(&call, is_local).await?;
        let writer = self.collect(&call, &point).await?;

        let backend = self.backend.clone();
        let chunks = send(writer, backend.header_at(point.revision()), permit);
        Ok(chunks.map(move |chunk| authorize(&backend, &call).and(chunk)).boxed())
    }

    async fn collect(&self, call: &Call, point: &Point) -> Result<SnapshotWriter, Status> {
        let database = self.backend.database();
        let _history = database.hold_history(point.position);
        let auth = if database.view().access().enabled { Auth::OnlyRoot } else { Auth::Open };
        let mut writer = SnapshotWriter::new(point.revision(), auth, self.scratch_dir.clone());

        let keys = database.read_range(
            &call.caller,
            call.flow,
            point.position,
            KeyRange::default(),
            (Order::Ascending, Values::Read),
        );
        let mut keys = keys.map_err(translate)?;
        while let Some(page) = keys.next_page(usize::MAX).await.map_err(translate)? {
            let revisions = point.revisions.clone();
            writer = self.add(writer, page, move |writer, item| add_key(writer, &revisions, item)).await?;
        }

        let mut next = Some(LeaseId::new(0));
        while let Some(start) = next {
            let (page, rest) = database.leases_at(&call.caller, point.position, start).await.map_err(translate)?;
            writer = self
                .add(writer, page, |writer, lease| writer.add_lease(lease.id.get().cast_signed(), seconds(lease.ttl)))
                .await?;
            next = rest;
        }
        Ok(writer)
    }

    /// Like a backup, a snapshot gives up before the node would refuse writes.
    async fn add<T: Send + 'static>(
        &self,
        mut writer: SnapshotWriter,
        page: impl IntoIterator<Item = T> + Send + 'static,
        add: impl Fn(&mut SnapshotWriter, T) -> io::Result<()> + Send + 'static,
    ) -> Result<SnapshotWriter, Status> {
        if writer.uses_disk() && !self.space.get().allows_backups() {
            let why = "this node lacks the disk space to sort a copy of its keys; free some, or ask another node";
            return Err(RpcError::refused(OPERATION, why).into());
        }
        let added = run_blocking(move || page.into_iter().try_for_each(|one| add(&mut writer, one)).map(|()| writer));
        added.await.map_err(failed)
    }
}

fn authorize(backend: &Backend, call: &Call) -> Result<(), Status> {
    let all_keys = [KeyUse::Scan { start: b"", end: None }];
    backend.database().view().authorize(&call.caller, OPERATION, Need::Keys(&all_keys)).map(drop).map_err(translate)
}

fn seconds(ttl: Duration) -> i64 {
    millis(ttl).div_ceil(1_000).max(1).cast_signed()
}

fn add_key(writer: &mut SnapshotWriter, revisions: &Revisions, item: Item) -> io::Result<()> {
    let ttl = item.ttl;
    let mut entry = key_value(revisions, item);
    if entry.lease != 0 {
        // The real lease replaces this one, unless it has ended and its keys are just being deleted.
        writer.add_lease(entry.lease, 1)?;
    } else if let Some(ttl) = ttl {
        entry.lease = TTL_LEASES + seconds(ttl);
        writer.add_lease(entry.lease, seconds(ttl))?;
    }
    writer.add_key(&entry)
}

/// The stream ends without an error only after the whole snapshot.
fn send(writer: SnapshotWriter, header: ResponseHeader, permit: OwnedSemaphorePermit) -> Answers<SnapshotResponse> {
    let (chunks, mut received) = mpsc::channel(2);
    let runtime = Handle::current();
    let writing = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        writer.finish(
            || !chunks.is_closed(),
            |blob, remaining_bytes| {
                let chunk = SnapshotResponse { header: Some(header), remaining_bytes, blob: blob.into() };
                let sent = runtime.block_on(async { timeout(STALL_MAX, chunks.send(chunk)).await });
                sent.ok().and_then(Result::ok).ok_or_else(|| io::Error::other("the client has stopped reading"))
            },
        )
    });

    let failure = stream::once(writing).filter_map(|ended| {
        let error = ended.unwrap_or_else(|error| Err(error.into())).err();
        std::future::ready(error.map(failed))
    });
    stream::poll_fn(move |context| received.poll_recv(context)).map(Ok).chain(failure.map(Err)).boxed()
}

fn failed(error: io::Error) -> Status {
    RpcError::internal(format!("cannot make {OPERATION}: {error}; try again, or use Understudy's `backup create`"))
        .into()
}
