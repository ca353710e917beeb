//! The newest part of the log in memory. Walsenders and the applier read it, and the writer takes from it what
//! it has to write.
//!
//! Appended bytes are copied into the ring's own blocks, because bytes from the network share the memory of
//! larger receive buffers, which the ring must not keep alive. Only written bytes are evicted, the oldest
//! first; slower readers then read from the files. The memory is limited to `bytes_max` plus the unwritten
//! bytes, which the sequencer's queue and the walreceiver limit.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use understudy_types::Lsn;

/// The size of one memory allocation.
const BLOCK_BYTES: usize = 256 << 10;
/// The memory that a chunk needs in addition to its bytes.
const CHUNK_OVERHEAD_BYTES: usize = 64;
/// From this size on, a chunk is written and read by itself. Copying it together with others costs more than the call that it saves.
pub(crate) const LARGE_CHUNK_BYTES: usize = 64 << 10;

/// Whole records from one append.
#[derive(Debug, Clone)]
pub(crate) struct RingChunk {
    pub start: Lsn,
    pub bytes: Bytes,
}

impl RingChunk {
    pub(crate) fn end(&self) -> Lsn {
        self.start.advance(self.bytes.len() as u64)
    }
}

#[derive(Debug)]
pub(crate) struct Ring {
    chunks: VecDeque<RingChunk>,
    block: BytesMut,
    /// The memory of all chunks, with their overhead.
    bytes: usize,
    bytes_max: usize,
}

impl Ring {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self { chunks: VecDeque::new(), block: BytesMut::new(), bytes: 0, bytes_max }
    }

    /// Adds whole records, which must begin at the end of the last chunk.
    pub(crate) fn push(&mut self, start: Lsn, bytes: &[u8]) {
        assert!(self.chunks.back().is_none_or(|last| last.end() == start), "the ring has no holes");
        if self.block.capacity() < bytes.len() {
            self.block = BytesMut::with_capacity(BLOCK_BYTES.max(bytes.len()));
        }
        self.block.extend_from_slice(bytes);
        self.bytes += bytes.len() + CHUNK_OVERHEAD_BYTES;
        self.chunks.push_back(RingChunk { start, bytes: self.block.split().freeze() });
    }

    /// Removes the oldest chunks below `written` until the memory limit holds.
    pub(crate) fn evict(&mut self, written: Lsn) {
        while self.bytes > self.bytes_max {
            match self.chunks.front() {
                Some(chunk) if chunk.end() <= written => {
                    self.bytes -= chunk.bytes.len() + CHUNK_OVERHEAD_BYTES;
                    self.chunks.pop_front();
                }
                Some(_) | None => return,
            }
        }
    }

    pub(crate) fn clear(&mut self) {
        self.chunks.clear();
        self.bytes = 0;
    }

    /// Includes the overhead.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The chunks from the one that contains the byte at `position`; `None` if it is not in memory.
    pub(crate) fn from(&self, position: Lsn) -> Option<impl Iterator<Item = &RingChunk>> {
        let index = self.chunks.partition_point(|chunk| chunk.end() <= position);
        let holds = self.chunks.get(index).is_some_and(|chunk| chunk.start <= position);
        holds.then(|| self.chunks.range(index..))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn evicts_only_written_bytes() {
        let mut ring = Ring::new(1000);
        for index in 0..10 {
            ring.push(Lsn::new(8000 + index * 200), &[0; 200]);
        }
        ring.evict(Lsn::new(8000));
        assert_eq!(ring.bytes(), 10 * 264);
        ring.evict(Lsn::new(8400));
        assert_eq!(ring.bytes(), 8 * 264);
        assert!(ring.from(Lsn::new(8399)).is_none());
        ring.evict(Lsn::new(10_000));
        assert_eq!(ring.bytes(), 3 * 264);
        let starts: Vec<u64> = ring.from(Lsn::new(9600)).expect("in memory").map(|chunk| chunk.start.get()).collect();
        assert_eq!(starts, [9600, 9800]);
        assert!(ring.from(Lsn::new(10_000)).is_none());
    }

    #[test]
    fn does_not_keep_the_callers_memory_alive() {
        let mut ring = Ring::new(1000);
        let large = Bytes::from(vec![7; 1 << 20]);
        let slice = large.slice(100..200);
        ring.push(Lsn::new(8000), &slice);
        drop(slice);
        assert!(large.is_unique());
    }
}
