//! Writes the received chunks of a seed to files.
//!
//! Runs on a blocking thread. A complete file becomes an object ([`super::objects`]) after its digest was verified and
//! the file was synced. A file with a wrong digest is removed.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use tokio_util::sync::CancellationToken;
use understudy_api::internal::SeedChunk;
use understudy_types::FileError;

use super::digest::{Algorithm, Hasher, hash_file};
use super::error::SeedError;
use super::manifest::Digest;
use super::objects::{MissingFile, Objects};

/// The result of a request for a file, which is identified by its index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FileOutcome {
    Complete(u32),
    /// The digest was wrong, and the file was removed.
    Mismatch(u32),
}

/// A file that is partly received.
#[derive(Debug)]
struct PartialFile {
    index: u32,
    file: File,
    /// The position of the next byte.
    offset: u64,
    hasher: Hasher,
}

#[derive(Debug, Clone)]
struct RequestedFile {
    /// `None` for the WAL segment, whose records are verified later, when the new WAL is created.
    digest: Option<Digest>,
    size: u64,
}

#[derive(Debug)]
pub(crate) struct Writer {
    address: String,
    objects: Objects,
    segment: PathBuf,
    algorithm: Algorithm,
    requested: BTreeMap<u32, RequestedFile>,
    partial: Option<PartialFile>,
}

impl Writer {
    /// Expects the files in `missing`, and as file `segment_index` the first `segment_bytes` bytes of a WAL segment,
    /// which are written to the path `segment`.
    pub(crate) fn new(
        address: String,
        objects: Objects,
        missing: &[MissingFile],
        (segment_index, segment_bytes): (u32, u64),
        segment: PathBuf,
        algorithm: Algorithm,
    ) -> Self {
        let file = |file: &MissingFile| (file.index, RequestedFile { digest: Some(file.digest), size: file.size });
        let mut requested: BTreeMap<u32, RequestedFile> = missing.iter().map(file).collect();
        requested.insert(segment_index, RequestedFile { digest: None, size: segment_bytes });
        Self { address, objects, segment, algorithm, requested, partial: None }
    }

    /// Writes a chunk. Returns the result if it completes a file. Blocks on IO.
    pub(crate) fn write(&mut self, chunk: &SeedChunk) -> Result<Option<FileOutcome>, SeedError> {
        let Some(requested) = self.requested.get(&chunk.index).cloned() else {
            return Err(self.malformed(format!("a chunk of file {}, which was not requested", chunk.index)));
        };
        let path = self.path(&requested);
        let mut partial = match self.partial.take() {
            Some(partial) if partial.index == chunk.index => partial,
            Some(partial) => {
                return Err(
                    self.malformed(format!("a chunk of file {} before the end of file {}", chunk.index, partial.index))
                );
            }
            None => self.begin(chunk.index, &requested)?,
        };
        let left = requested.size.saturating_sub(partial.offset);
        if chunk.offset != partial.offset || chunk.bytes.is_empty() || chunk.bytes.len() as u64 > left {
            return Err(self.malformed(format!(
                "{} bytes at offset {} of file {}, but at most {left} bytes at offset {} were expected",
                chunk.bytes.len(),
                chunk.offset,
                chunk.index,
                partial.offset
            )));
        }
        partial.file.write_all_at(&chunk.bytes, partial.offset).map_err(FileError::of("write", &path))?;
        partial.hasher.update(&chunk.bytes);
        partial.offset += chunk.bytes.len() as u64;
        if partial.offset < requested.size {
            self.partial = Some(partial);
            return Ok(None);
        }
        partial.file.sync_all().map_err(FileError::of("sync", &path))?;
        if let Some(digest) = requested.digest {
            if partial.hasher.finish() != digest {
                fs::remove_file(&path).map_err(FileError::of("remove", &path))?;
                return Ok(Some(FileOutcome::Mismatch(chunk.index)));
            }
            fs::rename(&path, self.objects.path(digest)).map_err(FileError::of("rename", &path))?;
        }
        // If the source sends the file again, this is an error.
        self.requested.remove(&chunk.index);
        Ok(Some(FileOutcome::Complete(chunk.index)))
    }

    fn path(&self, requested: &RequestedFile) -> PathBuf {
        requested.digest.map_or_else(|| self.segment.clone(), |digest| self.objects.part(digest))
    }

    fn begin(&self, index: u32, requested: &RequestedFile) -> Result<PartialFile, SeedError> {
        let path = self.path(requested);
        let keep = requested.digest.is_some();
        let opened = File::options().create(true).truncate(!keep).write(true).open(&path);
        let file = opened.map_err(FileError::of("open", &path))?;
        let offset = file.metadata().map_err(FileError::of("get the size of", &path))?.len();
        let hasher = match offset {
            0 => Hasher::new(self.algorithm),
            // An earlier attempt has received the beginning of this file.
            _ => hash_file(&path, self.algorithm, &CancellationToken::new()).map_err(FileError::of("read", &path))?,
        };
        Ok(PartialFile { index, file, offset, hasher })
    }

    fn malformed(&self, what: String) -> SeedError {
        SeedError::Malformed { address: self.address.clone(), what }
    }
}
