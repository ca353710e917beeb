//! The place to which an object is written.

use std::fs::{self, File, Metadata};
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path as FilePath;

use object_store::path::Path;
use understudy_types::{SystemId, run_blocking};

use super::{Directory, generic};
use crate::{ownership, private};

/// Where to write an object. `object_store` creates missing directories. If a mount is lost at that moment, it would create the
/// directory of the URL on the disk below, and the archive would go on there. Through an open directory, it cannot.
pub(super) struct Target {
    pub location: Path,
    /// The open directory, and the number of parts of the location below it.
    directory: Option<(File, usize)>,
}

impl Target {
    pub async fn open(directory: Option<Directory>, location: Path) -> object_store::Result<Self> {
        let Some(Directory { path, location: root, .. }) = directory else {
            return Ok(Self { location, directory: None });
        };
        let open = move || {
            let opened = File::open(&*path)?;
            let mut target = Path::from(format!("proc/self/fd/{}", opened.as_raw_fd()));
            let beneath: Vec<_> = location.prefix_match(&root).into_iter().flatten().collect();
            let depth = beneath.len();
            // The directory of a cluster protects all that is in it. In mode `always`, it lies in that of a node.
            let cluster = beneath.iter().take(2).rposition(|part| part.as_ref().parse::<SystemId>().is_ok());
            for (index, part) in beneath.into_iter().enumerate() {
                target = target.join(part);
                let dir = FilePath::new("/").join(target.as_ref());
                if Some(index) <= cluster {
                    private::create_dir(&dir)?;
                }
                if Some(index) == cluster {
                    private::close_once(&dir);
                }
            }
            std::io::Result::Ok(Self { location: target, directory: Some((opened, depth)) })
        };
        tokio::task::spawn_blocking(open).await?.map_err(generic)
    }

    /// Runs `write`, and applies [`ownership`] to what it has created, even if it fails.
    pub async fn write<T>(&self, write: impl Future<Output = object_store::Result<T>>) -> object_store::Result<T> {
        let written = write.await;
        if let Some((directory, depth)) = &self.directory
            && rustix::process::geteuid().is_root()
        {
            // The blocking task may outlive this target.
            let directory = directory.try_clone().map_err(generic)?;
            let mut parts: Vec<String> = self.location.parts().map(|part| part.as_ref().to_owned()).collect();
            parts.drain(..parts.len() - depth);
            run_blocking(move || inherit_owner(&directory, &parts)).await;
        }
        written
    }
}

fn inherit_owner(directory: &File, parts: &[String]) {
    let mut path = FilePath::new("/proc/self/fd").join(directory.as_raw_fd().to_string());
    // The wrapped key lies in the directory of the URL, which root may share with the servers.
    if let [name] = parts {
        return ownership::inherit_or(&path.join(name), || directory_of_a_cluster(&path));
    }
    for part in parts {
        path.push(part);
        ownership::inherit(&path);
    }
}

/// `None` if the clusters have different owners: in a shared directory, any account can create one.
fn directory_of_a_cluster(root: &FilePath) -> Option<Metadata> {
    let entries = fs::read_dir(root).ok()?.flatten();
    let named = entries.filter(|entry| entry.file_name().to_string_lossy().parse::<SystemId>().is_ok());
    let mut clusters = named.filter_map(|entry| entry.metadata().ok()).filter(Metadata::is_dir);
    let first = clusters.next()?;
    clusters.all(|other| other.uid() == first.uid()).then_some(first)
}
