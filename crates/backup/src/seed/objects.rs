//! The received files of a seed, named by digest: `seed/objects/DIGEST` is complete and verified, `DIGEST.part` is not.
//!
//! The next attempt after an interruption needs nothing else. It can use every file, no matter from which source the
//! file came or which name it had there.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use tokio_util::sync::CancellationToken;
use understudy_types::FileError;

use super::digest::{Algorithm, hash_file, is_table_file};
use super::error::SeedError;
use super::manifest::{Digest, Manifest};

/// The directory `seed/objects`.
#[derive(Debug, Clone)]
pub(crate) struct Objects {
    dir: PathBuf,
}

/// A file that the source must send.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct MissingFile {
    /// The index in the manifest.
    pub index: u32,
    pub digest: Digest,
    pub size: u64,
    /// The number of bytes that are already there.
    pub offset: u64,
}

/// The result of comparing the manifest with the local files.
#[derive(Debug, Default)]
pub(crate) struct Plan {
    pub missing: Vec<MissingFile>,
    /// The total size; files with equal content count once.
    pub bytes_total: u64,
    pub bytes_reused: u64,
}

impl Plan {
    pub(crate) fn bytes_missing(&self) -> u64 {
        self.missing.iter().map(|file| file.size - file.offset).sum()
    }
}

impl Objects {
    pub(crate) fn open(seed_dir: &Path) -> Result<Self, SeedError> {
        let dir = seed_dir.join("objects");
        fs::create_dir_all(&dir).map_err(FileError::of("create", &dir))?;
        Ok(Self { dir })
    }

    pub(crate) fn path(&self, digest: Digest) -> PathBuf {
        self.dir.join(digest.to_string())
    }

    pub(crate) fn part(&self, digest: Digest) -> PathBuf {
        self.dir.join(format!("{digest}.part"))
    }

    /// Finds the files of `manifest` that are already there, from an interrupted seed or in one of the stores in `own`.
    /// Removes objects that are not in `manifest`. Blocks on IO.
    pub(crate) fn plan(
        &self,
        manifest: &Manifest,
        own: &[PathBuf],
        cancel: &CancellationToken,
    ) -> Result<Plan, SeedError> {
        let mut wanted: BTreeMap<Digest, (u32, u64)> = BTreeMap::new();
        for (index, file) in (0..).zip(&manifest.files) {
            wanted.entry(file.digest).or_insert((index, file.size));
        }
        self.prune(&wanted.keys().copied().collect())?;
        for dir in own {
            self.link_own(dir, manifest.algorithm, &wanted, cancel)?;
        }
        let mut plan = Plan::default();
        for (digest, (index, size)) in wanted {
            plan.bytes_total += size;
            let offset = self.bytes_present((digest, manifest.algorithm), size, cancel)?;
            plan.bytes_reused += offset;
            if !self.path(digest).exists() {
                plan.missing.push(MissingFile { index, digest, size, offset });
            }
        }
        // In the order of the manifest, which is sorted by name.
        plan.missing.sort_by_key(|file| file.index);
        Ok(plan)
    }

    fn prune(&self, wanted: &BTreeSet<Digest>) -> Result<(), SeedError> {
        let keep: BTreeSet<String> = wanted.iter().map(ToString::to_string).collect();
        let list = FileError::of("list", &self.dir);
        let names: io::Result<Vec<_>> = fs::read_dir(&self.dir).and_then(|entries| entries.collect());
        for entry in names.map_err(list)? {
            let name = entry.file_name().to_string_lossy().into_owned();
            if !keep.contains(name.strip_suffix(".part").unwrap_or(&name)) {
                fs::remove_file(entry.path()).map_err(FileError::of("remove", &entry.path()))?;
            }
        }
        Ok(())
    }

    /// Links the table files of the store in `dir` that are also in the seed. The store may be open, because it never
    /// changes table files.
    fn link_own(
        &self,
        dir: &Path,
        algorithm: Algorithm,
        wanted: &BTreeMap<Digest, (u32, u64)>,
        cancel: &CancellationToken,
    ) -> Result<(), SeedError> {
        let is_missing = |digest: &Digest| !self.path(*digest).exists();
        let sizes: BTreeSet<u64> =
            wanted.iter().filter(|(digest, _)| is_missing(digest)).map(|(_, (_, size))| *size).collect();
        let Ok(entries) = fs::read_dir(dir) else { return Ok(()) };
        for entry in entries.flatten() {
            if cancel.is_cancelled() {
                return Err(SeedError::Cancelled);
            }
            let path = entry.path();
            let fits = is_table_file(&path) && entry.metadata().is_ok_and(|metadata| sizes.contains(&metadata.len()));
            if !fits {
                continue;
            }
            // Ignore errors: a compaction can remove the file at any time, and a damaged file is useless.
            let Ok(hasher) = hash_file(&path, algorithm, cancel) else { continue };
            let digest = hasher.finish();
            let target = self.path(digest);
            if wanted.contains_key(&digest) && !target.exists() {
                match fs::hard_link(&path, &target) {
                    Ok(()) => {}
                    Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                    Err(source) => return Err(FileError::of("link", &target)(source).into()),
                }
            }
        }
        Ok(())
    }

    /// The number of bytes of a file that are already there. Verifies a file that is complete but not verified yet.
    fn bytes_present(
        &self,
        (digest, algorithm): (Digest, Algorithm),
        size: u64,
        cancel: &CancellationToken,
    ) -> Result<u64, SeedError> {
        let (whole, part) = (self.path(digest), self.part(digest));
        if whole.exists() {
            return Ok(size);
        }
        if size == 0 {
            return self.make_empty(&part, &whole);
        }
        let have = match fs::metadata(&part) {
            Ok(metadata) => metadata.len(),
            Err(_) => return Ok(0),
        };
        if have < size {
            return Ok(have);
        }
        let fits = have == size && {
            let hasher = hash_file(&part, algorithm, cancel);
            if cancel.is_cancelled() {
                return Err(SeedError::Cancelled);
            }
            hasher.map_err(FileError::of("read", &part))?.finish() == digest
        };
        if !fits {
            fs::remove_file(&part).map_err(FileError::of("remove", &part))?;
            return Ok(0);
        }
        sync_file(&part)?;
        fs::rename(&part, &whole).map_err(FileError::of("rename", &part))?;
        Ok(size)
    }

    fn make_empty(&self, part: &Path, whole: &Path) -> Result<u64, SeedError> {
        File::create(part).map_err(FileError::of("create", part))?;
        fs::rename(part, whole).map_err(FileError::of("rename", part))?;
        Ok(0)
    }

    /// Creates a store in `dir` from the files of `manifest` and syncs it. Table files are linked; the others are
    /// copied, because RocksDB may write to them. Blocks on IO.
    pub(crate) fn assemble(&self, manifest: &Manifest, dir: &Path) -> Result<(), SeedError> {
        fs::create_dir_all(dir).map_err(FileError::of("create", dir))?;
        for file in &manifest.files {
            let (object, target) = (self.path(file.digest), dir.join(&file.name));
            if is_table_file(&target) {
                fs::hard_link(&object, &target).map_err(FileError::of("link", &target))?;
            } else {
                fs::copy(&object, &target).map_err(FileError::of("write", &target))?;
            }
            sync_file(&target)?;
        }
        sync_dir(dir)
    }
}

pub(crate) fn sync_file(path: &Path) -> Result<(), SeedError> {
    Ok(File::open(path).and_then(|file| file.sync_all()).map_err(FileError::of("sync", path))?)
}

pub(crate) fn sync_dir(path: &Path) -> Result<(), SeedError> {
    Ok(File::open(path).and_then(|dir| dir.sync_all()).map_err(FileError::of("sync", path))?)
}

#[cfg(test)]
mod tests;
