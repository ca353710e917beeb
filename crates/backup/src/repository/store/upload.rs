//! Uploads a large object in parts. A bucket keeps the parts of an unfinished upload and charges for them, so an upload
//! that fails or is dropped is aborted in the background.

use std::time::Duration;

use bytes::Bytes;
use object_store::{MultipartUpload, ObjectStoreExt};
use tokio::runtime::Handle;
use tokio::sync::{RwLock, RwLockReadGuard};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use understudy_types::Backoff;

use super::{Failure, Store, Target, unless_missing};

const ABORT_BACKOFF: Backoff = Backoff::from_millis(1_000, 300_000);
/// How long an abort is repeated: the outage that failed the upload may last.
const ABORT_MAX: Duration = Duration::from_secs(3_600);
/// How long the parts in transit may take before an abort. A bucket can keep a part that it was storing during the abort.
const PARTS_END_MAX: Duration = Duration::from_secs(3);
/// How long a process that ends waits for aborts.
const STOP_MAX: Duration = Duration::from_secs(5);

/// Each upload holds this lock for reading until it is complete or aborted.
static UNFINISHED: RwLock<()> = RwLock::const_new(());

/// Gives dropped uploads a moment to remove their parts. Call it before the process ends.
pub async fn wait_for_uploads() {
    if timeout(STOP_MAX, UNFINISHED.write()).await.is_err() {
        tracing::warn!("the parts of an incomplete upload remain in the repository");
    }
}

pub(in crate::repository) struct Upload {
    store: Store,
    path: String,
    /// `None` once the upload is complete.
    open: Option<Open>,
}

struct Open {
    upload: Box<dyn MultipartUpload>,
    sending: JoinSet<Result<(), Failure>>,
    /// Its directory must stay open until the upload has ended.
    target: Target,
    _unfinished: RwLockReadGuard<'static, ()>,
}

impl Store {
    /// Starts to write a large object, which gets its name when the upload is finished. It then replaces an object of
    /// the same name.
    pub async fn upload(&self, path: &str) -> Result<Upload, Failure> {
        let (store, path) = (self.clone(), path.to_owned());
        // A task of its own receives the id of the upload even if the caller is dropped, and can then abort it.
        let begin = tokio::spawn(async move {
            let unfinished = UNFINISHED.read().await;
            let (inner, location, directory) = (store.inner.clone(), store.path(&path), store.directory.clone());
            let request = async move {
                let target = Target::open(directory, location).await?;
                Ok((target.write(inner.put_multipart(&target.location)).await?, target))
            };
            let (upload, target) = store.attempt("write", &path, 0, request).await?;
            let open = Open { upload, sending: JoinSet::new(), target, _unfinished: unfinished };
            Ok(Upload { store, path, open: Some(open) })
        });
        begin.await.expect("beginning an upload does not panic")
    }
}

impl Upload {
    /// Waits until the link has room, and starts to send the next part. Returns the error of an earlier part.
    pub async fn put(&mut self, part: Bytes) -> Result<(), Failure> {
        let (store, path, bytes) = (self.store.clone(), self.path.clone(), part.len() as u64);
        let open = self.open.as_mut().expect("the upload is not finished");
        let permit = store.window.enter().await;
        while let Some(sent) = open.sending.try_join_next() {
            sent.expect("sending a part does not panic")?;
        }
        let request = open.upload.put_part(part.into());
        open.sending.spawn(async move {
            let (_permit, began) = (permit, Instant::now());
            store.limited("write", &path, bytes, request).await?;
            store.window.note_sent(began.elapsed());
            Ok(())
        });
        Ok(())
    }

    /// `bytes` is the size of the object: a directory syncs all of it now.
    pub async fn finish(mut self, bytes: u64) -> Result<(), Failure> {
        let open = self.open.as_mut().expect("the upload is not finished");
        while let Some(sent) = open.sending.join_next().await {
            sent.expect("sending a part does not panic")?;
        }
        self.store.limited("write", &self.path, bytes, open.target.write(open.upload.complete())).await?;
        self.open = None;
        Ok(())
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        if let (Some(open), Ok(runtime)) = (self.open.take(), Handle::try_current()) {
            runtime.spawn(abort(self.store.clone(), std::mem::take(&mut self.path), open));
        }
    }
}

async fn abort(store: Store, path: String, mut open: Open) {
    let parts_ended = async { while open.sending.join_next().await.is_some() {} };
    if timeout(PARTS_END_MAX, parts_ended).await.is_err() {
        open.sending.shutdown().await;
    }

    // A directory allows only one attempt. The next expiry removes what is left there.
    let mut pauses = ABORT_BACKOFF.within(if store.is_bucket() { ABORT_MAX } else { Duration::ZERO });
    while let Err(Failure { error, .. }) =
        unless_missing(store.limited("abort the upload of", &path, 0, open.upload.abort()).await)
    {
        let Some(pause) = pauses.next() else {
            return tracing::warn!(%error, "the parts of an incomplete upload remain in the repository");
        };
        sleep(pause).await;
    }
}
