//! What this node knows of the clusters that were made from its own (INV-REPLACED).
//!
//! It learns of them from the repository, from the heartbeats of other members, and from a recovered server that refuses its heartbeats.
//! The file `successors` keeps that over a restart, and the agent makes a [`Fence`] of it.

mod claims;
pub mod ending;
pub mod last_wal;
mod overlap;
mod repository;
pub mod unfence;

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, watch};
use understudy_rules::lifecycle::{Fence, Successor, Successors};
use understudy_types::data_dir::SUCCESSORS;
use understudy_types::{SystemId, WatchExt, WatchReceiverExt, run_blocking};
use understudy_wal::files::Files;
use understudy_wal::small_file::{self, FileState};

pub use self::repository::learn_heirs;
use crate::node::NodeHandles;

const RETRY_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Serialize, Deserialize)]
struct Stored {
    /// A directory may come to belong to another cluster, which inherits nothing.
    system_id: SystemId,
    successors: Successors,
}

#[derive(Debug, Default)]
pub struct KnownSuccessors {
    successors: watch::Sender<Successors>,
    /// The content of the file, locked while it is written.
    stored: Mutex<Successors>,
    /// The successors that fence nobody, and have not been seen for long.
    pub silent: watch::Sender<Vec<SystemId>>,
    /// A fence of this process alone, which is not [lasting](Fence::lasting).
    pub(crate) own_fence: watch::Sender<Option<Fence>>,
}

/// The content of the file `successors`. The inner error says how the file is damaged. Blocks on IO.
pub(crate) fn read_successors(
    files: &dyn Files,
    data_dir: &Path,
    system_id: SystemId,
) -> io::Result<Result<Successors, String>> {
    Ok(match small_file::read::<Stored>(files, &data_dir.join(SUCCESSORS))? {
        FileState::Intact(stored) if stored.system_id == system_id => Ok(stored.successors),
        FileState::Intact(_) | FileState::Missing => Ok(Successors::default()),
        FileState::Faulty(why) => Err(why),
    })
}

impl KnownSuccessors {
    /// Blocks on IO.
    pub(crate) fn open(files: &dyn Files, data_dir: &Path, system_id: SystemId) -> io::Result<Self> {
        let successors = read_successors(files, data_dir, system_id)?.unwrap_or_else(|why| {
            tracing::warn!(
                why,
                "the file {SUCCESSORS} is damaged, so only the members and the repository can tell of a fence"
            );
            Successors::default()
        });
        Ok(Self {
            stored: Mutex::new(successors.clone()),
            successors: watch::Sender::new(successors),
            ..Self::default()
        })
    }

    pub fn successors(&self) -> Successors {
        self.successors.get()
    }

    /// Returns whether any of them is news.
    pub fn learn<'a>(&self, successors: impl IntoIterator<Item = &'a Successor>) -> bool {
        let mut has_news = false;
        for successor in successors {
            has_news |= self.successors.send_if_modified(|known| known.learn(successor));
        }
        has_news
    }
}

/// Returns when what the node knows is on disk.
pub async fn store(node: &NodeHandles) -> io::Result<()> {
    let mut on_disk = node.mesh.lifecycle.stored.lock().await;
    let successors = node.mesh.lifecycle.successors();
    if *on_disk == successors {
        return Ok(());
    }

    let stored = Stored { system_id: node.control.state().get().state.system_id, successors: successors.clone() };
    let files = Arc::clone(&node.machine.files);
    let path = node.config.data_dir.join(SUCCESSORS);
    run_blocking(move || small_file::write(&*files, &path, &stored)).await?;
    *on_disk = successors;
    Ok(())
}

/// Starts the tasks of a member, before its data is open.
pub(crate) fn spawn(node: &Arc<NodeHandles>) {
    tokio::spawn(node.stop_serving.clone().run_until_cancelled_owned(keep_stored(Arc::clone(node))));
    if node.config.kind.has_data() {
        repository::spawn(node);
    }
}

async fn keep_stored(node: Arc<NodeHandles>) {
    let mut known = node.mesh.lifecycle.successors.subscribe();
    loop {
        let successors = known.get_and_update();
        let stored = store(&node).await;
        if let Some(Successor { system_id, source, .. }) = successors.replacement() {
            tracing::error!(by = %system_id, source, "this cluster was replaced, and refuses writes");
        }

        match stored {
            Ok(()) => known.changed().await.expect("the node has the sender"),
            Err(error) => {
                tracing::warn!(%error, "cannot write the file {SUCCESSORS}; trying again");
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use understudy_rules::lifecycle::SuccessorKind;
    use understudy_wal::RealFiles;

    use super::*;

    #[test]
    fn only_the_same_cluster_finds_its_fence_again() {
        let dir = tempfile::tempdir().unwrap();
        let mut successors = Successors::default();
        successors.learn(&Successor {
            system_id: SystemId::new(2),
            successor_kind: SuccessorKind::Recovered,
            source: "c".to_owned(),
        });
        let stored = Stored { system_id: SystemId::new(1), successors };
        small_file::write(&RealFiles, &dir.path().join(SUCCESSORS), &stored).unwrap();

        let found = |id| KnownSuccessors::open(&RealFiles, dir.path(), SystemId::new(id)).unwrap().successors();
        assert_eq!(found(1), stored.successors);
        assert_eq!(found(3), Successors::default());
    }
}
