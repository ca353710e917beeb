//! Keeps empty nodes from creating an empty cluster beside their own backups (INV-IDENTITY).
//!
//! Each initial member with data reads the repository that its configuration names. Until it has found nothing to restore there,
//! its answer to `Mesh.Identify` carries an objection, and no initial member creates the cluster. The text of an objection
//! continues a sentence that begins with the name of the node.

use std::collections::BTreeSet;

use understudy_backup::reading::time_text;
use understudy_backup::repository::{Encryption, Repository};
use understudy_types::{Backoff, SystemId, WatchExt, quoted};

use crate::node::{NodeConfig, NodeHandles};

/// A node may wait for days, and a bucket charges for each request.
const READ_BACKOFF: Backoff = Backoff::from_millis(500, 30_000);

/// The objection of an empty node that has not read its repository yet; `None` if it need not read it.
pub(crate) fn at_start(config: &NodeConfig) -> Option<String> {
    let url = &config.settings.archive_url;
    let is_founder = config.initial_cluster.contains_key(&config.name) && config.restore().is_none();
    // A witness may have neither the mount nor the credentials.
    let must_read = is_founder && config.kind.has_data() && !url.is_empty();
    must_read.then(|| format!("still looks for earlier backups in {url}"))
}

/// Reads the repository until this node has no objection any more.
pub(super) async fn keep_current(node: &NodeHandles) -> ! {
    let mut backoff = READ_BACKOFF;
    while node.objection.get().is_some() {
        let objection = Box::pin(check_repository(&node.config)).await.err();
        node.objection.send_replace(objection);
        tokio::time::sleep(backoff.next_pause()).await;
    }
    std::future::pending().await
}

/// The error is the objection.
async fn check_repository(config: &NodeConfig) -> Result<(), String> {
    let url = &config.settings.archive_url;
    let encryption = match config.settings.archive_encryption {
        true => Encryption::On { key_file: config.archive_key_file.as_deref().map(ToOwned::to_owned), pinned: None },
        false => Encryption::Off,
    };
    let unreachable = |error| format!("cannot look for earlier backups in its archive_url: {error}");
    let repository = Repository::open(url, SystemId::default(), encryption).map_err(unreachable)?;
    let clusters = Repository::clusters(url).await.map_err(unreachable)?;

    let names = BTreeSet::from_iter(config.initial_cluster.keys().cloned());
    let mut ignored = config.ignore_backups_of.clone();
    let mut newest = None;
    let mut unread = None;
    for cluster in clusters.into_iter().filter(|cluster| !config.ignore_backups_of.contains(cluster)) {
        match repository.of_other(cluster).backup_to_restore(&names).await {
            Ok(None) => continue,
            Ok(Some(started_us)) => newest = newest.max(Some((started_us, cluster))),
            Err(error) => unread = Some((cluster, error)),
        }
        ignored.push(cluster);
    }

    let ignored = Vec::from_iter(ignored.iter().map(SystemId::to_string)).join(",");
    let begin_anew = format!("to begin with an empty cluster, start all nodes with --ignore-backups-of {ignored}");
    match (newest, unread) {
        (Some((started_us, cluster)), _) => Err(format!(
            "has found backups of cluster {cluster} by the same node names, the newest of {}; if the data directories are \
             not mounted, mount them; to restore that cluster, start all nodes with --auto-join --restore-from {} \
             --system-id {cluster} --restore-intent replace; {begin_anew}",
            time_text(started_us),
            quoted(url)
        )),
        (None, Some((cluster, error))) => {
            Err(format!("cannot tell whether the backups of cluster {cluster} are its own: {error}; {begin_anew}"))
        }
        (None, None) => Ok(()),
    }
}
