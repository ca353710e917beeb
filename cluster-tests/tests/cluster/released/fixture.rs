//! Unpacks an archive of `released/data`.
//!
//! The stored cluster state contains addresses and the path of the repository, so these are the same in every run. The files
//! go into a temporary directory, and the fixed path is only a link. Every user may replace that link, so a run that was
//! killed leaves nothing in the way of another user.

use std::fs::{File, Permissions};
use std::io::{ErrorKind, Read};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;

use anyhow::{Context, Result, bail};
use cluster_tests::cluster::{Cluster, Options};
use tempfile::TempDir;

const SHARED_DIR: &str = "/tmp/understudy-released";
const PEERS: [(&str, &str); 4] =
    [("a", "127.0.74.1:9501"), ("b", "127.0.74.1:9502"), ("c", "127.0.74.1:9503"), ("source", "127.0.74.1:9504")];
const TAR_BLOCK_BYTES: usize = 512;

pub const REPOSITORY: &str = "file:///tmp/understudy-released/repository";
/// The address at which the stored subscriptions expect their source.
pub const SOURCE: &str = "127.0.74.1:9404";

pub struct Fixture {
    dir: TempDir,
    /// Keeps other tests on this machine away from the link and the addresses.
    _lock: File,
}

impl Fixture {
    pub fn unpack(commit: &str) -> Result<Self> {
        let dir = tempfile::Builder::new().prefix("understudy-").tempdir()?;
        let archive = File::open(super::path(&format!("data/{commit}.tar.zst")))?;
        extract(zstd::Decoder::new(archive)?, dir.path())?;

        let lock = lock_and_link(&dir.path().join("repository"));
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
        let names = names.iter().map(|name| (*name).to_owned()).collect();
        let mut cluster =
            Cluster::prepare(&Options { names, dir: Some(self.dir.path().into()), ..Options::default() })?;

        for name in cluster.names() {
            cluster.launch_mut(&name).remove_flag("--initial-cluster");
            if let Some((_, address)) = PEERS.into_iter().find(|(peer, _)| *peer == name) {
                cluster.set_peer_address(&name, address.to_owned());
            }
            if name == "source" {
                cluster.launch_mut(&name).set_flag("--listen", SOURCE);
            }
        }

        cluster.start_all()?;
        Ok(cluster)
    }
}

/// The lock is on the shared directory itself, which every user can open, and which therefore stays.
fn lock_and_link(repository: &Path) -> Result<File> {
    match std::fs::create_dir(SHARED_DIR) {
        Ok(()) => std::fs::set_permissions(SHARED_DIR, Permissions::from_mode(0o777))?,
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
        Err(error) => return Err(error.into()),
    }
    let lock = File::open(SHARED_DIR)?;
    lock.lock()?;

    let link = Path::new(SHARED_DIR).join("repository");
    if link.is_symlink() {
        std::fs::remove_file(&link)?;
    }
    symlink(repository, link)?;
    Ok(lock)
}

/// Extracts the files and directories of an archive in the format of GNU tar.
fn extract(mut archive: impl Read, dir: &Path) -> Result<()> {
    let text = |field: &[u8]| String::from_utf8_lossy(field).trim_end_matches('\0').to_owned();
    let mut long_name = None;

    loop {
        let mut header = [0; TAR_BLOCK_BYTES];
        archive.read_exact(&mut header)?;
        if header == [0; TAR_BLOCK_BYTES] {
            return Ok(());
        }

        let path = dir.join(long_name.take().unwrap_or_else(|| text(&header[..100])));
        let mode = u32::from_str_radix(&text(&header[100..108]), 8)?;
        let size = usize::from_str_radix(&text(&header[124..136]), 8)?;
        let mut content = vec![0; size.next_multiple_of(TAR_BLOCK_BYTES)];
        archive.read_exact(&mut content)?;

        match header[156] {
            b'0' => std::fs::write(&path, &content[..size])?,
            b'5' => std::fs::create_dir_all(&path)?,
            b'L' => {
                long_name = Some(text(&content));
                continue;
            }
            kind => bail!("cannot extract {}, which has the type {}", path.display(), char::from(kind)),
        }
        std::fs::set_permissions(&path, Permissions::from_mode(mode))?;
    }
}
