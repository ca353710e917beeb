//! The object store of a repository: names objects by their path below the URL, and limits how long a request takes.
//!
//! Every object passes [`cipher`] on its way in and out; only the methods named `raw` leave that out. In a directory, an object is written to a temporary file, synced, linked
//! to its name, and then the directory is synced, so that it is complete and durable once [`Store::create`] returns. The
//! directory of a `file://` URL must exist: otherwise a missing mount would silently fill the disk below it.
//!
//! A directory on a network file system may hang, and its system calls cannot be cancelled. Each request to a directory
//! therefore runs in a task of its own, which keeps its permit until the system call returns.

use std::fs::File;
use std::path::{Path as FilePath, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{GetResult, ObjectMeta, ObjectStore, ObjectStoreExt, PutMode, PutOptions};
use parking_lot::Mutex;
use tokio::sync::{OnceCell, Semaphore};
use understudy_types::{Cloud, RepositoryUrl, run_blocking};

pub(super) use self::cipher::Cipher;
pub(crate) use self::directory::find_entry;
use self::explain::{explain, is_deletion_throttled, is_missing_object, is_offline};
pub use self::key_file::PublicKey;
use self::keys::Keys;
pub(super) use self::keys::names_of as key_names;
pub use self::keys::{Encryption, KeyError, decrypt_file};
pub(crate) use self::list::ListedObject;
use self::pace::{Window, slowest_transfer};
use self::retry::Cause;
pub(super) use self::retry::Failure;
use self::target::Target;
pub use self::upload::wait_for_uploads;
use super::error::RepositoryError;
use crate::problem::Problem;

mod azure;
mod cipher;
mod directory;
mod explain;
mod google;
mod key_file;
mod keys;
mod list;
mod pace;
mod retry;
mod s3;
mod target;
mod upload;
mod variables;

/// How long a request without data may take.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the client of a bucket is handed out. The next one reads the files with credentials again.
const CLIENT_AGE_MAX: Duration = Duration::from_secs(3_600);
const FILES_MAX: usize = 4;
/// The object with which a bucket is tested for conditional writes.
const PROBE: &str = "conditional-write-test";
const CONDITION_ADVICE: &str = "update the server, or choose a repository that supports conditional writes";
/// The maximum number of requests to a directory that run at the same time, including those that hang.
const DIRECTORY_REQUESTS_MAX: usize = 16;

/// The directory of a `file://` URL.
#[derive(Debug, Clone)]
struct Directory {
    path: Arc<FilePath>,
    /// The same path in `inner`.
    location: Path,
    permits: Arc<Semaphore>,
}

#[derive(Debug, Clone)]
pub(super) struct Store {
    /// Without a slash at its end.
    url: Arc<str>,
    /// The path of the URL in `inner`.
    root: Path,
    inner: Arc<dyn ObjectStore>,
    directory: Option<Directory>,
    /// Set once a bucket has passed [`Store::probe`]; `None` if the store needs no test.
    probed: Option<Arc<OnceCell<()>>>,
    keys: Arc<Keys>,
    window: Arc<Window>,
    /// How many files of a backup are stored at the same time.
    pub files_max: usize,
    answers: Arc<AtomicU64>,
    /// How long a request without data may take.
    pub timeout: Duration,
}

impl Store {
    /// Takes the variables of this process, whose tasks share the client of a bucket with its connections and tokens.
    pub fn shared(url: &str) -> Result<Self, RepositoryError> {
        static BUCKETS: Mutex<Vec<(Instant, Store)>> = Mutex::new(Vec::new());
        let url = url.parse::<RepositoryUrl>()?.to_string();
        let mut buckets = BUCKETS.lock();
        buckets.retain(|(opened_at, _)| opened_at.elapsed() < CLIENT_AGE_MAX);
        if let Some((_, store)) = buckets.iter().find(|(_, store)| store.url() == url) {
            return Ok(Self { window: Arc::default(), answers: Arc::default(), ..store.clone() });
        }

        let text = |text: std::ffi::OsString| text.to_string_lossy().into_owned();
        let store = Self::open(&url, std::env::vars_os().map(|(name, value)| (text(name), text(value))))?;
        if store.is_bucket() {
            buckets.push((Instant::now(), store.clone()));
        }
        Ok(store)
    }

    /// `environment` contains the variables that configure the client of a cloud.
    pub fn open(url: &str, environment: impl Iterator<Item = (String, String)>) -> Result<Self, RepositoryError> {
        let parsed: RepositoryUrl = url.parse()?;
        let url = parsed.to_string();
        let unusable =
            |reason| RepositoryError::Store { action: "use", object: url.clone(), reason: Problem::of_cause(reason) };
        let path = |path: &str| Path::parse(path).map_err(|error| unusable(explain(&error.into(), None).text));
        match &parsed {
            RepositoryUrl::Directory(dir) => {
                let permits = Arc::new(Semaphore::new(DIRECTORY_REQUESTS_MAX));
                let directory = Directory { path: PathBuf::from(dir).into(), location: path(dir)?, permits };
                let inner = Arc::new(LocalFileSystem::new().with_fsync(true));
                Ok(Self { directory: Some(directory), ..Self::new(&url, path(dir)?, inner) })
            }
            RepositoryUrl::Bucket { cloud, bucket, prefix } => {
                let environment: Vec<_> = environment.collect();
                let client = match cloud {
                    Cloud::S3 => s3::client(bucket, &environment),
                    Cloud::Azure => azure::client(bucket, &environment),
                    Cloud::Google => google::client(bucket, &environment),
                };
                let inner = client.map_err(unusable)?;
                Ok(Self { probed: Some(Arc::default()), ..Self::new(&url, path(prefix)?, inner) })
            }
        }
    }

    fn new(url: &str, root: Path, inner: Arc<dyn ObjectStore>) -> Self {
        let (window, answers) = Default::default();
        Self {
            url: url.into(),
            keys: Keys::plain(url, root.clone()),
            root,
            inner,
            directory: None,
            probed: None,
            window,
            files_max: FILES_MAX,
            answers,
            timeout: REQUEST_TIMEOUT,
        }
    }

    /// Limits the parts of uploads in memory to about `parts`: one half is in flight, and each file prepares up to four.
    pub fn with_parts(self, parts: usize) -> Self {
        Self { window: Arc::new(Window::up_to(parts / 2)), files_max: (parts / 8).clamp(1, FILES_MAX), ..self }
    }

    #[cfg(test)]
    pub fn with(inner: Arc<dyn ObjectStore>) -> Self {
        Self::new("memory://", Path::default(), inner)
    }

    /// The part below `dir`, which is created on demand, unlike the directory of the URL.
    pub fn below(self, dir: &str) -> Self {
        Self { url: self.url_of(dir).into(), root: self.path(dir), ..self }
    }

    /// The directory of a `file://` URL.
    pub fn directory(&self) -> Option<PathBuf> {
        self.directory.as_ref().map(|_| FilePath::new("/").join(self.root.as_ref()))
    }

    pub fn is_bucket(&self) -> bool {
        self.directory.is_none()
    }

    pub fn url(&self) -> &str {
        &self.url
    }

    /// The URL of an object, for messages.
    pub fn url_of(&self, path: &str) -> String {
        format!("{}/{path}", self.url)
    }

    fn path(&self, path: &str) -> Path {
        // `Path::from` escapes characters such as `~`, so it would not find a listed object with a foreign name.
        let path = Path::parse(path).unwrap_or_else(|_| Path::from(path));
        Path::from_iter(self.root.parts().chain(path.parts()))
    }

    /// Rises with every request that succeeds.
    pub fn answers(&self) -> u64 {
        self.answers.load(Ordering::Relaxed)
    }

    /// Runs a request that transfers `bytes`. `path` and `action` are for its error.
    async fn run<T: Send + 'static>(
        &self,
        action: &'static str,
        path: &str,
        bytes: u64,
        request: impl Future<Output = object_store::Result<T>> + Send + 'static,
    ) -> Result<T, RepositoryError> {
        Ok(self.attempt(action, path, bytes, request).await?)
    }

    /// Like [`Store::run`], for [`Store::repeat`].
    async fn attempt<T: Send + 'static>(
        &self,
        action: &'static str,
        path: &str,
        bytes: u64,
        request: impl Future<Output = object_store::Result<T>> + Send + 'static,
    ) -> Result<T, Failure> {
        let Some(Directory { path: root, permits, .. }) = self.directory.clone() else {
            return self.limited(action, path, bytes, request).await;
        };
        let in_task = async {
            let permit = permits.acquire_owned().await.expect("the semaphore is never closed");
            let task = tokio::spawn(async move {
                let _permit = permit;
                check_directory(&root).await?;
                request.await
            });
            task.await.unwrap_or_else(|error| Err(error.into()))
        };
        self.limited(action, path, bytes, in_task).await
    }

    /// Waits for a request that is already running.
    async fn limited<T>(
        &self,
        action: &'static str,
        path: &str,
        bytes: u64,
        request: impl Future<Output = object_store::Result<T>>,
    ) -> Result<T, Failure> {
        let failed = |cause, reason| Failure {
            error: RepositoryError::Store { action, object: self.url_of(path), reason },
            cause,
        };
        let late = async {
            let transfer = slowest_transfer(bytes).await;
            tokio::time::sleep(self.timeout).await;
            transfer + self.timeout
        };
        let outcome = tokio::select! {
            biased;
            answer = request => Ok(answer),
            limit = late => Err(limit),
        };
        match outcome {
            Ok(Ok(done)) => {
                self.answers.fetch_add(1, Ordering::Relaxed);
                Ok(done)
            }
            Ok(Err(error)) if is_offline(&error) => Err(RepositoryError::Offline { object: self.url_of(path) }.into()),
            Ok(Err(error)) if is_missing_object(&error) => {
                Err(RepositoryError::Missing { object: self.url_of(path) }.into())
            }
            Ok(Err(error)) => Err(failed(Cause::of(&error), explain(&error, Cloud::of_url(&self.url)))),
            Err(limit) => Err(failed(Cause::Silence, Problem::of_cause(format!("no answer within {limit:?}")))),
        }
    }

    /// Returns false if the object exists already; it is durable then, too, but its content may be different. It may also come
    /// from an earlier attempt of this call, whose answer was lost.
    pub async fn create(&self, path: &str, bytes: Bytes) -> Result<bool, RepositoryError> {
        self.create_raw(path, self.encrypt(bytes).await?).await
    }

    /// Only for the liveness note, and for an object that is known to be damaged. Readers see the old content or the new one.
    pub async fn replace(&self, path: &str, bytes: Bytes) -> Result<(), RepositoryError> {
        self.prove_key().await?;
        self.replace_raw(path, self.encrypt(bytes).await?).await
    }

    async fn encrypt(&self, bytes: Bytes) -> Result<Bytes, RepositoryError> {
        let cipher = self.cipher_for_writes().await?;
        Ok(if self.is_encrypted() { run_blocking(move || cipher.encrypt(bytes)).await } else { bytes })
    }

    pub async fn replace_raw(&self, path: &str, bytes: Bytes) -> Result<(), RepositoryError> {
        self.repeat(path, || self.put(path, bytes.clone(), PutMode::Overwrite)).await.map(drop)
    }

    /// Returns false if `mode` forbids replacing the object, and the store reports a conflict.
    async fn put(&self, path: &str, bytes: Bytes, mode: PutMode) -> Result<bool, Failure> {
        let (inner, location, directory) = (Arc::clone(&self.inner), self.path(path), self.directory.clone());
        let size = bytes.len() as u64;
        let is_conditional = mode == PutMode::Create;
        let put = async move {
            let target = Target::open(directory, location).await?;
            match target.write(inner.put_opts(&target.location, bytes.into(), PutOptions::from(mode))).await {
                Ok(_) => Ok(true),
                Err(object_store::Error::AlreadyExists { .. }) if is_conditional => Ok(false),
                Err(error) => Err(error),
            }
        };
        let mut outcome = self.attempt("write", path, size, put).await;
        if is_conditional
            && let Err(Failure { cause: Cause::NotImplemented, error: RepositoryError::Store { reason, .. } }) =
                &mut outcome
        {
            let answer = reason.text.trim_end_matches(['.', ':', ' ']);
            reason.text =
                format!("{answer}; it lacks conditional writes ({}), so {CONDITION_ADVICE}", self.condition_header());
        }
        outcome
    }

    fn condition_header(&self) -> &'static str {
        if Cloud::of_url(&self.url) == Some(Cloud::Google) { "x-goog-if-generation-match" } else { "If-None-Match" }
    }

    pub async fn create_raw(&self, path: &str, bytes: Bytes) -> Result<bool, RepositoryError> {
        if let Some(probed) = &self.probed {
            probed.get_or_try_init(|| self.probe()).await?;
        }
        self.create_unprobed(path, bytes).await
    }

    /// Returns an error if the bucket lets a write replace an object although the request forbids it.
    pub async fn probe(&self) -> Result<(), RepositoryError> {
        let content =
            Bytes::from_static(b"Understudy tests with this object that the bucket supports If-None-Match.\n");
        if self.create_unprobed(PROBE, content.clone()).await? && self.create_unprobed(PROBE, content).await? {
            let header = self.condition_header();
            let reason =
                format!("the server ignores {header}, so archived WAL could be overwritten; {CONDITION_ADVICE}");
            return Err(RepositoryError::Store {
                action: "use",
                object: self.url.to_string(),
                reason: Problem::of_cause(reason),
            });
        }
        Ok(())
    }

    async fn create_unprobed(&self, path: &str, bytes: Bytes) -> Result<bool, RepositoryError> {
        let mut pauses = retry::BACKOFF.within(self.timeout);
        loop {
            if self.repeat(path, || self.put(path, bytes.clone(), PutMode::Create)).await? {
                return Ok(true);
            }
            // `object_store` reports status 409 like an existing object, but the conflicting write may still fail.
            if self.exists(path).await? {
                return self.sync_existing(path).await.map(|()| false);
            }
            let Some(pause) = pauses.next() else {
                let reason = "the server keeps reporting a conflict with another request".to_owned().into();
                return Err(RepositoryError::Store { action: "write", object: self.url_of(path), reason });
            };
            tokio::time::sleep(pause).await;
        }
    }

    /// Makes an object durable that another server may have created a moment ago.
    async fn sync_existing(&self, path: &str) -> Result<(), RepositoryError> {
        let (Some(Directory { path: root, .. }), Some(dir)) = (self.directory.clone(), self.directory()) else {
            return Ok(());
        };
        let file = dir.join(path);
        let sync = async move {
            let synced = tokio::task::spawn_blocking(move || {
                let parents = file.ancestors().take_while(|ancestor| ancestor.starts_with(&root));
                parents.into_iter().try_for_each(|path| File::open(path)?.sync_all())
            });
            synced.await?.map_err(generic)
        };
        self.run("sync", path, 0, sync).await
    }

    /// Returns `None` if the object does not exist.
    pub async fn read(&self, path: &str) -> Result<Option<Bytes>, RepositoryError> {
        let Some(stored) = self.read_raw(path).await? else { return Ok(None) };
        let cipher = self.cipher().await?;
        let object = self.url_of(path);
        let decrypt = move || cipher.decrypt(stored, &object);
        if self.is_encrypted() { run_blocking(decrypt).await } else { decrypt() }.map(Some)
    }

    async fn read_raw(&self, path: &str) -> Result<Option<Bytes>, RepositoryError> {
        let read = || async {
            let Some(found) = self.get_raw(path).await? else { return Ok(None) };
            self.run("read", path, found.meta.size, found.bytes()).await.map(Some).map_err(Failure::of_body)
        };
        self.repeat(path, read).await
    }

    /// Starts to read an object. Returns `None` if it does not exist.
    pub async fn get_raw(&self, path: &str) -> Result<Option<GetResult>, Failure> {
        let (inner, location) = (Arc::clone(&self.inner), self.path(path));
        let get = self.with_proven_absence(path, async move { inner.get(&location).await });
        unless_missing(self.attempt("read", path, 0, get).await)
    }

    pub async fn exists(&self, path: &str) -> Result<bool, RepositoryError> {
        Ok(self.head(path).await?.is_some())
    }

    pub async fn head(&self, path: &str) -> Result<Option<ObjectMeta>, RepositoryError> {
        let (inner, location) = (Arc::clone(&self.inner), self.path(path));
        let head = self.with_proven_absence(path, async move { inner.head(&location).await });
        Ok(unless_missing(self.attempt("find", path, 0, head).await)?)
    }

    /// Has no effect if the object does not exist.
    pub async fn remove(&self, path: &str) -> Result<(), RepositoryError> {
        // A node without the key changes nothing.
        self.cipher().await?;
        self.remove_raw(path).await
    }

    async fn remove_raw(&self, path: &str) -> Result<(), RepositoryError> {
        let (inner, location) = (Arc::clone(&self.inner), self.path(path));
        let remove = async move {
            for pause in retry::BACKOFF.within(retry::RETRY_MAX) {
                match inner.delete(&location).await {
                    Err(error) if is_deletion_throttled(&error) => tokio::time::sleep(pause).await,
                    outcome => return outcome,
                }
            }
            inner.delete(&location).await
        };
        unless_missing(self.attempt("remove", path, 0, remove).await)?;
        Ok(())
    }
}

async fn check_directory(path: &FilePath) -> object_store::Result<()> {
    match tokio::fs::metadata(path).await {
        Ok(found) if found.is_dir() => Ok(()),
        Ok(_) => Err(generic(format!("{} is not a directory", path.display()))),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            Err(generic(format!("the directory {} does not exist: create or mount it", path.display())))
        }
        Err(error) => Err(generic(error)),
    }
}

fn unless_missing<T>(outcome: Result<T, Failure>) -> Result<Option<T>, Failure> {
    match outcome {
        Ok(found) => Ok(Some(found)),
        Err(Failure { error: RepositoryError::Missing { .. }, .. }) => Ok(None),
        Err(error) => Err(error),
    }
}

fn generic(source: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> object_store::Error {
    object_store::Error::Generic { store: "directory", source: source.into() }
}
