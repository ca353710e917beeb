//! Opens the file of `--snapshot`.

use std::fs::{File, TryLockError};
use std::io::{self, Read};
use std::path::Path;

use crate::data::file::{ETCD_HEAD_BYTES, is_etcd_snapshot, peek, spool, unpack};

/// Returns a regular file: a temporary one if the input is compressed, or is a pipe.
pub fn open(path: &Path) -> io::Result<File> {
    if path == Path::new("-") {
        return unpacked(Box::new(io::stdin()), None);
    }

    let file = File::open(path)?;
    let metadata = file.metadata()?;
    if metadata.is_dir() {
        return Err(io::Error::other("it is a directory; give a snapshot, or member/snap/db of a data directory"));
    }
    // Some file systems have no locks.
    if matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)) {
        return Err(io::Error::other("etcd is using the file; stop it, or import from its address"));
    }
    unpacked(Box::new(file.try_clone()?), metadata.is_file().then_some(file))
}

fn unpacked(raw: Box<dyn Read>, regular: Option<File>) -> io::Result<File> {
    let unpacked = unpack(raw)?;
    let (head, content) = peek(unpacked.content, ETCD_HEAD_BYTES)?;
    if head.is_empty() {
        return Err(io::Error::other("it is empty; check the command that has written it"));
    }
    if !is_etcd_snapshot(&head) {
        return Err(io::Error::other(
            "it is not a snapshot of etcd, plain or compressed by gzip, zstd or zip; `load` reads JSON, CSV and dumps",
        ));
    }

    match regular {
        Some(file) if !unpacked.was_compressed => Ok(file),
        Some(_) | None => spool(content),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use super::*;

    fn open_compressed(content: &[u8]) -> io::Result<File> {
        let file = tempfile::NamedTempFile::new()?;
        zstd::stream::copy_encode(content, &file, 1)?;
        open(file.path())
    }

    #[test]
    fn a_snapshot_is_unpacked_and_other_files_are_named() {
        let snapshot = [[0; 16].as_slice(), b"\xed\xda\x0c\xed", &[7; 1_000]].concat();
        let mut found = vec![0; snapshot.len()];
        open_compressed(&snapshot).unwrap().read_exact_at(&mut found, 0).unwrap();
        assert_eq!(found, snapshot);

        for (content, hint) in [(&b""[..], "empty"), (b"{}\n", "`load` reads JSON"), (b"BZh9", "not a snapshot")] {
            let error = open_compressed(content).unwrap_err().to_string();
            assert!(error.contains(hint), "{error}");
        }
    }
}
