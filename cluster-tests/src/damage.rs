//! Damages the files of a stopped node (INV-ONE-FAULT).

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};

const BLOCK_BYTES: usize = 4096;
/// The kinds of files for which docs/internals/damage.md says what their damage means. `N` stands for a number.
const KNOWN: &str = "ages archived archived.history archived.pending identity lock marks peers promises reseeded reserve \
                     seed-wait shown raft/batches store/DAMAGED wal/N wal/N.history wal/N.spare wal/serial wal/watermark";
const KNOWN_IN_ROCKSDB: &str = "CURRENT IDENTITY LOCK LOG LOG.old.N MANIFEST-N OPTIONS-N N.log N.sst";
/// No server relies on what is unfinished, or only kept for people.
const UNUSED: [&str; 6] = ["tmp", "damaged", "diverged", "checkpoints", "former-", "lost+found"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Harm {
    FlippedBit,
    ZeroedBlock,
    CutShort,
    Deleted,
}

impl Harm {
    pub const ALL: [Self; 4] = [Self::FlippedBit, Self::ZeroedBlock, Self::CutShort, Self::Deleted];

    /// Hits the file after `percent` of its bytes that are not zero. Returns false if there is nothing to harm.
    pub fn inflict(self, path: &Path, percent: usize) -> Result<bool> {
        let mut bytes = fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
        let used: Vec<usize> = (0..bytes.len()).filter(|at| bytes[*at] != 0).collect();
        let at = used.get(used.len() * percent / 100).copied().unwrap_or(bytes.len() / 2);
        match self {
            Self::Deleted => return Ok(fs::remove_file(path).map(|()| true)?),
            Self::FlippedBit | Self::ZeroedBlock | Self::CutShort if bytes.is_empty() => return Ok(false),
            Self::FlippedBit => bytes[at] ^= 1,
            Self::ZeroedBlock => bytes.chunks_mut(BLOCK_BYTES).nth(at / BLOCK_BYTES).context("a block")?.fill(0),
            Self::CutShort => bytes.truncate(at),
        }
        Ok(fs::write(path, bytes).map(|()| true)?)
    }
}

/// A fault in the files of one directory that can be taken away again.
#[derive(Debug)]
pub struct PassingFault {
    dir: PathBuf,
    /// Shows whether the directory was replaced.
    opened: fs::File,
    files: Vec<HarmedFile>,
}

#[derive(Debug)]
struct HarmedFile {
    path: PathBuf,
    before: Vec<u8>,
    after: Option<Vec<u8>>,
}

impl PassingFault {
    /// Hits a file, or all files of a directory: [`Harm::Deleted`] then makes it look like an empty mount point.
    pub fn inflict(harm: Harm, path: &Path) -> Result<Self> {
        let dir = if path.is_dir() { path } else { path.parent().context("a directory")? };
        let mut files = Vec::new();
        for entry in fs::read_dir(dir)? {
            let file = entry?.path();
            if file.is_file() && file.starts_with(path) {
                let before = fs::read(&file)?;
                harm.inflict(&file, 60)?;
                files.push(HarmedFile { after: fs::read(&file).ok(), path: file, before });
            }
        }
        Ok(Self { dir: dir.to_owned(), opened: fs::File::open(dir)?, files })
    }

    pub fn is_replaced(&self) -> Result<bool> {
        let inode = self.opened.metadata()?.ino();
        let is_same_dir = self.dir.metadata().is_ok_and(|now| now.ino() == inode);
        Ok(!is_same_dir || self.files.iter().any(|file| fs::read(&file.path).ok() != file.after))
    }

    /// Does nothing if the node has replaced the files, because the old ones would be a new fault.
    pub fn take_away(self) -> Result<()> {
        if !self.is_replaced()? {
            self.files.iter().try_for_each(|file| fs::write(&file.path, &file.before))?;
        }
        Ok(())
    }
}

/// One file of each kind: the largest table file, and otherwise the newest. Fails on an unknown kind.
pub fn files_by_kind(data_dir: &Path) -> Result<BTreeMap<String, PathBuf>> {
    let mut files = Vec::new();
    let mut dirs = vec![data_dir.to_owned()];
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(dir)? {
            let path = entry?.path();
            let kind = kind_of(&path.strip_prefix(data_dir)?.to_string_lossy());
            if UNUSED.iter().any(|part| kind.contains(part)) || ["seed", "seed.old"].contains(&kind.as_str()) {
                continue;
            }
            if path.is_dir() {
                dirs.push(path);
                continue;
            }

            ensure!(is_known(&kind), "decide what damage to {kind} means, and add it to docs/internals/damage.md");
            let size = if kind.ends_with("/N.sst") { path.metadata()?.len() } else { 0 };
            files.push((size, path, kind));
        }
    }
    files.sort();
    Ok(files.into_iter().map(|(_, path, kind)| (kind, path)).collect())
}

fn kind_of(relative: &str) -> String {
    let separators = ['/', '.', '-'];
    let parts = relative.split_inclusive(separators).map(|part| match part.starts_with(|c: char| c.is_ascii_digit()) {
        true => part.replace(part.trim_end_matches(separators), "N"),
        false => part.to_owned(),
    });
    parts.collect()
}

fn is_known(kind: &str) -> bool {
    let in_rocksdb = kind.strip_prefix("raft/").or(kind.strip_prefix("store/"));
    KNOWN.split(' ').any(|known| known == kind) || KNOWN_IN_ROCKSDB.split(' ').any(|known| Some(known) == in_rocksdb)
}
