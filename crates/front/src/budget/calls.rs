//! How each call is counted.

use understudy_net::listen::keeps_alive;

use super::Kind;
use super::fields::Shape;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Answer {
    /// The answer is too small to be worth counting.
    Small,
    /// The request has changed nothing, so even its answer can be refused.
    Read,
    /// A refused answer leaves the outcome unknown.
    Txn,
    /// Is slowed and never refused. Its messages are counted however small they are, because there is no end to them.
    Stream,
}

pub(super) struct Call {
    pub kind: Kind,
    /// `None` for a request without repeated fields.
    pub shape: Option<Shape>,
    pub answer: Answer,
}

/// The streams of etcd, whose number is limited instead of their requests.
pub(super) fn has_many_requests(path: &str) -> bool {
    matches!(path, "/etcdserverpb.Watch/Watch" | "/etcdserverpb.Lease/LeaseKeepAlive")
}

impl Call {
    /// The ends of prepared transactions do not count as commits: the commits that fill that limit may
    /// be waiting for them. Nor do the calls that release the WAL of a slot.
    pub(super) fn of(path: &str) -> Self {
        let (kind, shape, answer) = match path.strip_prefix("/understudy.v1.").unwrap_or(path) {
            "Kv/Commit" => (Kind::Commit, Some(Shape::Flat), Answer::Small),
            "Kv/CommitBatch" => (Kind::Commit, Some(Shape::Batch), Answer::Small),
            "Kv/Txn" => (Kind::Commit, Some(Shape::WithTxn(2)), Answer::Txn),
            "TwoPhase/Prepare" => (Kind::Commit, Some(Shape::WithTxn(3)), Answer::Txn),
            "Leases/Grant" | "Leases/Revoke" => (Kind::Commit, None, Answer::Small),
            "Kv/Get" | "Leases/Show" | "Leases/List" | "TwoPhase/ListPrepared" => (Kind::Other, None, Answer::Read),
            "Slots/CreateSlot" => (Kind::Commit, Some(Shape::Flat), Answer::Small),
            "Slots/ListSlots" | "Slots/CopySlot" => (Kind::Other, None, Answer::Read),
            "Kv/Scan" | "Usage/KeyUsage" | "Slots/Consume" => (Kind::Other, None, Answer::Stream),
            "Subscriptions/CreateSubscription"
            | "Subscriptions/ResumeSubscription"
            | "Subscriptions/ResyncSubscription" => (Kind::Other, Some(Shape::Batch), Answer::Small),
            "Subscriptions/ListSubscriptions" | "Subscriptions/ListConflicts" => (Kind::Other, None, Answer::Read),
            "Kv/Watch" => (Kind::Other, Some(Shape::Flat), Answer::Stream),
            "/etcdserverpb.KV/Txn" => (Kind::Commit, Some(Shape::EtcdTxn), Answer::Txn),
            "/etcdserverpb.KV/Put" | "/etcdserverpb.KV/DeleteRange" => (Kind::Commit, None, Answer::Txn),
            "/etcdserverpb.Lease/LeaseGrant"
            | "/etcdserverpb.Lease/LeaseRevoke"
            | "/v3lockpb.Lock/Unlock"
            | "/v3electionpb.Election/Proclaim"
            | "/v3electionpb.Election/Resign" => (Kind::Commit, None, Answer::Small),
            "/etcdserverpb.KV/Range"
            | "/etcdserverpb.Lease/LeaseTimeToLive"
            | "/etcdserverpb.Lease/LeaseLeases"
            | "/v3electionpb.Election/Leader" => (Kind::Other, None, Answer::Read),
            "/etcdserverpb.Watch/Watch" | "/v3electionpb.Election/Observe" | "/etcdserverpb.Maintenance/Snapshot" => {
                (Kind::Other, None, Answer::Stream)
            }
            "Access/AddUser"
            | "Access/ChangeUser"
            | "Access/AddRole"
            | "Access/ChangeRole"
            | "Backup/FetchBackup"
            | "Cluster/SetSettings" => (Kind::Other, Some(Shape::Flat), Answer::Small),
            _ if keeps_alive(path) => (Kind::KeepAlive, None, Answer::Small),
            _ => (Kind::Other, None, Answer::Small),
        };
        Self { kind, shape, answer }
    }
}
