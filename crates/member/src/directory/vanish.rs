//! Notices a data directory that was deleted, renamed or unmounted under a running server.
//!
//! Open files keep working after that, so nothing fails for a while. But the next start would find neither what the node
//! acknowledges nor what it promises, so the node reports the handicap and ends.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};
use understudy_types::run_blocking;

use crate::error::NodeError;
use crate::mesh::BEAT_INTERVAL;

const INTERVAL: Duration = Duration::from_secs(1);
/// How long the node still runs, so that its beats tell the others why it ends.
const FAREWELL: Duration = BEAT_INTERVAL.saturating_mul(3);

/// A file or directory that must stay at its path.
struct Anchor {
    path: PathBuf,
    /// The device and the inode.
    id: (u64, u64),
    /// While it is open, no other file can get the same inode.
    _open: File,
}

impl Anchor {
    fn open(path: PathBuf) -> Result<Self, String> {
        let opened = File::open(&path).and_then(|file| Ok((file.metadata()?, file)));
        let (metadata, file) = opened.map_err(|error| format!("{}: {error}", path.display()))?;
        Ok(Self { path, id: (metadata.dev(), metadata.ino()), _open: file })
    }

    fn check(&self) -> Result<(), String> {
        let is_same = |metadata: fs::Metadata| match (metadata.dev(), metadata.ino()) == self.id {
            true => Ok(()),
            false => Err(io::Error::other("something else is at this path now")),
        };
        fs::metadata(&self.path).and_then(is_same).map_err(|error| format!("{}: {error}", self.path.display()))
    }
}

/// Checks that `paths` stay what they are now, until the guard is dropped. Tells `vanished` about the first one that does not.
/// Blocks on IO for a moment.
pub(crate) fn watch_paths(paths: Vec<PathBuf>, vanished: watch::Sender<Option<String>>) -> DropGuard {
    // A path that cannot be opened now, for example for lack of file descriptors, has not vanished.
    let open = |path| Anchor::open(path).inspect_err(|error| tracing::warn!(error, "cannot watch a directory")).ok();
    let anchors: Arc<[Anchor]> = paths.into_iter().filter_map(open).collect();
    let stop = CancellationToken::new();
    let stopped = stop.clone();
    tokio::spawn(async move {
        while stopped.run_until_cancelled(tokio::time::sleep(INTERVAL)).await.is_some() {
            let anchors = Arc::clone(&anchors);
            let checked = run_blocking(move || anchors.iter().try_for_each(Anchor::check)).await;
            // The owner drops the guard before it moves a directory itself.
            if let Some(what) = checked.err().filter(|_| !stopped.is_cancelled()) {
                vanished.send_replace(Some(what));
                return;
            }
        }
    });
    stop.drop_guard()
}

/// Watches the parts of the data directory that a running node never moves. Returns when the node must end, because they or other
/// watched paths have vanished.
pub(crate) async fn watch_data_dir(dir: PathBuf, vanished: watch::Sender<Option<String>>) -> NodeError {
    let _watching = watch_paths(vec![dir.clone(), dir.join("lock"), dir.join("raft")], vanished.clone());
    let what = vanished.subscribe().wait_for(Option::is_some).await.ok().and_then(|what| what.clone());
    tokio::time::sleep(FAREWELL).await;
    NodeError::Vanished { what: what.unwrap_or_default() }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    /// What is reported after `accident` has happened to a watched directory.
    async fn reported(accident: impl FnOnce(&Path) -> io::Result<()>) -> String {
        let parent = tempfile::tempdir().expect("a directory");
        let dir = parent.path().join("data");
        fs::create_dir(&dir).expect("a directory");
        let (vanished, mut seen) = watch::channel(None);
        let _guard = watch_paths(vec![parent.path().to_owned(), dir.clone()], vanished);
        accident(&dir).expect("an accident");
        let found = seen.wait_for(Option::is_some).await.expect("a report").clone().unwrap_or_default();
        found.strip_prefix(&format!("{}: ", dir.display())).expect("the path").to_owned()
    }

    #[tokio::test]
    async fn a_directory_that_is_deleted_renamed_or_replaced_is_reported() {
        assert!(reported(|dir| fs::remove_dir(dir)).await.contains("No such file"));
        assert!(reported(|dir| fs::rename(dir, dir.with_extension("old"))).await.contains("No such file"));
        // An unmount also leaves another directory at the path.
        let replaced = reported(|dir| fs::remove_dir(dir).and_then(|()| fs::create_dir(dir))).await;
        assert!(replaced.contains("something else") || replaced.contains("No such file"), "{replaced}");
    }

    #[tokio::test]
    async fn a_directory_may_be_moved_after_the_guard_was_dropped() {
        let dir = tempfile::tempdir().expect("a directory");
        let (vanished, mut seen) = watch::channel(None);
        drop(watch_paths(vec![dir.path().to_owned()], vanished));
        dir.close().expect("a removal");
        assert!(seen.wait_for(Option::is_some).await.is_err(), "the task ends without a report");
    }
}
