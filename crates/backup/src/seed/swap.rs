//! Replaces the data of a node with the seeded data.
//!
//! ```text
//! seed/new/store, seed/new/wal   the new data, created and synced by the attempt
//! seed/complete                  the mark: once it exists, the new data replaces store/ and wal/
//! ```
//!
//! | step | action | condition |
//! |---|---|---|
//! | 1 | move `store` to `seed/old/store` | `seed/new/store` and `store` exist |
//! | 2 | move `seed/new/store` to `store` | `store` does not exist |
//! | 3 | replace the files in `wal`, which may be on another disk, and remove `seed/new/wal` | `seed/new/wal` exists |
//! | 4 | rename `seed/complete` to `seed/swapped` | all new data is moved |
//! | 5 | remove `seed` | `seed/swapped` or `seed/old` exists, but not the mark |
//!
//! Each step can be repeated, and is durable before the next one begins. The next step depends only on the
//! contents of the directory. The swap can therefore be interrupted at any point; the next start completes it before it
//! opens any data. The old data is unchanged until the mark exists.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use understudy_types::FileError;
use understudy_types::Position;
use understudy_types::data_dir::{SEED, SEED_OLD, STORE, WAL};
use understudy_wal::files::{RealFiles, replace_file};
use understudy_wal::placement;

use super::error::SeedError;
use super::objects::sync_dir;

const MARK: &str = "complete";
const SWAPPED: &str = "swapped";

#[derive(Debug, Clone, PartialEq, Eq)]
enum Step {
    Move { from: PathBuf, to: PathBuf },
    ReplaceWal { live: PathBuf, new: PathBuf },
    RemoveDir(PathBuf),
}

/// Creates the mark: from now on the new data in `seed/new` is valid instead of the old data. The node must close its
/// engine, or exit, before it calls [`complete`]. After an error the old data remains valid. Blocks on IO.
pub fn mark_complete(data_dir: &Path, at: Position) -> Result<(), SeedError> {
    let path = data_dir.join(SEED).join(MARK);
    Ok(replace_file(&RealFiles, &path, format!("{at}\n").as_bytes()).map_err(FileError::of("write", &path))?)
}

/// Whether the mark exists, so that [`complete`] must replace the data.
pub fn is_due(data_dir: &Path) -> bool {
    data_dir.join(SEED).join(MARK).exists()
}

/// The path of the new store before the swap.
pub fn new_store(data_dir: &Path) -> PathBuf {
    data_dir.join(SEED).join("new").join(STORE)
}

/// Completes the swap, if there is one. The store and the WAL must be closed. May be repeated after an error. Blocks on
/// IO.
pub fn complete(data_dir: &Path) -> Result<(), SeedError> {
    while let Some(step) = next_step(data_dir) {
        perform(&step)?;
    }
    Ok(())
}

/// Sets aside what an interrupted seed has received, because the node goes on with its data. [`remove_forgotten`] removes it.
/// Blocks on IO.
pub fn forget(data_dir: &Path) -> Result<(), SeedError> {
    let (seed, to) = (data_dir.join(SEED), data_dir.join(SEED_OLD));
    // What was set aside before is removed first.
    let can_move = seed.exists() && !is_due(data_dir) && !to.exists();
    if can_move { perform(&Step::Move { from: seed, to }) } else { Ok(()) }
}

/// This may take long. Blocks on IO.
pub fn remove_forgotten(data_dir: &Path) -> Result<(), SeedError> {
    let forgotten = data_dir.join(SEED_OLD);
    if forgotten.exists() { perform(&Step::RemoveDir(forgotten)) } else { Ok(()) }
}

fn next_step(data_dir: &Path) -> Option<Step> {
    let seed = data_dir.join(SEED);
    let (new, old, mark) = (seed.join("new"), seed.join("old"), seed.join(MARK));
    if mark.exists() {
        let (store, new_store, new_wal) = (data_dir.join(STORE), new.join(STORE), new.join(WAL));
        match (new_store.exists(), store.exists()) {
            (true, true) => return Some(Step::Move { from: store, to: old.join(STORE) }),
            (true, false) => return Some(Step::Move { from: new_store, to: store }),
            (false, _) => {}
        }
        if new_wal.exists() {
            return Some(Step::ReplaceWal { live: data_dir.join(WAL), new: new_wal });
        }
        return Some(Step::Move { from: mark, to: seed.join(SWAPPED) });
    }
    // Keep the objects of an interrupted seed for the next attempt, unless a swap has used them.
    if old.exists() || seed.join(SWAPPED).exists() {
        return Some(Step::RemoveDir(seed));
    }
    new.exists().then_some(Step::RemoveDir(new))
}

/// For a relative path of one name, [`Path::parent`] returns an empty path, which cannot be opened.
fn parent(path: &Path) -> PathBuf {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new(".")).to_owned()
}

fn perform(step: &Step) -> Result<(), SeedError> {
    match step {
        Step::Move { from, to } => {
            let (left, entered) = (parent(from), parent(to));
            fs::create_dir_all(&entered).map_err(FileError::of("create", &entered))?;
            sync_dir(&parent(&entered))?;
            fs::rename(from, to).map_err(FileError::of("move", from))?;
            // Sync the new directory first: after a crash the name may then exist twice, but it is never lost.
            sync_dir(&entered)?;
            sync_dir(&left)
        }
        Step::ReplaceWal { live, new } => Ok(placement::replace(live, new).map_err(FileError::of("replace", live))?),
        Step::RemoveDir(path) => {
            match fs::remove_dir_all(path) {
                Ok(()) => {}
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(source) => return Err(FileError::of("remove", path)(source).into()),
            }
            sync_dir(&parent(path))
        }
    }
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;
    use understudy_types::{Lsn, TimelineId};

    use super::*;

    const AT: Position = Position::new(TimelineId::FIRST, Lsn::new(0x100_0040));

    fn write(path: &Path, text: &str) {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    /// A data directory with a completely received seed.
    fn seeded(with_old: bool) -> TempDir {
        let dir = tempfile::tempdir().unwrap();
        if with_old {
            write(&dir.path().join("store/CURRENT"), "old");
            write(&dir.path().join("wal/watermark"), "old");
            write(&dir.path().join("wal/diverged/1"), "kept for operators");
        }
        write(&dir.path().join("identity"), "me");
        write(&dir.path().join("seed/objects/1"), "object");
        write(&dir.path().join("seed/new/store/CURRENT"), "new");
        write(&dir.path().join("seed/new/wal/watermark"), "new");
        dir
    }

    fn read(dir: &TempDir, path: &str) -> Option<String> {
        fs::read_to_string(dir.path().join(path)).ok()
    }

    fn assert_swapped(dir: &TempDir, with_old: bool) {
        assert_eq!(read(dir, "store/CURRENT").as_deref(), Some("new"));
        assert_eq!(read(dir, "wal/watermark").as_deref(), Some("new"));
        assert_eq!(read(dir, "wal/diverged/1").as_deref(), with_old.then_some("kept for operators"));
        assert_eq!(read(dir, "identity").as_deref(), Some("me"));
        assert!(!dir.path().join("seed").exists());
        assert!(!is_due(dir.path()));
        assert_eq!(next_step(dir.path()), None);
    }

    #[test]
    fn a_swap_that_is_interrupted_after_any_step_is_completed() {
        // INV-REDO: store and log are always both old or both new when the node opens them.
        for with_old in [true, false] {
            let mut steps = 0;
            loop {
                let dir = seeded(with_old);
                mark_complete(dir.path(), AT).unwrap();
                let mut done = 0;
                while done < steps
                    && let Some(step) = next_step(dir.path())
                {
                    perform(&step).unwrap();
                    done += 1;
                }
                complete(dir.path()).unwrap();
                assert_swapped(&dir, with_old);
                complete(dir.path()).unwrap();
                assert_swapped(&dir, with_old);
                if done < steps {
                    break;
                }
                steps += 1;
            }
            assert!(steps >= if with_old { 6 } else { 4 }, "{steps} steps");
        }
    }

    #[test]
    fn the_parent_of_a_relative_data_directory_can_be_synced() {
        assert_eq!(parent(Path::new("data/store")), Path::new("data"));
        sync_dir(&parent(Path::new("data"))).unwrap();
    }

    #[test]
    fn an_interrupted_removal_is_completed() {
        let dir = seeded(true);
        mark_complete(dir.path(), AT).unwrap();
        while is_due(dir.path()) {
            perform(&next_step(dir.path()).unwrap()).unwrap();
        }
        fs::remove_dir_all(dir.path().join("seed/objects")).unwrap();
        fs::remove_dir_all(dir.path().join("seed/old/store")).unwrap();
        complete(dir.path()).unwrap();
        assert_swapped(&dir, true);
    }

    #[test]
    fn without_the_mark_the_old_data_and_the_received_files_are_kept() {
        let dir = seeded(true);
        complete(dir.path()).unwrap();
        assert_eq!(read(&dir, "store/CURRENT").as_deref(), Some("old"));
        assert_eq!(read(&dir, "wal/watermark").as_deref(), Some("old"));
        assert_eq!(read(&dir, "seed/objects/1").as_deref(), Some("object"));
        assert!(!dir.path().join("seed/new").exists(), "it may be incomplete");
    }
}
