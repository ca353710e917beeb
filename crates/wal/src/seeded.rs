//! Creates a log that begins in the middle of the cluster's log, for a node whose store was copied from a peer.
//!
//! ```text
//! wal/00000001.history, 00000002.history   the timeline history up to P
//! wal/000000020000000000000007             a new header, the peer's bytes up to P, zeros
//! wal/watermark                            P: everything below it is flushed
//! ```
//!
//! Seeding calls [`prepare`] in a new directory when the store durably contains everything up to P, and later moves
//! the directory into place. If P is a segment boundary there is no segment file, because the next record brings the
//! segment header.
//!
//! The watermark file is created last. Without it the log is incomplete: it cannot be opened, because it does not
//! contain the store's applied position, and [`prepare`] starts again from the beginning. Once the file exists,
//! [`prepare`] refuses to run, so it never deletes a complete log.
//!
//! The bytes must be identical to the cluster's log (INV-BYTES). They are decoded before the watermark is created, so
//! that a wrong or torn copy is detected here and not when a standby reads it.
//!
//! [`prepend`] then adds older segments, the newest first, so that the log has no hole wherever this ends.

use std::io;
use std::sync::Arc;

use understudy_types::{Lsn, Position, SegmentNo, TimelineHistory, TimelineId};

use crate::chain::Chain;
use crate::cut::is_record_end;
use crate::decoder::Decoder;
use crate::directory::{COPY_BYTES, Directory, SegmentFile, pieces};
use crate::error::WalError;
use crate::files::Files;
use crate::history;
use crate::recovery::check_identity;
use crate::scan::not_a_record;
use crate::segment::SEGMENT_HEADER_BYTES;
use crate::wal::WalConfig;
use crate::watermark::{Watermark, peek};

/// The start of the segment that contains `lsn`: a seeded log needs the peer's bytes from there on.
pub fn segment_start(config: &WalConfig, lsn: Lsn) -> Lsn {
    let size = config.segment_size;
    size.start_of(size.segment_of(lsn))
}

/// Creates a durable log in `config.dir` that ends at `at`. [`crate::Wal::open`] then opens it with `at.lsn` as the
/// applied position. Blocks on IO. May be repeated until it succeeds.
///
/// `history` is the history of the cluster or the peer; only the part up to `at` is used.
///
/// `read(offset, buffer)` fills `buffer` with the peer's bytes of the last segment from `offset` on, in the file or
/// the wire format. It is called in ascending order for all bytes from offset 64 up to `at`, and not at all if `at`
/// is a segment boundary.
pub fn prepare(
    files: Arc<dyn Files>,
    config: &WalConfig,
    history: &TimelineHistory,
    at: Position,
    read: impl FnMut(u64, &mut [u8]) -> io::Result<()>,
) -> Result<(), WalError> {
    let directory =
        Directory { files, path: config.dir.clone(), system_id: config.system_id, segment_size: config.segment_size };
    let chain = chain_at(&directory, history, at)?;
    clear(&directory)?;
    write_segment(&directory, &chain, at.lsn, read)?;
    for switch in chain.history().switches() {
        history::store(&directory, &Chain::new(chain.history().up_to(switch.timeline)))?;
    }
    let chain = Arc::new(chain);
    if !is_record_end(&directory, &chain, at.lsn)? {
        return Err(WalError::NotARecordEnd { lsn: at.lsn });
    }
    Watermark::create(&directory, at)
}

/// Adds a whole segment before the first one of a log that [`prepare`] has created with `history`. `content` is the peer's
/// segment in the wire format. Nothing is written unless all its records are valid. Blocks on IO.
pub fn prepend(
    files: Arc<dyn Files>,
    config: &WalConfig,
    history: &TimelineHistory,
    segment: SegmentNo,
    content: &[u8],
) -> Result<(), WalError> {
    let size = config.segment_size;
    let directory = Directory { files, path: config.dir.clone(), system_id: config.system_id, segment_size: size };
    let (chain, start) = (Arc::new(Chain::new(history.clone())), size.start_of(segment));
    if content.len() as u64 != size.get() {
        return Err(WalError::NotWholeRecords { start });
    }
    let file = SegmentFile { timeline: chain.timeline_of_file(segment, size), segment };
    let decoder = Decoder::of_chain(config.system_id, size, chain);
    let mut at = start;
    while at < size.start_of(segment.next()) {
        let rest = &content[usize::try_from(at.saturating_since(start)).expect("within the content")..];
        at = decoder
            .check(at, rest)
            .map_err(|error| not_a_record(&directory.segment_name(file), error).into_wal_error())?
            .end;
    }
    directory.create(file, None, |made, path| {
        made.write_all_at(0, content).map_err(WalError::io("write", path))?;
        made.write_all_at(0, &directory.header_of(file).encode()).map_err(WalError::io("write", path))?;
        Ok(size.get())
    })?;
    Ok(())
}

/// Like [`prepend`], for a segment file of the cluster whose data this one continues. Only its header differs.
pub fn prepend_inherited(
    files: Arc<dyn Files>,
    config: &WalConfig,
    history: &TimelineHistory,
    segment: SegmentNo,
    mut content: Vec<u8>,
) -> Result<(), WalError> {
    let size = config.segment_size;
    let decoder = Decoder::of_chain(config.system_id, size, Arc::new(Chain::new(history.clone())));
    let header = decoder.header_at(size.start_of(segment)).encode();
    content.splice(..header.len().min(content.len()), header);
    prepend(files, config, history, segment, &content)
}

/// The part of `history` that a log contains which ends at `at`.
fn chain_at(directory: &Directory, history: &TimelineHistory, at: Position) -> Result<Chain, WalError> {
    let begin = directory.segment_size.log_start();
    if at.lsn < begin {
        return Err(WalError::OutOfRange { lsn: at.lsn, begin, end: Lsn::MAX });
    }
    let chain = Chain::new(history.clone()).truncated(at.lsn);
    let written_on = chain.timeline_ending_at(at.lsn);
    if written_on != at.timeline || chain.latest() == TimelineId::NONE {
        let reason = format!("{at} is not on its history: the record that ends there is on timeline {written_on}");
        return Err(WalError::history(history, at.lsn, at.timeline, reason));
    }
    Ok(chain)
}

/// Removes the files of an earlier attempt. Every successful attempt creates a watermark file, so a directory without
/// one contains no complete log.
fn clear(directory: &Directory) -> Result<(), WalError> {
    directory.files.create_dir_all(&directory.path).map_err(WalError::io("create", &directory.path))?;
    check_identity(directory)?;
    if peek(directory)?.is_some() {
        return Err(WalError::AlreadyExists { path: directory.path.clone() });
    }
    directory.remove_temporaries()?;
    history::remove_all(directory)?;
    for file in directory.segments()? {
        directory.remove(&directory.segment_path(file))?;
    }
    directory.sync()
}

fn write_segment(
    directory: &Directory,
    chain: &Chain,
    to: Lsn,
    mut read: impl FnMut(u64, &mut [u8]) -> io::Result<()>,
) -> Result<(), WalError> {
    let size = directory.segment_size;
    let offset = size.offset_of(to);
    if offset == 0 {
        return Ok(());
    }
    let segment = size.segment_of(to);
    let file = SegmentFile { timeline: chain.timeline_of_file(segment, size), segment };
    directory.create(file, None, |made, path| {
        made.write_all_at(0, &directory.header_of(file).encode()).map_err(WalError::io("write", path))?;
        let mut buffer = vec![0; COPY_BYTES];
        for (place, count) in pieces(SEGMENT_HEADER_BYTES, offset) {
            read(place, &mut buffer[..count]).map_err(WalError::io("read the peer's bytes for", path))?;
            made.write_all_at(place, &buffer[..count]).map_err(WalError::io("write", path))?;
        }
        Ok(offset)
    })?;
    Ok(())
}

#[cfg(test)]
mod tests;
