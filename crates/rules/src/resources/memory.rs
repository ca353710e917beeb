//! Divides the server setting `memory` among caches, buffers and the limits for requests.
//!
//! Each limit is a share of the setting. Its lower bound lets the largest allowed request through, and its upper bound
//! is the one in [`understudy_types::limits`]. The shares leave room for what has a fixed size (the binary, Raft, the
//! WAL in transit between nodes), for the copies of a commit on its way to the store, and for the allocator.

use understudy_types::limits;

const MIB: usize = 1 << 20;

/// The smallest value of `memory`.
pub const MEMORY_BYTES_MIN: u64 = 384 << 20;

/// The default of `memory`: a quarter of the machine, which the server shares with others and with the page cache, but
/// at most three quarters of the limit of its cgroup.
pub fn default_memory(machine_bytes: u64, cgroup_bytes: Option<u64>) -> u64 {
    let bytes = (machine_bytes / 4).min(cgroup_bytes.map_or(u64::MAX, |bytes| bytes / 4 * 3));
    (bytes >> 20 << 20).max(MEMORY_BYTES_MIN)
}

/// The limits of small answers, large answers, the pages of scans, and pages with one large value.
pub fn answer_classes(answer_bytes: usize) -> [usize; 4] {
    [answer_bytes / 2, answer_bytes, answer_bytes, answer_bytes]
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemoryPlan {
    /// For the store's data, index and filter blocks.
    pub block_cache_bytes: usize,
    /// For all memtables of the store.
    pub write_buffer_bytes: usize,
    /// The end of the WAL that stays in memory.
    pub wal_ring_bytes: usize,
    /// Unconfirmed commits on a primary.
    pub queue_bytes: u64,
    pub commit_requests: usize,
    pub other_requests: usize,
    /// The part of `other_requests` that may wait for a position.
    pub waiting_reads: usize,
    pub etcd_streams: usize,
    /// Each may have a page in the buffers of HTTP/2.
    pub idle_scans: usize,
    pub small_commit_bytes: usize,
    pub small_other_bytes: usize,
    pub large_request_bytes: usize,
    /// Large answers that clients have not taken yet. The other [`answer_classes`] follow from it.
    pub answer_bytes: usize,
    /// The largest answer to a range of etcd's API. One answer may go beyond `answer_bytes`.
    pub range_bytes: usize,
    /// The parts of files that a backup prepares and sends.
    pub upload_bytes: usize,
    /// Concurrent reads of the store. Each needs a thread, and may hold a copy of the largest value beside the one in the block
    /// cache. A primary reads ahead for its sequencer with as many threads, which copy no values.
    pub store_reads: usize,
    /// What a client may send on a connection before the server has looked at it.
    pub client_window_bytes: u32,
}

impl MemoryPlan {
    pub fn new(memory_bytes: u64) -> Self {
        let memory = usize::try_from(memory_bytes.max(MEMORY_BYTES_MIN)).unwrap_or(usize::MAX);
        let share = |divisor: usize, min: usize, max: usize| (memory / divisor).clamp(min, max);
        // The full numbers of requests from 2 GiB on.
        let requests = |max: usize| max * share(MIB, 512, 2_048) / 2_048;
        // Most other shares stop growing at 4 GiB, so the cache can have more of a large memory.
        let spare = memory.saturating_sub(2_560 * MIB);
        Self {
            block_cache_bytes: ((memory - 256 * MIB) / 3).max(spare.min(memory / 5 * 3)),
            // A larger memtable than 64 MiB would need more free space before the store recovers from a full disk.
            write_buffer_bytes: share(8, 0, 256 * MIB),
            wal_ring_bytes: share(64, 0, 16 * MIB),
            queue_bytes: (memory as u64 / 32).clamp(20 << 20, limits::QUEUE_BYTES_MAX),
            commit_requests: requests(limits::COMMIT_REQUESTS_MAX),
            other_requests: requests(limits::OTHER_REQUESTS_MAX),
            waiting_reads: requests(limits::WAITING_READS_MAX),
            etcd_streams: requests(limits::ETCD_STREAMS_MAX),
            idle_scans: requests(limits::IDLE_SCANS_MAX),
            small_commit_bytes: share(64, 0, limits::SMALL_COMMIT_REQUESTS_BYTES_MAX),
            small_other_bytes: share(128, 0, limits::SMALL_OTHER_REQUESTS_BYTES_MAX),
            large_request_bytes: share(16, 32 * MIB, limits::LARGE_REQUESTS_BYTES_MAX),
            answer_bytes: share(42, 18 * MIB, limits::ANSWER_BYTES_MAX),
            range_bytes: share(32, 0, 256 * MIB),
            upload_bytes: share(16, 48 * MIB, 256 * MIB),
            store_reads: share(64 * MIB, 8, 64),
            client_window_bytes: u32::try_from(share(1_024, 0, 16 * MIB)).expect("at most 16 MiB"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    #[test]
    fn the_default_follows_the_machine_or_the_cgroup() {
        assert_eq!(default_memory(16 * GIB, None), 4 * GIB);
        assert_eq!(default_memory(16 * GIB, Some(u64::MAX)), 4 * GIB);
        assert_eq!(default_memory(16 * GIB, Some(4 * GIB)), 3 * GIB);
        assert_eq!(default_memory(16 * GIB, Some(GIB / 2)), 384 << 20);
        assert_eq!(default_memory(0, Some(0)), MEMORY_BYTES_MIN);
    }

    #[test]
    fn every_plan_leaves_room_and_lets_the_largest_request_through() {
        for memory in [MEMORY_BYTES_MIN, GIB / 2, GIB, 2 * GIB, 4 * GIB, 25 * GIB / 4, 8 * GIB, 1_024 * GIB] {
            let plan = MemoryPlan::new(memory);
            let store = plan.block_cache_bytes + plan.write_buffer_bytes + plan.wal_ring_bytes;
            let requests = (plan.commit_requests + plan.other_requests) * (16 << 10)
                + (plan.small_commit_bytes + plan.small_other_bytes + plan.large_request_bytes);
            let answers: usize = answer_classes(plan.answer_bytes).iter().sum();
            let reads = answers + plan.range_bytes + plan.store_reads * limits::VALUE_BYTES_MAX;
            // What is not planned hardly grows with the memory.
            let room = (memory / 5).min(640 << 20).max(memory / 10);
            assert!((store + requests + reads) as u64 + plan.queue_bytes + room <= memory, "{memory}: {plan:?}");

            let largest_commit = limits::COMMIT_BYTES_MAX + 64 * (limits::COMMIT_OPERATIONS_MAX + 1);
            assert!(plan.queue_bytes >= largest_commit as u64, "one commit does not fill the queue: {plan:?}");
            let largest_entry = limits::KEY_BYTES_MAX + limits::VALUE_BYTES_MAX;
            assert!(plan.answer_bytes / 2 > largest_entry && plan.range_bytes > largest_entry, "{plan:?}");
            assert!(plan.other_requests > plan.waiting_reads + limits::SCANS_MAX, "{plan:?}");
        }
    }
}
