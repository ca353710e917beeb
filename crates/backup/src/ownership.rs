//! What root creates belongs to the owner of the directory that it is in, so that a command under `sudo` locks no server out.
//!
//! The owner is read from the open directory, and no link is followed from there. An account therefore gets only entries of its own
//! directories. All functions block on IO, and do nothing for other users than root.

use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, Gid, Uid, chownat, statat};
use rustix::process::geteuid;
use understudy_types::data_dir::{IDENTITY, LOST_AND_FOUND, RAFT, RESTORED, RESTORING, STORE, WAL};

/// Gives `path` to the owner of its directory.
pub fn inherit(path: &Path) {
    inherit_or(path, || None);
}

/// Like [`inherit`]. If the directory belongs to root, the owner is that of `model`.
pub(crate) fn inherit_or(path: &Path, model: impl FnOnce() -> Option<Metadata>) {
    if geteuid().is_root()
        && let Err(error) = change_owner(path, model)
        // Some file systems have no owners, or do not trust root.
        && !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied | ErrorKind::Unsupported)
    {
        tracing::warn!(%error, path = %path.display(), "cannot give a file to the owner of its directory");
    }
}

fn change_owner(path: &Path, model: impl FnOnce() -> Option<Metadata>) -> io::Result<()> {
    let path = std::path::absolute(path)?;
    let (Some(dir), Some(name)) = (path.parent(), path.file_name()) else { return Ok(()) };
    let dir = File::open(dir)?;
    let of_dir = dir.metadata()?;
    let owner = if of_dir.uid() == 0 { model() } else { Some(of_dir) };

    if let Some(owner) = owner
        && statat(&dir, name, AtFlags::SYMLINK_NOFOLLOW)?.st_uid == 0
    {
        let user = Uid::from_raw(owner.uid());
        let group = Gid::from_raw(owner.gid());
        chownat(&dir, name, Some(user), Some(group), AtFlags::SYMLINK_NOFOLLOW)?;
    }
    Ok(())
}

/// Applies [`inherit`] to everything below `dir`.
pub(crate) fn inherit_below(dir: &Path) {
    if !geteuid().is_root() || dir.metadata().is_ok_and(|found| found.uid() == 0) {
        return;
    }
    for entry in fs::read_dir(dir).into_iter().flatten().flatten().filter(|it| it.file_name() != LOST_AND_FOUND) {
        inherit(&entry.path());
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            inherit_below(&entry.path());
        }
    }
}

/// Applies [`inherit`] to the content of a data directory when it is dropped, and to the directories that were created for it.
#[must_use]
pub struct DataDirGuard {
    dir: PathBuf,
    /// The innermost first.
    created: Vec<PathBuf>,
}

impl DataDirGuard {
    pub fn new(dir: &Path) -> Self {
        let created = dir.ancestors().take_while(|dir| dir.file_name().is_some() && !dir.exists());
        Self { dir: dir.to_owned(), created: created.map(Path::to_owned).collect() }
    }
}

impl Drop for DataDirGuard {
    fn drop(&mut self) {
        self.created.iter().rev().for_each(|dir| inherit(dir));

        // A mistyped path may name any directory.
        if ![IDENTITY, RESTORING, RESTORED].iter().any(|name| self.dir.join(name).is_file()) {
            return;
        }
        inherit_below(&self.dir);

        // These may be links to other disks.
        let owner = |path: &Path| path.metadata().ok().map(|found| found.uid()).filter(|user| *user != 0);
        for link in [WAL, STORE, RAFT].map(|name| self.dir.join(name)) {
            if link.is_symlink() && owner(&link).is_some() && owner(&link) == owner(&self.dir) {
                inherit_below(&link);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{chown, symlink};

    use super::*;
    use crate::repository::Repository;

    /// A directory and its owner, who is another user if the test runs as root.
    fn of_server() -> (tempfile::TempDir, u32) {
        let dir = tempfile::tempdir().unwrap();
        if geteuid().is_root() {
            chown(dir.path(), Some(65_534), Some(65_534)).unwrap();
        }
        let server = owner(dir.path());
        (dir, server)
    }

    fn owner(path: &Path) -> u32 {
        path.metadata().unwrap().uid()
    }

    #[tokio::test]
    async fn new_objects_belong_to_the_owner_of_the_repository() {
        let (dir, server) = of_server();
        let url = format!("file://{}", dir.path().display());
        let repository = Repository::open(&url, Default::default(), Default::default()).unwrap();
        repository.note_damage("a", "a test").await.unwrap();

        let note = dir.path().join(format!("{}/checks/a.damaged", repository.system_id()));
        assert_eq!(note.ancestors().take(3).map(owner).collect::<Vec<_>>(), [server; 3]);
    }

    #[test]
    fn only_a_data_directory_changes_its_owner_and_no_target_of_a_link() {
        let (dir, server) = of_server();
        let data = dir.path().join("new/data");
        let other = dir.path().join("other");
        fs::write(&other, "").unwrap();
        drop(DataDirGuard::new(dir.path()));

        let guard = DataDirGuard::new(&data);
        fs::create_dir_all(data.join(STORE)).unwrap();
        fs::write(data.join(RESTORING), "").unwrap();
        symlink(&other, data.join("link")).unwrap();
        drop(guard);

        assert_eq!([STORE, RESTORING].map(|name| owner(&data.join(name))), [server; 2]);
        assert_eq!(owner(&other), geteuid().as_raw());
    }
}
