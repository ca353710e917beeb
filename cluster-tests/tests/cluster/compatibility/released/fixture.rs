//! Unpacks an archive of `released/data`.
//!
//! The stored cluster state contains addresses and the paths of the repositories, so these are the same in every run. The files
//! go into a temporary directory, and the fixed paths are only links. Every user may replace them, so a run that was
//! killed leaves nothing in the way of another user.

use std::fs::{File, Permissions};
use std::io::ErrorKind;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;

use anyhow::{Context, Result};
use cluster_tests::cluster::{Cluster, Options};
use tempfile::TempDir;

const SHARED_DIR: &str = "/tmp/understudy-released";
const PEERS: [(&str, &str); 10] = [
    ("a", "127.0.74.1:9501"),
    ("b", "127.0.74.1:9502"),
    ("c", "127.0.74.1:9503"),
    ("source", "127.0.74.1:9504"),
    ("secure", "127.0.74.1:9506"),
    ("sole", "127.0.74.1:9507"),
    ("spare", "127.0.74.1:9508"),
    ("demoted", "127.0.74.1:9507"),
    ("replaced", "127.0.74.1:9508"),
    ("successor", "127.0.74.1:9509"),
];

pub const REPOSITORY: &str = "file:///tmp/understudy-released/repository";
pub const ENCRYPTED_REPOSITORY: &str = "file:///tmp/understudy-released/encrypted";
/// The address at which the stored subscriptions expect their source.
pub const SOURCE: &str = "127.0.74.1:9404";

pub struct Fixture {
    dir: TempDir,
    /// Keeps other tests on this machine away from the links and the addresses.
    _lock: File,
}

impl Fixture {
    pub fn unpack(commit: &str) -> Result<Self> {
        let dir = tempfile::Builder::new().prefix("understudy-").tempdir()?;
        let archive = File::open(super::path(&format!("data/{commit}.tar.zst")))?;
        tar::Archive::new(zstd::Decoder::new(archive)?).unpack(dir.path())?;

        let lock = lock_and_link(dir.path());
        let lock = lock.with_context(|| format!("cannot use {SHARED_DIR}; remove this directory"))?;
        Ok(Self { dir, _lock: lock })
    }

    pub fn path(&self, name: &str) -> String {
        self.dir.path().join(name).display().to_string()
    }

    pub fn read(&self, name: &str) -> Result<String> {
        let text = std::fs::read_to_string(self.path(name)).with_context(|| format!("cannot read {name}"))?;
        Ok(text.trim_end().to_owned())
    }

    /// Starts a server on each of these data directories.
    pub fn start(&self, names: &[&str]) -> Result<Cluster> {
        self.start_with(names, &[])
    }

    pub fn start_with(&self, names: &[&str], flags: &[&str]) -> Result<Cluster> {
        let mut cluster = self.prepare(names, flags)?;
        cluster.start_all()?;
        Ok(cluster)
    }

    pub fn prepare(&self, names: &[&str], flags: &[&str]) -> Result<Cluster> {
        let names = names.iter().map(|name| (*name).to_owned()).collect();
        let arguments = flags.iter().map(|flag| (*flag).to_owned()).collect();
        let dir = Some(self.dir.path().into());
        let mut cluster = Cluster::prepare(&Options { names, arguments, dir, ..Options::default() })?;

        for name in cluster.names() {
            cluster.launch_mut(&name).remove_flag("--initial-cluster");
            if let Some((_, address)) = PEERS.into_iter().find(|(peer, _)| *peer == name) {
                cluster.set_peer_address(&name, address.to_owned());
            }
            if name == "source" {
                cluster.launch_mut(&name).set_flag("--listen", SOURCE);
            }
        }
        Ok(cluster)
    }
}

/// The lock is on the shared directory itself, which every user can open, and which therefore stays.
fn lock_and_link(unpacked: &Path) -> Result<File> {
    match std::fs::create_dir(SHARED_DIR) {
        Ok(()) => std::fs::set_permissions(SHARED_DIR, Permissions::from_mode(0o777))?,
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
        Err(error) => return Err(error.into()),
    }
    let lock = File::open(SHARED_DIR)?;
    lock.lock()?;

    for repository in ["repository", "encrypted"] {
        let link = Path::new(SHARED_DIR).join(repository);
        if link.is_symlink() {
            std::fs::remove_file(&link)?;
        }
        symlink(unpacked.join(repository), link)?;
    }
    Ok(lock)
}
