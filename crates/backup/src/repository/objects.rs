//! The files of base backups: `objects/ab/ab12...zst`, named by the SHA-256 of their uncompressed content.
//!
//! Objects of the same name have the same content, so an upload that finds the name taken has nothing to do, unless the object
//! is damaged or unreadable. The object gets its name only if the bytes that were read are those that were hashed.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read, Write};
use std::path::Path;
use std::pin::Pin;
use understudy_types::run_blocking;

use bytes::Bytes;
use object_store::GetResultPayload;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio_stream::{Elapsed, Stream, StreamExt};
use understudy_types::FileError;

use super::checks::Fingerprint;
use super::compression::{encoder, level_for};
use super::error::RepositoryError;
use super::store::{Cipher, Failure, ListedObject};
use super::{PutOutcome, Repository};
use crate::seed::digest::{Algorithm, Hasher};
use crate::seed::manifest::Digest;

/// The size of the parts of a large object. S3 accepts at least 5 MiB, except for the last one.
const PART_BYTES: usize = 8 << 20;
/// S3 accepts 10,000.
const PARTS_MAX: u64 = 9_000;
const READ_BYTES: usize = 1 << 20;

/// A file of base backups in the repository.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StoredObject {
    pub digest: Digest,
    /// As stored, in bytes.
    pub size: u64,
}

/// The list of all files of base backups.
#[derive(Debug, Default)]
pub(crate) struct StoredObjects {
    pub files: BTreeMap<Digest, ListedObject>,
    /// The directories that cannot be listed. Their names are the beginnings of digests.
    pub unlisted: Vec<ListedObject>,
}

impl StoredObjects {
    /// The entry of a file, or of the directory that may hide it. `None` if the file does not exist.
    pub fn get(&self, digest: Digest) -> Option<&ListedObject> {
        self.files.get(&digest).or_else(|| self.unlisted.iter().find(|dir| digest.to_string().starts_with(&dir.name)))
    }
}

/// The files that a new backup finds in the repository, without those that are known to be bad.
#[derive(Debug, Default)]
pub struct ReusableObjects {
    /// The last check vouches for them, and they have not changed since.
    pub unchanged: BTreeSet<Digest>,
    /// They must be read before they are reused.
    pub unchecked: BTreeSet<Digest>,
}

impl Repository {
    /// Limits the memory of the uploads of a backup to about `bytes`. They need six parts at least.
    pub fn with_upload_bytes(self, bytes: usize) -> Self {
        Self { store: self.store.with_parts(bytes / PART_BYTES), ..self }
    }

    /// How many calls of [`Self::put_object`] may run at the same time.
    pub(crate) fn uploads_max(&self) -> usize {
        self.store.files_max
    }

    pub(crate) fn object_url(&self, digest: Digest) -> String {
        self.store.url_of(&self.object_path(digest))
    }

    fn object_path(&self, digest: Digest) -> String {
        let name = digest.to_string();
        self.path(&format!("objects/{}/{name}.zst", &name[..2]))
    }

    /// Stores `file`, whose SHA-256 is `digest`, unless the repository has a copy that can be read.
    pub async fn put_object(&self, digest: Digest, file: &Path) -> Result<PutOutcome, RepositoryError> {
        self.put_file(digest, file, || Expected::Digest(Box::new(Hasher::new(Algorithm::Sha256)), digest)).await
    }

    /// Like [`Self::put_object`], but compares only the CRC32C that was computed together with `digest`.
    pub(crate) async fn put_hashed_object(
        &self,
        digest: Digest,
        crc: u32,
        file: &Path,
    ) -> Result<PutOutcome, RepositoryError> {
        self.put_file(digest, file, || Expected::Crc { found: 0, wanted: crc }).await
    }

    async fn put_file(
        &self,
        digest: Digest,
        file: &Path,
        expected: impl Fn() -> Expected,
    ) -> Result<PutOutcome, RepositoryError> {
        let is_damaged = self.is_noted_damaged(&digest.to_string()).await?;
        let replaces = is_damaged
            || match self.check_object(digest).await {
                Ok(()) => return Ok(PutOutcome::Identical),
                Err(RepositoryError::Missing { .. }) => false,
                Err(RepositoryError::Damaged { .. }) => true,
                Err(error) if error.is_unread() => true,
                Err(error) => return Err(error),
            };
        if replaces {
            self.store.prove_key().await?;
        }

        let upload = || self.upload_file(digest, file, expected(), replaces);
        let put = self.store.repeat(&self.object_path(digest), upload).await?;
        if is_damaged {
            self.forget_damage(&digest.to_string()).await?;
        }
        Ok(put)
    }

    async fn upload_file(
        &self,
        digest: Digest,
        file: &Path,
        expected: Expected,
        replaces: bool,
    ) -> Result<PutOutcome, Failure> {
        let cipher = self.store.cipher_for_writes().await?;
        let size = file.metadata().map_err(FileError::of("read", file)).map_err(RepositoryError::from)?.len();
        let part_bytes = PART_BYTES.max(usize::try_from(size / PARTS_MAX).unwrap_or(PART_BYTES));
        let (parts, received) = mpsc::channel(1);
        let source = file.to_owned();
        let reading = tokio::task::spawn_blocking(move || {
            compress_file(&source, expected, &cipher, part_bytes, &parts).map_err(FileError::of("read", &source))
        });
        let uploading = self.upload_parts(digest, replaces, received, async {
            match reading.await {
                Ok(Ok(true)) => Ok(()),
                Ok(Ok(false)) => {
                    Err(FileError::of("back up", file)(io::Error::other("its content has changed")).into())
                }
                Ok(Err(error)) => Err(RepositoryError::from(error)),
                Err(error) => Err(FileError::of("read", file)(error.into()).into()),
            }
        });
        uploading.await
    }

    /// Uploads the parts, and names the object after `verified` has succeeded.
    async fn upload_parts(
        &self,
        digest: Digest,
        replaces: bool,
        mut parts: mpsc::Receiver<Bytes>,
        verified: impl Future<Output = Result<(), RepositoryError>>,
    ) -> Result<PutOutcome, Failure> {
        let path = &self.object_path(digest);
        let first = parts.recv().await.unwrap_or_default();
        let Some(second) = parts.recv().await else {
            verified.await?;
            if replaces {
                self.store.replace_raw(path, first).await?;
                return Ok(PutOutcome::Created);
            }
            let is_new = self.store.create_raw(path, first).await?;
            return Ok(if is_new { PutOutcome::Created } else { PutOutcome::Identical });
        };
        let mut upload = self.store.upload(path).await?;
        let mut bytes = first.len() as u64;
        upload.put(first).await?;
        let mut next = Some(second);
        // After an error, the reader ends because nobody receives its parts any more.
        while let Some(part) = next {
            bytes += part.len() as u64;
            upload.put(part).await?;
            next = parts.recv().await;
        }
        verified.await?;
        match upload.finish(bytes).await {
            // Azure discards the parts of an upload when another one of the same name ends first.
            Err(_) if self.store.is_bucket() && self.check_object(digest).await.is_ok() => Ok(PutOutcome::Identical),
            finished => finished.map(|()| PutOutcome::Created),
        }
    }

    async fn open_object(&self, digest: Digest) -> Result<Download, Failure> {
        let path = self.object_path(digest);
        let object = self.store.url_of(&path);
        let missing = || RepositoryError::Missing { object: object.clone() };
        let found = self.store.get_raw(&path).await?.ok_or_else(missing)?;
        let source: Box<dyn Read + Send> = match found.payload {
            GetResultPayload::File(file, _) => Box::new(file),
            GetResultPayload::Stream(chunks) => Box::new(ChunkReader {
                chunks: Box::pin(chunks.timeout(self.store.timeout)),
                chunk: Bytes::new(),
                runtime: Handle::current(),
            }),
        };
        Ok(Download { source, cipher: self.store.cipher().await?, object, digest })
    }

    /// Writes the content to the file `to` and syncs it, but not its directory. After an error there is no such file.
    pub async fn get_object(&self, digest: Digest, to: &Path) -> Result<(), RepositoryError> {
        self.store.repeat(&self.object_path(digest), || self.download_to(digest, to)).await
    }

    async fn download_to(&self, digest: Digest, to: &Path) -> Result<(), Failure> {
        let download = self.open_object(digest).await?;
        let target = to.to_owned();
        run_blocking(move || {
            let mut file = File::create(&target).map_err(FileError::of("create", &target))?;
            let write = |bytes: &[u8]| Ok(file.write_all(bytes).map_err(FileError::of("write", &target))?);
            let written =
                download.unpack(write).and_then(|()| Ok(file.sync_all().map_err(FileError::of("sync", &target))?));
            if written.is_err()
                && let Err(error) = std::fs::remove_file(&target)
            {
                tracing::debug!(%error, file = %target.display(), "cannot remove an incomplete file");
            }
            written
        })
        .await
        .map_err(Failure::of_body)
    }

    /// Reads the object and compares its content with its digest.
    pub async fn check_object(&self, digest: Digest) -> Result<(), RepositoryError> {
        let check = || async {
            let download = self.open_object(digest).await?;
            run_blocking(move || download.unpack(|_| Ok(()))).await.map_err(Failure::of_body)
        };
        self.store.repeat(&self.object_path(digest), check).await
    }

    pub async fn has_object(&self, digest: Digest) -> Result<bool, RepositoryError> {
        self.store.exists(&self.object_path(digest)).await
    }

    pub(crate) async fn stored_objects(&self) -> Result<StoredObjects, RepositoryError> {
        let mut objects = StoredObjects::default();
        for listed in self.list("objects", None).await? {
            let Some((_, name)) = listed.name.split_once('/') else {
                objects.unlisted.push(listed);
                continue;
            };
            if let Some(digest) = name.strip_suffix(".zst").and_then(|name| name.parse().ok()) {
                objects.files.insert(digest, listed);
            }
        }
        Ok(objects)
    }

    /// The objects that can be examined.
    pub async fn objects(&self) -> Result<Vec<StoredObject>, RepositoryError> {
        let files = self.stored_objects().await?.files.into_iter().filter(|(_, listed)| listed.fault.is_none());
        Ok(files.map(|(digest, listed)| StoredObject { digest, size: listed.size }).collect())
    }

    /// The objects that a backup may rely on: all but those that are known to be damaged.
    pub async fn usable_objects(&self) -> Result<BTreeSet<Digest>, RepositoryError> {
        let damaged = self.notes().await?.damaged;
        let digests = self.objects().await?.into_iter().filter(|object| object.size > 0).map(|object| object.digest);
        Ok(digests.filter(|digest| !damaged.contains(&digest.to_string())).collect())
    }

    /// There are none while the last check has failed to read something, because a check ends after a few failures.
    pub async fn reusable_objects(&self) -> Result<ReusableObjects, RepositoryError> {
        let notes = self.notes().await?;
        let mut reusable = ReusableObjects::default();
        let check = match self.last_check(&notes).await.map(Option::unwrap_or_default) {
            Ok(check) if check.unread.is_empty() => check,
            Ok(_) | Err(_) => return Ok(reusable),
        };

        for (digest, listed) in self.stored_objects().await?.files {
            let name = digest.to_string();
            if listed.fault.is_some() || notes.damaged.contains(&name) {
                continue;
            }
            if check.intact.get(&name) == Some(&Fingerprint::of(&listed)) {
                reusable.unchanged.insert(digest);
            } else {
                reusable.unchecked.insert(digest);
            }
        }
        Ok(reusable)
    }

    pub async fn remove_object(&self, digest: Digest) -> Result<(), RepositoryError> {
        self.store.remove(&self.object_path(digest)).await
    }
}

/// Reads a download on a blocking thread.
struct ChunkReader<S> {
    chunks: Pin<Box<S>>,
    chunk: Bytes,
    runtime: Handle,
}

impl<S: Stream<Item = Result<object_store::Result<Bytes>, Elapsed>>> Read for ChunkReader<S> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.chunk.is_empty() {
            let Some(next) = self.runtime.block_on(self.chunks.next()) else { return Ok(0) };
            self.chunk = next.map_err(io::Error::from)?.map_err(io::Error::other)?;
        }
        let count = buffer.len().min(self.chunk.len());
        buffer[..count].copy_from_slice(&self.chunk.split_to(count));
        Ok(count)
    }
}

/// Collects compressed data, and sends it in parts of equal size.
struct Parts<'a> {
    collected: Vec<u8>,
    part_bytes: usize,
    parts: &'a mpsc::Sender<Bytes>,
}

impl Parts<'_> {
    fn send(&mut self, rest: Vec<u8>) -> io::Result<()> {
        let part = std::mem::replace(&mut self.collected, rest);
        self.parts.blocking_send(part.into()).map_err(|_| io::Error::other("the upload has ended"))
    }
}

impl Write for Parts<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = bytes.len().min(self.part_bytes - self.collected.len());
        self.collected.extend_from_slice(&bytes[..count]);
        if self.collected.len() == self.part_bytes {
            self.send(Vec::with_capacity(self.part_bytes))?;
        }
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// What the bytes of a file must match, with the sum of those that were read so far.
enum Expected {
    Digest(Box<Hasher>, Digest),
    Crc { found: u32, wanted: u32 },
}

/// Returns whether the file has the expected content.
fn compress_file(
    path: &Path,
    mut expected: Expected,
    cipher: &Cipher,
    part_bytes: usize,
    parts: &mpsc::Sender<Bytes>,
) -> io::Result<bool> {
    let mut file = File::open(path)?;
    let mut encoder = encoder(cipher.writer(Parts { collected: Vec::new(), part_bytes, parts })?, level_for(&file)?)?;
    let mut buffer = vec![0; READ_BYTES];
    loop {
        match file.read(&mut buffer)? {
            0 => break,
            count => {
                match &mut expected {
                    Expected::Digest(hasher, _) => hasher.update(&buffer[..count]),
                    Expected::Crc { found, .. } => *found = crc32c::crc32c_append(*found, &buffer[..count]),
                }
                encoder.write_all(&buffer[..count])?;
            }
        }
    }
    let mut rest = encoder.finish()?.finish()?;
    if !rest.collected.is_empty() {
        rest.send(Vec::new())?;
    }
    Ok(match expected {
        Expected::Digest(hasher, digest) => hasher.finish() == digest,
        Expected::Crc { found, wanted } => found == wanted,
    })
}

/// An object that is being read.
struct Download {
    source: Box<dyn Read + Send>,
    cipher: Cipher,
    /// Its URL.
    object: String,
    digest: Digest,
}

impl Download {
    /// Passes the content to `write`. Returns an error if it does not match the digest. Blocks on IO.
    fn unpack(self, mut write: impl FnMut(&[u8]) -> Result<(), RepositoryError>) -> Result<(), RepositoryError> {
        let Self { source, cipher, object, digest } = self;
        let failed = |error: io::Error| RepositoryError::of_read(&object, &error);
        let mut decoder = zstd::stream::read::Decoder::new(cipher.reader(source, &object)?).map_err(failed)?;

        let mut hasher = Hasher::new(Algorithm::Sha256);
        let mut buffer = vec![0; READ_BYTES];
        loop {
            match decoder.read(&mut buffer).map_err(failed)? {
                0 => break,
                count => {
                    hasher.update(&buffer[..count]);
                    write(&buffer[..count])?;
                }
            }
        }

        let found = hasher.finish();
        let reason = format!("the SHA-256 of its content is {found}");
        if found == digest { Ok(()) } else { Err(RepositoryError::Damaged { object, reason }) }
    }
}
