//! Snapshots of data directories, as a hypervisor makes them: a node goes back to one, or a clone runs from one.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use super::Cluster;
use crate::ports;
use crate::process::{Launch, Server};

/// A second server with the name, the data and the advertised addresses of a node. It listens at other ports.
#[derive(Debug)]
pub struct ClonedNode {
    pub log: PathBuf,
    /// Its name for a [`super::Control`].
    name: String,
    /// `None` under a [`super::Control`].
    server: Option<Server>,
}

impl Cluster {
    fn snapshot_dir(&self, name: &str) -> PathBuf {
        self.data_dir(name).with_extension("snapshot")
    }

    /// Replaces the snapshot of a node that is stopped or frozen.
    pub fn take_snapshot(&self, name: &str) -> Result<()> {
        replace_content(self.data_dir(name), &self.snapshot_dir(name))
    }

    /// Puts the snapshot in the place of the data of a stopped node.
    pub fn revert(&self, name: &str) -> Result<()> {
        self.excuse_lost_seals();
        replace_content(&self.snapshot_dir(name), self.data_dir(name))
    }

    /// Tells a simulation that a stopped node may have lost its promises.
    pub fn excuse_lost_seals(&self) {
        if let Some(control) = &self.control {
            control.note_revert();
        }
    }

    /// Removes the data of a stopped node.
    pub fn empty(&self, name: &str) -> Result<()> {
        empty(self.data_dir(name))
    }

    /// Starts a clone, which uses up the snapshot of the node.
    pub fn start_clone(&self, name: &str) -> Result<ClonedNode> {
        let log = self.dir.join(format!("{name}-clone.log"));
        let mut launch = Launch { log: log.clone(), ..self.launch(name).clone() };
        let (host, _) = self.address(name).rsplit_once(':').context("an address has a port")?;
        for (flag, port) in ["--listen", "--peer-listen"].into_iter().zip(ports::free(2)?) {
            launch.set_flag(flag, &format!("{host}:{port}"));
        }
        launch.remove_flag("--etcd-listen");
        launch.set_flag("--advertise", self.address(name));
        launch.set_flag("--peer-advertise", self.peer_address(name));
        launch.set_flag("--data-dir", &self.snapshot_dir(name).display().to_string());
        let name = format!("{name}-clone");
        let Some(control) = &self.control else {
            return Ok(ClonedNode { log, name, server: Some(Server::start(&launch)?) });
        };
        control.start(&name, &launch.arguments);
        Ok(ClonedNode { log, name, server: None })
    }

    pub fn kill_clone(&self, clone: ClonedNode) -> Result<()> {
        if let Some(control) = &self.control {
            control.kill(&clone.name);
        }
        clone.server.map_or(Ok(()), |mut server| server.kill9())
    }
}

/// The directory `to` stays, because it may be a mount point.
fn replace_content(from: &Path, to: &Path) -> Result<()> {
    fs::create_dir_all(to).with_context(|| format!("cannot create {}", to.display()))?;
    empty(to)?;
    for entry in fs::read_dir(from).with_context(|| format!("cannot list {}", from.display()))? {
        let entry = entry?;
        let (source, target) = (entry.path(), to.join(entry.file_name()));
        if source.is_dir() {
            replace_content(&source, &target)?;
        } else if entry.file_name() != "reserve" {
            fs::copy(&source, &target).with_context(|| format!("cannot copy {}", source.display()))?;
        }
    }
    Ok(())
}

fn empty(dir: &Path) -> Result<()> {
    for entry in fs::read_dir(dir).with_context(|| format!("cannot list {}", dir.display()))? {
        let path = entry?.path();
        let removed = if path.is_dir() { fs::remove_dir_all(&path) } else { fs::remove_file(&path) };
        removed.with_context(|| format!("cannot remove {}", path.display()))?;
    }
    Ok(())
}
