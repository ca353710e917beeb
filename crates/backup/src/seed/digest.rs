//! Digests of files.
//!
//! RocksDB never changes a table file after writing it, so its digest can be cached. The key is the inode with the size
//! and the modification time instead of the name: then the cache recognizes hard links, and a new file with an old name
//! is not confused with the old one.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use aws_lc_rs::digest::{Context, SHA256};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::manifest::Digest;

const READ_BYTES: usize = 1 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Algorithm {
    /// For backups, so that other programs can check them.
    Sha256,
    /// For seeds, because it is several times as fast on processors without instructions for SHA-256.
    Blake3,
}

/// Computes the digest of data that arrives in pieces.
#[derive(Clone)]
pub enum Hasher {
    Sha256(Context),
    Blake3(Box<blake3::Hasher>),
}

impl fmt::Debug for Hasher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Hasher")
    }
}

impl Hasher {
    pub fn new(algorithm: Algorithm) -> Self {
        match algorithm {
            Algorithm::Sha256 => Self::Sha256(Context::new(&SHA256)),
            Algorithm::Blake3 => Self::Blake3(Box::default()),
        }
    }

    pub fn update(&mut self, bytes: &[u8]) {
        match self {
            Self::Sha256(hasher) => hasher.update(bytes),
            Self::Blake3(hasher) => drop(hasher.update(bytes)),
        }
    }

    pub fn finish(self) -> Digest {
        match self {
            Self::Sha256(hasher) => Digest(hasher.finish().as_ref().try_into().expect("it has 32 bytes")),
            Self::Blake3(hasher) => Digest(hasher.finalize().into()),
        }
    }
}

/// Hashes the whole file. Blocks on IO. Returns an error on `cancel`.
pub fn hash_file(path: &Path, algorithm: Algorithm, cancel: &CancellationToken) -> io::Result<Hasher> {
    let mut file = File::open(path)?;
    let mut hasher = Hasher::new(algorithm);
    let mut buffer = vec![0; READ_BYTES];
    loop {
        if cancel.is_cancelled() {
            return Err(io::Error::other("the computation of the digest was cancelled"));
        }
        match file.read(&mut buffer)? {
            0 => return Ok(hasher),
            count => hasher.update(&buffer[..count]),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    device: u64,
    inode: u64,
    size: u64,
    changed_s: i64,
    changed_ns: i64,
}

/// Digests of table files. [`DigestCache::retain`] limits it to the files of the store.
#[derive(Debug, Default)]
pub struct DigestCache {
    known: Mutex<BTreeMap<(Key, Algorithm), Digest>>,
}

/// The files whose digests were requested since this was created.
#[derive(Debug, Default)]
pub struct UsedFiles(BTreeSet<Key>);

impl UsedFiles {
    pub fn add(&mut self, others: UsedFiles) {
        self.0.extend(others.0);
    }
}

impl DigestCache {
    /// The digest of `path`, from the cache if possible. Blocks on IO. Returns an error on `cancel`.
    pub fn digest(
        &self,
        path: &Path,
        algorithm: Algorithm,
        used: &mut UsedFiles,
        cancel: &CancellationToken,
    ) -> io::Result<Digest> {
        if !is_table_file(path) {
            return Ok(hash_file(path, algorithm, cancel)?.finish());
        }
        let metadata = path.metadata()?;
        let key = Key {
            device: metadata.dev(),
            inode: metadata.ino(),
            size: metadata.size(),
            changed_s: metadata.mtime(),
            changed_ns: metadata.mtime_nsec(),
        };
        used.0.insert(key);
        let known = self.known.lock().get(&(key, algorithm)).copied();
        if let Some(digest) = known {
            return Ok(digest);
        }
        let digest = hash_file(path, algorithm, cancel)?.finish();
        self.known.lock().insert((key, algorithm), digest);
        Ok(digest)
    }

    /// Removes all files that are not in `used`.
    pub fn retain(&self, used: &UsedFiles) {
        self.known.lock().retain(|(key, _), _| used.0.contains(key));
    }
}

/// Whether `path` is a table file, which RocksDB never changes after writing it.
pub fn is_table_file(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "sst")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_digest_of_a_table_file_is_cached_for_all_its_hard_links() {
        let dir = tempfile::tempdir().unwrap();
        let (first, link, other) = (dir.path().join("1.sst"), dir.path().join("2.sst"), dir.path().join("3.sst"));
        std::fs::write(&first, b"abc").unwrap();
        std::fs::hard_link(&first, &link).unwrap();
        std::fs::write(&other, b"abd").unwrap();
        let (cache, mut used) = (DigestCache::default(), UsedFiles::default());
        let cancel = CancellationToken::new();
        let digest = cache.digest(&first, Algorithm::Sha256, &mut used, &cancel).unwrap();
        // A test vector from FIPS 180-2.
        assert_eq!(digest.to_string(), "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad");
        assert_eq!(cache.digest(&link, Algorithm::Sha256, &mut used, &cancel).unwrap(), digest);
        assert_ne!(cache.digest(&other, Algorithm::Sha256, &mut used, &cancel).unwrap(), digest);
        assert_ne!(cache.digest(&link, Algorithm::Blake3, &mut used, &cancel).unwrap(), digest);
        assert_eq!(cache.known.lock().len(), 3);
        cache.retain(&UsedFiles::default());
        assert_eq!(cache.known.lock().len(), 0);
    }
}
