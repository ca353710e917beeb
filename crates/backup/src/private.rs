//! Files and directories that other accounts must not read.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::Path;

use understudy_wal::files::{Files, RealFiles};

/// The empty file with which [`close_once`] marks a directory.
const CLOSED: &str = ".closed";

/// Takes all rights to `path` away from the group and from others. It is no error if that is impossible, because the root of a
/// volume may belong to another user, and some file systems have no modes.
pub fn restrict(path: &Path) -> io::Result<()> {
    let mode = fs::metadata(path)?.mode();
    if mode & 0o077 == 0 {
        return Ok(());
    }
    match fs::set_permissions(path, Permissions::from_mode(mode & 0o7700)) {
        Err(error) if matches!(error.kind(), io::ErrorKind::PermissionDenied | io::ErrorKind::Unsupported) => Ok(()),
        changed => changed,
    }
}

/// Creates `dir` durably, unless it exists. Others get no rights to it, and the umask decides those of the group.
pub fn create_dir(dir: &Path) -> io::Result<()> {
    match DirBuilder::new().mode(0o770).create(dir) {
        Ok(()) => {
            crate::ownership::inherit(dir);
            RealFiles.sync_dir(&dir.join(".."))
        }
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        Err(error) => Err(error),
    }
}

/// Takes all rights to `dir` away from others, unless that was done before: releases before 0.4.0 left it open, but an operator may
/// open it on purpose. Only the owner can do this, and `doctor` reports a directory that stays open.
pub fn close_once(dir: &Path) {
    let mark = dir.join(CLOSED);
    let close = || {
        fs::set_permissions(dir, Permissions::from_mode(fs::metadata(dir)?.mode() & 0o7770))?;
        File::create_new(&mark)
    };
    if !mark.exists() && close().is_ok() {
        crate::ownership::inherit(&mark);
    }
}

/// Replaces the file at `path` atomically and durably by one with mode 0600. `owner` is its user and group, if it is for another
/// user. No symbolic link is followed, so root may write into the directory of a server.
pub fn replace(path: &Path, bytes: &[u8], owner: Option<(u32, u32)>) -> io::Result<()> {
    let mut temporary = path.as_os_str().to_owned();
    temporary.push(".tmp");
    match fs::remove_file(&temporary) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        Ok(()) | Err(_) => {}
    }
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(&temporary)?;
    if let Some((user, group)) = owner
        && file.metadata()?.uid() != user
    {
        fchown(&file, Some(user), Some(group))?;
    }
    file.write_all(bytes)?;
    file.sync_all()?;
    fs::rename(&temporary, path)?;
    RealFiles.sync_dir(path.parent().unwrap_or(Path::new(".")))
}
