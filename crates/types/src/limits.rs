//! Limits that are the same on every node and cannot be configured.

use std::time::Duration;

use crate::NodeName;

/// A key has at least one byte.
pub const KEY_BYTES_MAX: usize = 16 << 10;
/// A value may be empty.
pub const VALUE_BYTES_MAX: usize = 4 << 20;
/// All keys and values of one commit together.
pub const COMMIT_BYTES_MAX: usize = 12 << 20;
/// Puts, deletes and preconditions of one commit together.
pub const COMMIT_OPERATIONS_MAX: usize = 100_000;
/// The keys and values of a batch together are limited by [`COMMIT_BYTES_MAX`], as those of one commit.
pub const BATCH_COMMITS_MAX: usize = 1_000;
/// Compares and steps of a transaction together, in all of its branches.
pub const TXN_STEPS_MAX: usize = 10_000;
/// Transactions inside each other, the outermost one included.
pub const TXN_DEPTH_MAX: usize = 16;
/// Keys that the ranges of a transaction visit. No other commit is sequenced meanwhile.
pub const TXN_KEYS_MAX: usize = 100_000;
/// Reads of the store for the ranges of a transaction. Each one covers up to 1,000 keys, 1 MiB, or 4,096 deleted keys.
pub const TXN_PAGES_MAX: usize = 2_048;
/// Values that the compares and ranges of a transaction read.
pub const TXN_READ_BYTES_MAX: usize = 64 << 20;
/// Keys and values that a transaction returns.
pub const TXN_RESULT_BYTES_MAX: usize = 12 << 20;
pub const LEASE_TTL_MIN: Duration = Duration::from_secs(1);
/// For keys and leases: 100 years.
pub const TTL_MAX: Duration = Duration::from_secs(36_525 * 24 * 60 * 60);
pub const PREPARED_MAX: usize = 1_000;
/// The stored size of all prepared transactions, plus 64 bytes for each locked key.
pub const PREPARED_BYTES_MAX: usize = 64 << 20;
/// Ranges that all prepared transactions lock. Each write is compared with all of them.
pub const LOCKED_RANGES_MAX: usize = 1_000;
/// The highest value of `max_replication_slots`.
pub const SLOTS_MAX: usize = 256;
pub const SUBSCRIPTIONS_MAX: usize = 32;
/// Calls that wait for a position of a source, for all subscriptions together.
pub const SUBSCRIPTION_WAITS_MAX: usize = 1_024;
/// Keys, prefixes and ranges of a slot or a subscription.
pub const REPLICATED_RANGES_MAX: usize = 100;
/// The size of their bounds, together.
pub const REPLICATED_RANGES_BYTES_MAX: usize = 8 << 10;
/// Conflicts that a subscription keeps.
pub const CONFLICTS_MAX: u64 = 1_000;
/// The part of each value that a conflict keeps.
pub const CONFLICT_VALUE_BYTES_MAX: usize = 16 << 10;
pub const MEMBERS_MAX: usize = 64;
pub const USERS_MAX: usize = 2_000;
pub const REMOVED_USERS_MAX: usize = 10_000;
pub const ROLES_MAX: usize = 2_000;
pub const HOST_RULES_MAX: usize = 1_000;
/// Users, roles, grants and host rules together, as Raft stores them.
pub const ACCESS_BYTES_MAX: usize = 2 << 20;
/// One step that changes several of them.
pub const ACCESS_BATCH_BYTES_MAX: usize = 2 * ACCESS_BYTES_MAX;
/// A request of an operator, such as a change of all settings.
pub const CLUSTER_REQUEST_BYTES_MAX: usize = 1 << 20;
pub const PASSWORD_BYTES_MAX: usize = 1_024;
/// Failed logins in a row of one user from one address, after which further attempts must wait.
pub const LOGIN_FAILURES_MAX: u32 = 5;
/// Logins on one node that wait for their password to be hashed.
pub const WAITING_LOGINS_MAX: usize = 512;
/// The same, from one address.
pub const ADDRESS_LOGINS_MAX: usize = 64;
/// A file with certificates, a key, or revocation lists.
pub const TLS_FILE_BYTES_MAX: usize = 16 << 20;
/// Pending commits on a primary: appended and not yet visible.
pub const QUEUE_BYTES_MAX: u64 = 64 << 20;
/// The number of queued commits on a primary from which batches wait.
pub const QUEUE_COMMITS_MAX: usize = 65_536;
/// Concurrent scans on one node.
pub const SCANS_MAX: usize = 256;
/// Scans on one node whose clients take no page at present. They do not count for [`SCANS_MAX`].
pub const IDLE_SCANS_MAX: usize = 1_024;
/// Open watches on one node.
pub const WATCHES_MAX: usize = 20_000;
/// A watch counts once more for each time that its keys need this much memory.
pub const WATCH_KEY_BYTES_PER_SLOT: usize = 4 << 10;
/// Keys, prefixes and ranges of one watch.
pub const WATCH_KEYS_MAX: usize = 1_000;
pub const WATCH_REQUEST_BYTES_MAX: usize = 256 << 10;
/// The previous entries that a watch sends with one commit.
pub const WATCH_PREVIOUS_BYTES_MAX: usize = 8 << 20;
/// The largest commit, its previous entries, and their framing.
pub const WATCH_MESSAGE_BYTES_MAX: usize = COMMIT_BYTES_MAX + WATCH_PREVIOUS_BYTES_MAX + (4 << 20);
/// Reads on one node that wait until a position is applied.
pub const WAITING_READS_MAX: usize = 4_096;
/// Client requests with commits in progress on one node, including those that wait for a standby. A batch counts
/// as one.
pub const COMMIT_REQUESTS_MAX: usize = 4_096;
/// All other client requests in progress on one node.
pub const OTHER_REQUESTS_MAX: usize = 6_144;
/// Requests up to this size count as small. A read with the largest key is a small request.
pub const SMALL_REQUEST_BYTES_MAX: usize = 64 << 10;
/// Small commit requests in progress on one node, together.
pub const SMALL_COMMIT_REQUESTS_BYTES_MAX: usize = 64 << 20;
/// Other small requests in progress on one node, together.
pub const SMALL_OTHER_REQUESTS_BYTES_MAX: usize = 32 << 20;
/// Larger requests in progress on one node, together.
pub const LARGE_REQUESTS_BYTES_MAX: usize = 256 << 20;
/// Answers on one node that clients have not taken yet. One connection gets at most half.
pub const ANSWER_BYTES_MAX: usize = 1 << 30;
/// Streams on the etcd port of one node, and calls there that wait for a lock or an election.
pub const ETCD_STREAMS_MAX: usize = 8_192;
/// In all branches of a transaction of etcd's API. A range may need two steps of a native one.
pub const ETCD_OPERATIONS_MAX: usize = TXN_STEPS_MAX / 2;
/// Requests in progress on one connection.
pub const CONNECTION_REQUESTS_MAX: u32 = 256;
/// Open pipelines on one node.
pub const PIPELINES_MAX: usize = 1_024;
/// The calls of a pipeline whose answers are not sent yet, and the calls of one message.
pub const PIPELINE_CALLS_MAX: usize = 1_024;
pub const PIPELINE_MESSAGE_BYTES_MAX: usize = 256 << 10;

// When all reads and scans that may wait do wait, there is still room for other requests.
const _: () = assert!(OTHER_REQUESTS_MAX > WAITING_READS_MAX + SCANS_MAX);

/// Why a request is refused: it exceeds one of these limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum LimitError {
    #[error("a key is empty; a key has 1 byte to 16 KiB")]
    EmptyKey,
    #[error("the batch has no commits; give at least one")]
    EmptyBatch,
    #[error("{what} has {found} {unit}, the limit is {max}; make it smaller, or split it")]
    Exceeded { what: &'static str, found: u64, max: u64, unit: &'static str },
}

pub fn check_key(key: &[u8]) -> Result<(), LimitError> {
    if key.is_empty() {
        return Err(LimitError::EmptyKey);
    }
    at_most("a key", key.len(), KEY_BYTES_MAX, "bytes")
}

/// Checks a commit, given the key and the value of each operation and precondition. An absent value counts as empty.
pub fn check_commit<'a>(entries: impl Iterator<Item = (&'a [u8], &'a [u8])>) -> Result<(), LimitError> {
    let (mut count, mut bytes) = (0, 0);
    for (key, value) in entries {
        check_key(key)?;
        at_most("a value", value.len(), VALUE_BYTES_MAX, "bytes")?;
        count += 1;
        bytes += key.len() + value.len();
    }
    at_most("the commit", count, COMMIT_OPERATIONS_MAX, "operations and preconditions")?;
    at_most("the commit", bytes, COMMIT_BYTES_MAX, "bytes of keys and values")
}

/// Checks a batch as a whole, given the entries of each commit as for [`check_commit`].
pub fn check_batch<'a>(
    commits: impl ExactSizeIterator<Item = impl Iterator<Item = (&'a [u8], &'a [u8])>>,
) -> Result<(), LimitError> {
    if commits.len() == 0 {
        return Err(LimitError::EmptyBatch);
    }
    at_most("the batch", commits.len(), BATCH_COMMITS_MAX, "commits")?;
    let bytes = commits.flatten().map(|(key, value)| key.len() + value.len()).sum();
    at_most("the batch", bytes, COMMIT_BYTES_MAX, "bytes of keys and values")
}

pub fn at_most(what: &'static str, found: usize, max: usize, unit: &'static str) -> Result<(), LimitError> {
    let exceeded = LimitError::Exceeded { what, found: found as u64, max: max as u64, unit };
    if found > max { Err(exceeded) } else { Ok(()) }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bound {
    Bytes(u64),
    Count(u64),
}

/// A row of the limits table in `docs/reference/limits.md`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limit {
    pub what: &'static str,
    pub most: Bound,
    /// Further conditions, and the error if the limit is exceeded.
    pub doc: &'static str,
}

/// The limits that users may reach.
pub const LIMITS: &[Limit] = &[
    Limit {
        what: "a key",
        most: Bound::Bytes(KEY_BYTES_MAX as u64),
        doc: "At least one byte; a longer key is rejected with `INVALID_ARGUMENT`",
    },
    Limit { what: "a value", most: Bound::Bytes(VALUE_BYTES_MAX as u64), doc: "May be empty" },
    Limit {
        what: "keys and values of a commit",
        most: Bound::Bytes(COMMIT_BYTES_MAX as u64),
        doc: "Together with its framing, a commit must also fit into one WAL segment (`wal_segment_size`)",
    },
    Limit {
        what: "operations of a commit",
        most: Bound::Count(COMMIT_OPERATIONS_MAX as u64),
        doc: "Puts, deletes and preconditions together",
    },
    Limit {
        what: "commits of a batch",
        most: Bound::Count(BATCH_COMMITS_MAX as u64),
        doc: "The keys and values of a batch together are limited like those of one commit",
    },
    Limit {
        what: "compares and steps of a transaction",
        most: Bound::Count(TXN_STEPS_MAX as u64),
        doc: "In all branches together; its keys and values, and what it writes, are limited like those of a commit",
    },
    Limit {
        what: "nesting of transactions",
        most: Bound::Count(TXN_DEPTH_MAX as u64),
        doc: "Including the outermost one",
    },
    Limit {
        what: "keys that the ranges of a transaction visit",
        most: Bound::Count(TXN_KEYS_MAX as u64),
        doc: "In compares, reads and deletes together; beyond it `LIMIT_EXCEEDED`, set a `limit` or scan",
    },
    Limit {
        what: "pages that the ranges of a transaction read",
        most: Bound::Count(TXN_PAGES_MAX as u64),
        doc: "One for each range, and for each 1,000 keys, 1MiB, or 4,096 recently deleted keys in it",
    },
    Limit {
        what: "values that a transaction reads",
        most: Bound::Bytes(TXN_READ_BYTES_MAX as u64),
        doc: "In compares and ranges together",
    },
    Limit {
        what: "keys and values that a transaction returns",
        most: Bound::Bytes(TXN_RESULT_BYTES_MAX as u64),
        doc: "Each entry counts 64 bytes more; beyond it `LIMIT_EXCEEDED`, and nothing is written",
    },
    Limit {
        what: "prepared transactions",
        most: Bound::Count(PREPARED_MAX as u64),
        doc: "Beyond it `TOO_MANY_PREPARED`; finish some",
    },
    Limit {
        what: "bytes of all prepared transactions",
        most: Bound::Bytes(PREPARED_BYTES_MAX as u64),
        doc: "Each locked key counts 64 bytes more; beyond it `TOO_MANY_PREPARED`",
    },
    Limit {
        what: "ranges that prepared transactions lock",
        most: Bound::Count(LOCKED_RANGES_MAX as u64),
        doc: "Beyond it `TOO_MANY_PREPARED`",
    },
    Limit {
        what: "bytes of pending commits on a primary",
        most: Bound::Bytes(QUEUE_BYTES_MAX),
        doc: "Appended and not yet visible; further ones wait in the queue",
    },
    Limit {
        what: "queued commits on a primary",
        most: Bound::Count(QUEUE_COMMITS_MAX as u64),
        doc: "Further batches wait; from half of it on, those of clients with queued commits",
    },
    Limit {
        what: "commit requests in progress on a node",
        most: Bound::Count(COMMIT_REQUESTS_MAX as u64),
        doc: "Including those that wait for a standby; a batch counts as one; further ones wait",
    },
    Limit {
        what: "other client requests in progress on a node",
        most: Bound::Count(OTHER_REQUESTS_MAX as u64),
        doc: "Reads and scans; operator requests have a limit of their own; further ones wait",
    },
    Limit {
        what: "bytes of commit requests up to 64KiB on a node",
        most: Bound::Bytes(SMALL_COMMIT_REQUESTS_BYTES_MAX as u64),
        doc: "Counted until they are answered; further ones wait",
    },
    Limit {
        what: "bytes of other requests up to 64KiB on a node",
        most: Bound::Bytes(SMALL_OTHER_REQUESTS_BYTES_MAX as u64),
        doc: "Counted until they are answered; further ones wait",
    },
    Limit {
        what: "bytes of larger requests on a node",
        most: Bound::Bytes(LARGE_REQUESTS_BYTES_MAX as u64),
        doc: "Counted until they are answered; further ones wait",
    },
    Limit {
        what: "bytes of untaken answers of one class, on a node",
        most: Bound::Bytes(ANSWER_BYTES_MAX as u64),
        doc: "Reads, scans and watches; one connection gets at most half; further reads wait, and streams are slowed",
    },
    Limit {
        what: "requests in progress on a connection",
        most: Bound::Count(CONNECTION_REQUESTS_MAX as u64),
        doc: "Further requests wait in the client; a pipeline counts as one; not on the etcd port",
    },
    Limit {
        what: "pipelines on a node",
        most: Bound::Count(PIPELINES_MAX as u64),
        doc: "Each of their calls counts as a request; beyond it `NODE_BUSY`, use single calls",
    },
    Limit {
        what: "calls in progress on a pipeline",
        most: Bound::Count(PIPELINE_CALLS_MAX as u64),
        doc: "Until their answers are sent; further messages wait in the client",
    },
    Limit {
        what: "a message to a pipeline",
        most: Bound::Bytes(PIPELINE_MESSAGE_BYTES_MAX as u64),
        doc: "With at most 1,024 calls, each of at most 64KiB; beyond it `LIMIT_EXCEEDED`",
    },
    Limit {
        what: "compares and operations of a transaction on the etcd port",
        most: Bound::Count(ETCD_OPERATIONS_MAX as u64),
        doc: "In all branches together; beyond it `too many operations in txn request`",
    },
    Limit {
        what: "streams on the etcd port of a node",
        most: Bound::Count(ETCD_STREAMS_MAX as u64),
        doc: "Including calls that wait for a lock or an election, but not keep-alives; fewer with less than 2GiB of `memory`; beyond it `too many requests`",
    },
    Limit {
        what: "scans in progress on a node",
        most: Bound::Count(SCANS_MAX as u64),
        doc: "Further ones wait, for at most 10 seconds; a large range of etcd waits until its deadline",
    },
    Limit {
        what: "idle scans on a node",
        most: Bound::Count(IDLE_SCANS_MAX as u64),
        doc: "Fewer with less than 2GiB of `memory`; beyond it, the longest idle one ends with `SCAN_EXPIRED` after a minute, and further ones count as in progress until then",
    },
    Limit {
        what: "watches on a node",
        most: Bound::Count(WATCHES_MAX as u64),
        doc: "A watch counts once more for each 4KiB of its keys, and each key as 256 bytes more; beyond it `TOO_MANY_WATCHERS`",
    },
    Limit {
        what: "keys, prefixes and ranges of a watch",
        most: Bound::Count(WATCH_KEYS_MAX as u64),
        doc: "Beyond it `LIMIT_EXCEEDED`",
    },
    Limit {
        what: "the request for a watch",
        most: Bound::Bytes(WATCH_REQUEST_BYTES_MAX as u64),
        doc: "A larger one is rejected with `OUT_OF_RANGE`",
    },
    Limit {
        what: "previous entries in a message of a watch",
        most: Bound::Bytes(WATCH_PREVIOUS_BYTES_MAX as u64),
        doc: "Each entry counts 64 bytes more; further changes have `previous_omitted`",
    },
    Limit {
        what: "a message of a watch",
        most: Bound::Bytes(WATCH_MESSAGE_BYTES_MAX as u64),
        doc: "One commit with its previous entries; let the gRPC client accept this size",
    },
    Limit {
        what: "slots",
        most: Bound::Count(SLOTS_MAX as u64),
        doc: "The highest value of `max_replication_slots`; beyond that setting `LIMIT_EXCEEDED`",
    },
    Limit { what: "subscriptions", most: Bound::Count(SUBSCRIPTIONS_MAX as u64), doc: "Beyond it `LIMIT_EXCEEDED`" },
    Limit {
        what: "keys, prefixes and ranges of a slot or subscription",
        most: Bound::Count(REPLICATED_RANGES_MAX as u64),
        doc: "Their first and last keys have at most 8KiB together; beyond it `LIMIT_EXCEEDED`",
    },
    Limit {
        what: "calls that wait for a subscription",
        most: Bound::Count(SUBSCRIPTION_WAITS_MAX as u64),
        doc: "Each for at most a minute, after which the client asks again; beyond it `NODE_BUSY`",
    },
    Limit {
        what: "conflicts that a subscription keeps",
        most: Bound::Count(CONFLICTS_MAX),
        doc: "With the first 16KiB of each value, and at most 256KiB from one commit; the others are only counted",
    },
    Limit {
        what: "reads on a node that wait for a position",
        most: Bound::Count(WAITING_READS_MAX as u64),
        doc: "Beyond it `RESOURCE_EXHAUSTED`, retry later",
    },
    Limit { what: "users", most: Bound::Count(USERS_MAX as u64), doc: "A name has at most 64 characters" },
    Limit {
        what: "remembered names of removed users",
        most: Bound::Count(REMOVED_USERS_MAX as u64),
        doc: "The oldest is forgotten",
    },
    Limit { what: "roles", most: Bound::Count(ROLES_MAX as u64), doc: "Besides the built-in ones" },
    Limit { what: "host rules", most: Bound::Count(HOST_RULES_MAX as u64), doc: "Use roles and address ranges" },
    Limit {
        what: "users, roles, grants and host rules together",
        most: Bound::Bytes(ACCESS_BYTES_MAX as u64),
        doc: "A user counts about 300 bytes; a grant 24 bytes and four times its two bounds, for reading and again for writing",
    },
    Limit { what: "a password", most: Bound::Bytes(PASSWORD_BYTES_MAX as u64), doc: "At least one byte" },
    Limit {
        what: "different wrong passwords in a row for a user from one address",
        most: Bound::Count(LOGIN_FAILURES_MAX as u64),
        doc: "Then `RATE_LIMITED` for a second, doubling with each failure up to 30 seconds",
    },
    Limit {
        what: "logins on a node that wait for a hash",
        most: Bound::Count(WAITING_LOGINS_MAX as u64),
        doc: "A password that was right before needs no hash; beyond it `RATE_LIMITED`, retry later",
    },
    Limit {
        what: "logins from one address that wait for a hash",
        most: Bound::Count(ADDRESS_LOGINS_MAX as u64),
        doc: "Logins of the same user count as one; beyond it `RATE_LIMITED`, retry later",
    },
    Limit {
        what: "a file with certificates, a key or revocation lists",
        most: Bound::Bytes(TLS_FILE_BYTES_MAX as u64),
        doc: "A larger one is refused, and a running server keeps the earlier files",
    },
    Limit { what: "members of a cluster", most: Bound::Count(MEMBERS_MAX as u64), doc: "Further nodes cannot join" },
    Limit {
        what: "name of a member",
        most: Bound::Bytes(NodeName::BYTES_MAX as u64),
        doc: "Letters, digits, `_`, `-` and `.`; unique without regard to case",
    },
];

#[cfg(test)]
mod tests {
    use super::*;

    fn exceeded<T: std::fmt::Debug>(checked: Result<T, LimitError>) -> (u64, u64) {
        match checked {
            Err(LimitError::Exceeded { found, max, .. }) => (found, max),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn a_commit_at_a_limit_is_accepted_and_one_beyond_it_refused() {
        let check = |entries: &[(usize, usize)]| {
            let bytes = vec![0; VALUE_BYTES_MAX + 1];
            check_commit(entries.iter().map(|&(key, value)| (&bytes[..key], &bytes[..value])))
        };
        assert_eq!(check(&[(1, 0), (KEY_BYTES_MAX, VALUE_BYTES_MAX)]), Ok(()));
        assert_eq!(check(&[(1, 0), (0, 1)]), Err(LimitError::EmptyKey));
        assert_eq!(exceeded(check(&[(KEY_BYTES_MAX + 1, 0)])), (16_385, 16_384));
        assert_eq!(exceeded(check(&[(1, VALUE_BYTES_MAX + 1)])), (4_194_305, 4_194_304));
        assert_eq!(exceeded(check(&[(1, VALUE_BYTES_MAX); 3])), (12_582_915, 12_582_912));
        assert_eq!(check(&vec![(1, 0); COMMIT_OPERATIONS_MAX]), Ok(()));
        assert_eq!(exceeded(check(&vec![(1, 0); COMMIT_OPERATIONS_MAX + 1])), (100_001, 100_000));
    }

    #[test]
    fn a_batch_has_limits_as_a_whole() {
        let check = |commits: usize, bytes: usize| {
            let value = vec![0; bytes - 1];
            check_batch((0..commits).map(|_| std::iter::once((&b"k"[..], &value[..]))))
        };
        assert_eq!(check(0, 1), Err(LimitError::EmptyBatch));
        assert_eq!(check(BATCH_COMMITS_MAX, 1), Ok(()));
        assert_eq!(exceeded(check(BATCH_COMMITS_MAX + 1, 1)), (1_001, 1_000));
        assert_eq!(check(3, 4 << 20), Ok(()));
        assert_eq!(exceeded(check(3, (4 << 20) + 1)), (12_582_915, 12_582_912));
    }
}
