//! The flush watermark: the position up to which the log is known to be on the disk.
//!
//! Recovery uses it to distinguish a torn tail from corruption: a bad record above the watermark may never have been
//! synced, a bad record below it was synced. The watermark is written after the fsync, so it may be too low but never
//! too high.
//!
//! ```text
//! offset  bytes  what
//!      0      8  magic "USTDYWMK"
//!      8      4  format version
//!     12      4  zeros
//!     16      8  system identifier
//!     24      8  segment size
//!     32     28  zeros
//!     60      4  CRC32C of the 60 bytes before it
//!   4096     24  slot 0: sequence 8, LSN 8, timeline 4, CRC32C of these 20 bytes
//!   8192     24  slot 1
//!  12288     24  unsynced slot; files of earlier versions end before it
//! ```
//!
//! Slots 0 and 1 are written alternately and synced, once per second. Each has its own 4 KiB, the largest unit that a
//! device writes atomically, so that a torn write damages only one of them.
//!
//! The unsynced slot is written after every fsync of the log, before the new flush LSN is published, and is not
//! synced. It survives a crash of the process, but not always a crash of the host. It contains the sequence number of
//! the last synced slot.
//!
//! The valid slot with the highest sequence number counts, and among equal ones the highest LSN. Before a truncation,
//! both synced slots are lowered with new sequence numbers. No older, higher position can then reappear, not even if
//! the unsynced slot reaches the disk late. The header protects the directory against the wrong cluster even
//! if it has no segment.

use std::path::PathBuf;
use std::sync::Arc;

use understudy_types::{Lsn, Position, TimelineId};

use crate::directory::Directory;
use crate::error::WalError;
use crate::files::{File, read_file, replace_file};
use crate::segment::{FORMAT_VERSION, u32_at, u64_at};

const MAGIC: [u8; 8] = *b"USTDYWMK";
const HEAD_BYTES: usize = 64;
/// The distance between the header and the slots.
const SECTOR_BYTES: usize = 4096;
const SLOT_BYTES: usize = 24;
/// The offset of the unsynced slot.
pub(crate) const UNSYNCED_AT: usize = 3 * SECTOR_BYTES;
const FILE_BYTES: usize = 4 * SECTOR_BYTES;

pub(crate) struct Watermark {
    file: Arc<dyn File>,
    path: PathBuf,
    /// The sequence number of the last synced slot.
    sequence: u64,
    position: Position,
}

impl Watermark {
    /// Opens the watermark file. If it does not exist, creates it with the start of the log as its position.
    pub(crate) fn open(directory: &Directory) -> Result<Self, WalError> {
        let path = path_of(directory);
        let begin = Position::new(TimelineId::NONE, directory.segment_size.log_start());
        let bytes = read_file(&*directory.files, &path).map_err(WalError::io("read", &path))?;
        let (sequence, position) = match bytes {
            Some(mut bytes) => {
                let found = read(directory, &path, &bytes)?;
                if bytes.len() < FILE_BYTES {
                    bytes.resize(FILE_BYTES, 0);
                    replace_file(&*directory.files, &path, &bytes).map_err(WalError::io("write", &path))?;
                }
                found
            }
            None => {
                Self::create(directory, begin)?;
                (1, begin)
            }
        };
        let file = directory.files.open(&path).map_err(WalError::io("open", &path))?;
        Ok(Self { file, path, sequence, position })
    }

    /// Creates the watermark file atomically, for a log that is flushed up to `position`.
    pub(crate) fn create(directory: &Directory, position: Position) -> Result<(), WalError> {
        let path = path_of(directory);
        replace_file(&*directory.files, &path, &new_file(directory, position)).map_err(WalError::io("write", &path))
    }

    /// The last durable position; directly after opening, the position that was found in the file.
    pub(crate) fn position(&self) -> Position {
        self.position
    }

    /// Records durably that everything below `position` is flushed.
    pub(crate) fn raise(&mut self, position: Position) -> Result<(), WalError> {
        assert!(position.lsn >= self.position.lsn, "the watermark {} must not be lowered to {position}", self.position);
        self.write(position)
    }

    /// Records the same without a sync: this survives a crash of the process, but perhaps not of the host.
    pub(crate) fn raise_unsynced(&self, position: Position) -> Result<(), WalError> {
        let written = self.file.write_all_at(UNSYNCED_AT as u64, &slot(self.sequence, position));
        written.map_err(|source| WalError::io("write", &self.path)(source))
    }

    /// Lowers the watermark durably. No higher position can reappear, not even from the unsynced slot.
    pub(crate) fn lower(&mut self, position: Position) -> Result<(), WalError> {
        self.write(position)?;
        self.write(position)
    }

    fn write(&mut self, position: Position) -> Result<(), WalError> {
        let sequence = self.sequence + 1;
        let offset = if sequence % 2 == 1 { SECTOR_BYTES } else { 2 * SECTOR_BYTES };
        self.file.write_all_at(offset as u64, &slot(sequence, position)).map_err(WalError::io("write", &self.path))?;
        self.file.sync_data().map_err(WalError::io("sync", &self.path))?;
        (self.sequence, self.position) = (sequence, position);
        Ok(())
    }
}

fn path_of(directory: &Directory) -> PathBuf {
    directory.path.join("watermark")
}

fn new_file(directory: &Directory, position: Position) -> Vec<u8> {
    let mut bytes = vec![0; FILE_BYTES];
    bytes[..HEAD_BYTES].copy_from_slice(&head(directory));
    bytes[SECTOR_BYTES..SECTOR_BYTES + SLOT_BYTES].copy_from_slice(&slot(1, position));
    bytes
}

/// Reads the watermark without changing anything; `None` if the file does not exist.
pub(crate) fn peek(directory: &Directory) -> Result<Option<Position>, WalError> {
    let path = path_of(directory);
    let bytes = read_file(&*directory.files, &path).map_err(WalError::io("read", &path))?;
    bytes.map(|bytes| read(directory, &path, &bytes).map(|(_, position)| position)).transpose()
}

fn read(directory: &Directory, path: &std::path::Path, bytes: &[u8]) -> Result<(u64, Position), WalError> {
    let corrupt = |expected: &str, found: String| WalError::CorruptFile {
        path: path.to_owned(),
        expected: expected.to_owned(),
        found,
    };
    if bytes.len() != FILE_BYTES && bytes.len() != UNSYNCED_AT {
        return Err(corrupt(&format!("{FILE_BYTES} bytes"), bytes.len().to_string()));
    }
    let crc = crc32c::crc32c(&bytes[..60]);
    if bytes[..8] != MAGIC || u32_at(bytes, 60) != crc {
        return Err(corrupt("a valid header", format!("{:02x?}", &bytes[..8])));
    }
    let ours = directory.system_id.to_string();
    let theirs = format!("{:016x}", u64_at(bytes, 16));
    let fields = [
        ("format version", FORMAT_VERSION.to_string(), u32_at(bytes, 8).to_string()),
        ("system identifier", ours, theirs),
        ("segment size", directory.segment_size.get().to_string(), u64_at(bytes, 24).to_string()),
    ];
    if let Some((what, expected, found)) = fields.into_iter().find(|(_, expected, found)| expected != found) {
        return Err(WalError::Mismatch { path: path.to_owned(), what, expected, found });
    }
    let slots = bytes.chunks_exact(SECTOR_BYTES).skip(1);
    let newest = slots.filter_map(read_slot).max_by_key(|(sequence, position)| (*sequence, position.lsn));
    newest.ok_or_else(|| corrupt("at least one valid slot", "none".to_owned()))
}

fn head(directory: &Directory) -> [u8; HEAD_BYTES] {
    let mut bytes = [0; HEAD_BYTES];
    bytes[0..8].copy_from_slice(&MAGIC);
    bytes[8..12].copy_from_slice(&FORMAT_VERSION.to_le_bytes());
    bytes[16..24].copy_from_slice(&directory.system_id.get().to_le_bytes());
    bytes[24..32].copy_from_slice(&directory.segment_size.get().to_le_bytes());
    let crc = crc32c::crc32c(&bytes[..60]);
    bytes[60..].copy_from_slice(&crc.to_le_bytes());
    bytes
}

fn slot(sequence: u64, position: Position) -> [u8; SLOT_BYTES] {
    let mut bytes = [0; SLOT_BYTES];
    bytes[0..8].copy_from_slice(&sequence.to_le_bytes());
    bytes[8..16].copy_from_slice(&position.lsn.get().to_le_bytes());
    bytes[16..20].copy_from_slice(&position.timeline.get().to_le_bytes());
    let crc = crc32c::crc32c(&bytes[..20]);
    bytes[20..].copy_from_slice(&crc.to_le_bytes());
    bytes
}

fn read_slot(bytes: &[u8]) -> Option<(u64, Position)> {
    let whole = u32_at(bytes, 20) == crc32c::crc32c(&bytes[..20]) && u64_at(bytes, 0) != 0;
    let position = Position::new(TimelineId::new(u32_at(bytes, 16)), Lsn::new(u64_at(bytes, 8)));
    whole.then(|| (u64_at(bytes, 0), position))
}

#[cfg(test)]
mod tests;
