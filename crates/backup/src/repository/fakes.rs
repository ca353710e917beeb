//! An object store in memory that fails on request.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures::StreamExt;
use object_store::client::{HttpError, HttpErrorKind};
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{
    CopyOptions, GetOptions, GetResult, GetResultPayload, ListResult, MultipartUpload, ObjectMeta, ObjectStore,
    ObjectStoreExt, PutMultipartOptions, PutOptions, PutPayload, PutResult, Result, UploadPart,
};
use parking_lot::Mutex;
use tokio_stream::Stream;
use understudy_testkit::random::Random;

type Stored<T> = std::pin::Pin<Box<dyn Stream<Item = Result<T>> + Send>>;

/// What happens to requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Fault {
    #[default]
    None,
    /// Nothing is done.
    Refused,
    /// An object is stored, but the answer is an error.
    AnswerLost,
    /// There is never an answer.
    Hangs,
    /// All writes share a link of 512 KiB/s.
    Slow,
    /// This many transfers lose their connection, too late for a retry by `object_store`.
    Resets(u32),
}

/// Clones share their content and the fault.
#[derive(Debug, Clone, Default)]
pub struct FaultyStore {
    inner: Arc<InMemory>,
    fault: Arc<Mutex<Fault>>,
    /// `None` while requests are not delayed.
    delays: Arc<Mutex<Option<Random>>>,
    link: Arc<tokio::sync::Mutex<()>>,
    /// The multipart uploads that are neither complete nor aborted.
    pub uploads: Arc<AtomicU64>,
}

impl std::fmt::Display for FaultyStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("FaultyStore")
    }
}

fn error(text: &str) -> object_store::Error {
    object_store::Error::Generic { store: "FaultyStore", source: text.into() }
}

impl FaultyStore {
    pub fn set(&self, fault: Fault) {
        *self.fault.lock() = fault;
    }

    /// From now on, requests of concurrent tasks arrive in a random order.
    pub fn shuffle(&self, seed: u64) {
        *self.delays.lock() = Some(Random::new(seed));
    }

    async fn delay(&self) {
        let turns = self.delays.lock().as_mut().map_or(0, |random| random.below(8));
        for _ in 0..turns {
            tokio::task::yield_now().await;
        }
    }

    fn fault(&self) -> Fault {
        *self.fault.lock()
    }

    fn check_connection(&self) -> Result<()> {
        let mut fault = self.fault.lock();
        let Fault::Resets(left @ 1..) = *fault else { return Ok(()) };
        *fault = Fault::Resets(left - 1);
        let reset =
            HttpError::new(HttpErrorKind::Interrupted, std::io::Error::from(std::io::ErrorKind::ConnectionReset));
        Err(object_store::Error::Generic { store: "FaultyStore", source: reset.into() })
    }

    /// Concurrent writes take turns on the link.
    async fn send(&self, bytes: usize) -> Result<()> {
        for _ in (0..bytes).step_by(64 << 10).filter(|_| self.fault() == Fault::Slow) {
            let _turn = self.link.lock().await;
            tokio::time::sleep(std::time::Duration::from_millis(125)).await;
        }
        self.check_connection()?;
        self.check().await
    }

    async fn check(&self) -> Result<()> {
        self.delay().await;
        match self.fault() {
            Fault::None | Fault::AnswerLost | Fault::Slow | Fault::Resets(_) => Ok(()),
            Fault::Refused => Err(error("the store is away")),
            Fault::Hangs => std::future::pending().await,
        }
    }
}

#[tonic::async_trait]
impl ObjectStore for FaultyStore {
    async fn put_opts(&self, location: &Path, payload: PutPayload, options: PutOptions) -> Result<PutResult> {
        self.send(payload.content_length()).await?;
        let stored = self.inner.put_opts(location, payload, options).await?;
        if self.fault() == Fault::AnswerLost { Err(error("the connection was lost")) } else { Ok(stored) }
    }

    async fn put_multipart_opts(
        &self,
        location: &Path,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        self.check().await?;
        self.uploads.fetch_add(1, Ordering::Relaxed);
        Ok(Box::new(FaultyUpload {
            store: self.clone(),
            inner: self.inner.put_multipart_opts(location, options).await?,
        }))
    }

    async fn get_opts(&self, location: &Path, options: GetOptions) -> Result<GetResult> {
        self.check().await?;
        let has_body = !options.head;
        let mut found = self.inner.get_opts(location, options).await?;
        if has_body && let Err(reset) = self.check_connection() {
            let first_half = self.inner.get_range(location, 0..found.meta.size / 2).await;
            found.payload = GetResultPayload::Stream(futures::stream::iter([first_half, Err(reset)]).boxed());
        }
        Ok(found)
    }

    fn delete_stream(&self, locations: Stored<Path>) -> Stored<Path> {
        let delayed = self.clone();
        let locations = locations.then(move |location| {
            let delayed = delayed.clone();
            async move {
                delayed.delay().await;
                location
            }
        });
        self.inner.delete_stream(locations.boxed())
    }

    fn list(&self, prefix: Option<&Path>) -> Stored<ObjectMeta> {
        match self.fault() {
            Fault::None | Fault::AnswerLost | Fault::Slow | Fault::Resets(_) => {
                let (delayed, prefix) = (self.clone(), prefix.cloned());
                let list = async move {
                    delayed.delay().await;
                    delayed.inner.list(prefix.as_ref())
                };
                futures::stream::once(list).flatten().boxed()
            }
            Fault::Refused => Box::pin(tokio_stream::once(Err(error("the store is away")))),
            Fault::Hangs => Box::pin(tokio_stream::pending()),
        }
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.check().await?;
        self.inner.list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.inner.copy_opts(from, to, options).await
    }
}

#[derive(Debug)]
struct FaultyUpload {
    store: FaultyStore,
    inner: Box<dyn MultipartUpload>,
}

#[tonic::async_trait]
impl MultipartUpload for FaultyUpload {
    fn put_part(&mut self, data: PutPayload) -> UploadPart {
        let (store, bytes, stored) = (self.store.clone(), data.content_length(), self.inner.put_part(data));
        Box::pin(async move { store.send(bytes).await.and(stored.await) })
    }

    async fn complete(&mut self) -> Result<PutResult> {
        self.store.check().await?;
        self.store.uploads.fetch_sub(1, Ordering::Relaxed);
        let stored = self.inner.complete().await?;
        if self.store.fault() == Fault::AnswerLost { Err(error("the parts are gone")) } else { Ok(stored) }
    }

    async fn abort(&mut self) -> Result<()> {
        self.store.check().await?;
        self.store.uploads.fetch_sub(1, Ordering::Relaxed);
        self.inner.abort().await
    }
}
