//! A row for each call. Most rows name a class, and say how they differ from it. [`Method`] explains the columns.

use understudy_database::activity::CallKind::{Endless, Long, Short};
use understudy_telemetry::calls::TracePolicy;
use understudy_types::limits::{
    ACCESS_BATCH_BYTES_MAX, CLUSTER_REQUEST_BYTES_MAX, COMMIT_BYTES_MAX, KEY_BYTES_MAX, PIPELINE_MESSAGE_BYTES_MAX,
    WATCH_REQUEST_BYTES_MAX,
};

use super::{Answer, Method, Peers, Start, ToPrimary};
use crate::budget::{BudgetOf, Kind, SMALL_BYTES_MAX, Shape};

/// The largest commit and its protobuf overhead.
pub const REQUEST_BYTES_MAX: usize = COMMIT_BYTES_MAX + (4 << 20);
/// A watch of the longest keys fits.
pub const ETCD_STREAM_BYTES_MAX: usize = 2 * KEY_BYTES_MAX + (1 << 10);

/// Stands for all paths without a row, which get `UNIMPLEMENTED`. They share one label in the metrics, so that clients cannot create
/// series by inventing names.
pub const UNKNOWN: Method = Method {
    path: "/unknown",
    name: "",
    index: usize::MAX,
    json_paths: &[],
    streams_requests: false,
    streams_answers: false,
    may_use_reserve: true,
    start: Start::Unaffected,
    needs_user: false,
    is_relayed: false,
    to_primary: ToPrimary::Never,
    peers: Peers::Members,
    duration: Endless,
    traced: TracePolicy::Never,
    budget: None,
    kind: Kind::Other,
    bytes_max: SMALL_BYTES_MAX,
    shape: None,
    answer: Answer::Small,
    is_etcd_stream: false,
};

/// Raft and replication give their decoders their own limits, in place of this one.
const MEMBER: Method = Method { bytes_max: 4 << 20, ..UNKNOWN };
const ANY_NODE: Method = Method { peers: Peers::AnyNode, ..MEMBER };
const PROBE: Method = Method { peers: Peers::Nobody, bytes_max: 1 << 10, ..UNKNOWN };

const APPLICATION: Method = Method {
    may_use_reserve: false,
    start: Start::WaitsIfForwarding,
    needs_user: true,
    peers: Peers::Forwarders,
    duration: Short,
    traced: TracePolicy::UnderSampledCaller,
    budget: Some(BudgetOf::Clients),
    ..UNKNOWN
};
const DATA: Method = Method { bytes_max: REQUEST_BYTES_MAX, ..APPLICATION };

/// These calls never wait for the start, because they tell why a node does not start.
const TOOL: Method =
    Method { start: Start::ServedEarly, is_relayed: true, peers: Peers::Nobody, duration: Long, ..APPLICATION };
const SUBSCRIPTION: Method = Method { budget: Some(BudgetOf::Subscriptions), ..TOOL };
const OPERATOR: Method = Method { budget: Some(BudgetOf::Operators), ..TOOL.reserve() };
const CLUSTER: Method = Method { bytes_max: CLUSTER_REQUEST_BYTES_MAX, ..OPERATOR };
/// The SHA-256 of all files of the largest backup fit.
const BACKUP: Method = Method { bytes_max: 8 << 20, ..OPERATOR };
/// No password is passed on to another member.
const ACCESS: Method = Method { is_relayed: false, ..CLUSTER };
/// A name and the longest password fit.
const LOGIN: Method = Method { needs_user: false, budget: Some(BudgetOf::Logins), bytes_max: 4 << 10, ..ACCESS };

const ETCD_KV: Method =
    Method { start: Start::Waits, peers: Peers::Nobody, bytes_max: COMMIT_BYTES_MAX, ..APPLICATION };
const ETCD_SMALL: Method = Method { bytes_max: ETCD_STREAM_BYTES_MAX, ..ETCD_KV };
/// The size is more than etcd takes by default.
const ETCD_LOCK: Method = Method { duration: Long, budget: Some(BudgetOf::EtcdLocks), bytes_max: 2 << 20, ..ETCD_KV };
const ETCD_ADMIN: Method = Method { budget: Some(BudgetOf::Operators), bytes_max: SMALL_BYTES_MAX, ..ETCD_LOCK };
const ETCD_LOGIN: Method =
    Method { needs_user: false, budget: Some(BudgetOf::Logins), bytes_max: 8 << 10, ..ETCD_ADMIN };

impl Method {
    /// For the commands of an incident, and never for consumers or for the work of applications.
    const fn reserve(self) -> Self {
        Self { may_use_reserve: true, ..self }
    }

    const fn change(self) -> Self {
        Self { traced: TracePolicy::BySampler, ..self }
    }

    /// If the call writes and has no span, its commit begins a trace.
    const fn may_only_read(self) -> Self {
        Self { traced: TracePolicy::UnderSampledCaller, ..self }
    }

    const fn untraced(self) -> Self {
        Self { traced: TracePolicy::Never, ..self }
    }

    const fn asks_primary(self) -> Self {
        Self { to_primary: ToPrimary::Always, ..self }
    }

    const fn commit(self) -> Self {
        Self { kind: Kind::Commit, ..self.change() }
    }

    /// A commit whose answer can be large.
    const fn txn(self) -> Self {
        Self { answer: Answer::Txn, ..self.commit() }
    }

    const fn read(self) -> Self {
        Self { answer: Answer::Read, ..self }
    }

    /// No limit of other calls applies to it (INV-WAIT).
    const fn keep_alive(self) -> Self {
        Self { kind: Kind::KeepAlive, ..self.reserve().untraced() }
    }

    const fn stream(self) -> Self {
        Self { streams_answers: true, ..self }
    }

    const fn counted_stream(self) -> Self {
        Self { answer: Answer::Stream, ..self.stream() }
    }

    const fn two_way(self) -> Self {
        Self { streams_requests: true, ..self.stream().endless() }
    }

    const fn etcd_stream(self) -> Self {
        Self { is_etcd_stream: true, ..self }
    }

    const fn endless(self) -> Self {
        Self { duration: Endless, ..self }
    }

    const fn fields(self, shape: Shape) -> Self {
        Self { shape: Some(shape), ..self }
    }

    const fn bytes(self, bytes_max: usize) -> Self {
        Self { bytes_max, ..self }
    }

    const fn json(self, json_paths: &'static [&'static str]) -> Self {
        Self { json_paths, ..self }
    }
}

#[rustfmt::skip]
pub(super) const ROWS: &[(&str, Method)] = &[
    ("/understudy.v1.Kv/Get", DATA.read()),
    ("/understudy.v1.Kv/Count", DATA),
    ("/understudy.v1.Kv/Scan", DATA.counted_stream()),
    ("/understudy.v1.Kv/Watch", DATA.counted_stream().endless().fields(Shape::Flat).bytes(WATCH_REQUEST_BYTES_MAX)),
    ("/understudy.v1.Kv/Commit", DATA.commit().fields(Shape::Flat)),
    ("/understudy.v1.Kv/CommitBatch", DATA.commit().fields(Shape::Batch)),
    ("/understudy.v1.Kv/Txn", DATA.txn().fields(Shape::WithTxn(2)).may_only_read()),
    // Each call in a pipeline is counted by its own row.
    ("/understudy.v1.Pipeline/Run", APPLICATION.two_way().bytes(PIPELINE_MESSAGE_BYTES_MAX).untraced()),
    ("/understudy.v1.Leases/Grant", APPLICATION.commit()),
    ("/understudy.v1.Leases/KeepAlive", APPLICATION.keep_alive()),
    ("/understudy.v1.Leases/KeepAliveMany", APPLICATION.keep_alive().fields(Shape::Flat).bytes(16 << 10)),
    ("/understudy.v1.Leases/Revoke", APPLICATION.commit().reserve()),
    ("/understudy.v1.Leases/Show", APPLICATION.read().reserve()),
    ("/understudy.v1.Leases/List", APPLICATION.read().reserve()),
    ("/understudy.v1.TwoPhase/Prepare", DATA.txn().fields(Shape::WithTxn(3))),
    // These two and `DropSlot` do not count as commits: the commits that fill that limit may be waiting for them.
    ("/understudy.v1.TwoPhase/CommitPrepared", DATA.reserve().change()),
    ("/understudy.v1.TwoPhase/RollbackPrepared", DATA.reserve().change()),
    ("/understudy.v1.TwoPhase/ListPrepared", DATA.read().reserve()),
    ("/understudy.v1.Revisions/Raise", Method { duration: Long, ..APPLICATION.change() }),
    ("/understudy.v1.Revisions/Compact", Method { duration: Long, ..APPLICATION.change() }),

    ("/understudy.v1.Slots/CreateSlot", TOOL.commit().fields(Shape::Flat)),
    ("/understudy.v1.Slots/DropSlot", TOOL.reserve().change()),
    ("/understudy.v1.Slots/ListSlots", TOOL.read().reserve().asks_primary()),
    ("/understudy.v1.Slots/AdvanceSlot", TOOL.keep_alive()),
    ("/understudy.v1.Slots/Consume", TOOL.counted_stream().endless()),
    ("/understudy.v1.Slots/ReleaseSlot", TOOL.keep_alive()),
    ("/understudy.v1.Slots/CopySlot", TOOL.read().asks_primary()),
    ("/understudy.v1.Usage/KeyUsage", TOOL.counted_stream().reserve()),
    ("/understudy.v1.Usage/NodeUsage", TOOL.reserve()),
    ("/understudy.v1.Undo/ListChanges", TOOL.stream().reserve()),
    ("/understudy.v1.Undo/UndoChanges", TOOL.stream().reserve().change()),
    ("/understudy.v1.Undo/FindPosition", TOOL.reserve()),
    ("/understudy.v1.Subscriptions/CreateSubscription", SUBSCRIPTION.fields(Shape::Batch).change()),
    ("/understudy.v1.Subscriptions/WaitForSubscription", SUBSCRIPTION.asks_primary()),
    ("/understudy.v1.Subscriptions/PauseSubscription", SUBSCRIPTION.reserve().change()),
    ("/understudy.v1.Subscriptions/DropSubscription", SUBSCRIPTION.reserve().change()),
    ("/understudy.v1.Subscriptions/ResumeSubscription", SUBSCRIPTION.fields(Shape::Batch).reserve().change()),
    ("/understudy.v1.Subscriptions/ResyncSubscription", SUBSCRIPTION.fields(Shape::Batch).reserve().change()),
    ("/understudy.v1.Subscriptions/ListSubscriptions", SUBSCRIPTION.read().reserve().asks_primary()),
    ("/understudy.v1.Subscriptions/ListConflicts", SUBSCRIPTION.read().reserve().asks_primary()),

    ("/understudy.v1.Cluster/Status", CLUSTER.untraced()),
    ("/understudy.v1.Cluster/History", CLUSTER),
    ("/understudy.v1.Cluster/Events", CLUSTER),
    ("/understudy.v1.Cluster/Explain", CLUSTER),
    ("/understudy.v1.Cluster/Doctor", CLUSTER),
    ("/understudy.v1.Cluster/Replication", CLUSTER.asks_primary()),
    ("/understudy.v1.Cluster/Waiting", CLUSTER.asks_primary()),
    ("/understudy.v1.Cluster/CancelWaiting", CLUSTER.change()),
    ("/understudy.v1.Cluster/Switchover", Method { to_primary: ToPrimary::ByRequest, ..CLUSTER.change() }),
    ("/understudy.v1.Cluster/ScheduleSwitchover", CLUSTER.change()),
    ("/understudy.v1.Cluster/Failover", CLUSTER.change()),
    ("/understudy.v1.Cluster/Promote", CLUSTER.change()),
    ("/understudy.v1.Cluster/Stop", CLUSTER.change()),
    ("/understudy.v1.Cluster/AddMember", CLUSTER.change()),
    ("/understudy.v1.Cluster/RemoveMember", CLUSTER.change()),
    ("/understudy.v1.Cluster/ReplaceMember", CLUSTER.change()),
    ("/understudy.v1.Cluster/SetMemberAddress", CLUSTER.change()),
    ("/understudy.v1.Cluster/CreateRestorePoint", CLUSTER.change()),
    ("/understudy.v1.Cluster/SwitchSegment", CLUSTER.change()),
    ("/understudy.v1.Cluster/ShowSettings", CLUSTER.fields(Shape::Flat)),
    ("/understudy.v1.Cluster/SetSettings", CLUSTER.fields(Shape::Flat).change()),
    ("/understudy.v1.Members/Admit", CLUSTER.change()),
    ("/understudy.v1.Members/SetVote", CLUSTER.change()),
    ("/understudy.v1.Members/FinishUpgrade", CLUSTER.change()),
    ("/understudy.v1.Verification/Verify", CLUSTER.stream()),
    ("/understudy.v1.Verification/Reseed", CLUSTER.change()),
    ("/understudy.v1.Sites/Demote", OPERATOR.change()),
    ("/understudy.v1.Sites/CancelDemotion", OPERATOR.change()),
    ("/understudy.v1.Sites/Unfence", OPERATOR.change()),
    // It would otherwise always list itself.
    ("/understudy.v1.Diagnostics/Activity", OPERATOR.endless()),
    ("/understudy.v1.Diagnostics/EndConnection", OPERATOR.change()),
    ("/understudy.v1.Diagnostics/Bundle", OPERATOR.stream()),
    // The primary starts scheduled backups on other members.
    ("/understudy.v1.Backup/CreateBackup", Method { peers: Peers::Members, ..BACKUP.stream().change() }),
    ("/understudy.v1.Backup/FetchBackup", BACKUP.stream().fields(Shape::Flat)),
    ("/understudy.v1.Backup/ReceiveWal", Method { may_use_reserve: false, ..BACKUP.stream().endless() }),
    ("/understudy.v1.Backup/VerifyBackups", BACKUP.stream()),
    ("/understudy.v1.Backup/ListBackups", BACKUP),
    ("/understudy.v1.Backup/ExpireBackups", BACKUP.change()),

    ("/understudy.v1.Access/Login", LOGIN),
    // Its refusal only makes a client log in.
    ("/understudy.v1.Access/WhoAmI", Method { start: Start::Unaffected, ..LOGIN }),
    ("/understudy.v1.Access/ShowAccess", ACCESS),
    ("/understudy.v1.Access/EnableAccess", ACCESS.change()),
    ("/understudy.v1.Access/SetHostRules", ACCESS.change()),
    ("/understudy.v1.Access/SetPassword", ACCESS.change()),
    ("/understudy.v1.Access/RemoveUser", ACCESS.change()),
    ("/understudy.v1.Access/RemoveRole", ACCESS.change()),
    ("/understudy.v1.Access/AddUser", ACCESS.fields(Shape::Flat).change()),
    ("/understudy.v1.Access/ChangeUser", ACCESS.fields(Shape::Flat).change()),
    ("/understudy.v1.Access/AddRole", ACCESS.fields(Shape::Flat).change()),
    ("/understudy.v1.Access/ChangeRole", ACCESS.fields(Shape::Flat).change()),
    ("/understudy.v1.Access/ChangeAccess", ACCESS.fields(Shape::Batch).bytes(ACCESS_BATCH_BYTES_MAX).change()),

    ("/grpc.health.v1.Health/Check", PROBE),
    ("/grpc.health.v1.Health/Watch", PROBE.stream()),
    ("/grpc.reflection.v1.ServerReflection/ServerReflectionInfo", PROBE.two_way()),
    ("/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo", PROBE.two_way()),

    ("/understudy.internal.v1.Mesh/Beats", ANY_NODE.two_way()),
    ("/understudy.internal.v1.Mesh/Identify", ANY_NODE),
    ("/understudy.internal.v1.Joining/Join", ANY_NODE),
    ("/understudy.internal.v1.Replication/Stream", ANY_NODE.two_way()),
    ("/understudy.internal.v1.Seeding/Seed", ANY_NODE.two_way()),
    ("/understudy.internal.v1.Raft/AppendEntries", ANY_NODE),
    ("/understudy.internal.v1.Raft/Vote", ANY_NODE),
    ("/understudy.internal.v1.Raft/PreVote", ANY_NODE),
    ("/understudy.internal.v1.Raft/TransferLeadership", ANY_NODE),
    ("/understudy.internal.v1.Raft/InstallSnapshot", Method { streams_requests: true, ..ANY_NODE }),
    ("/understudy.internal.v1.Raft/Propose", MEMBER),
    ("/understudy.internal.v1.Raft/Recall", MEMBER),
    ("/understudy.internal.v1.Forwarding/ConfirmPosition", MEMBER),
    ("/understudy.internal.v1.Examination/OwnStatus", MEMBER),
    ("/understudy.internal.v1.Digests/Digest", MEMBER),
    ("/understudy.internal.v1.Storage/OwnUsage", MEMBER),
    ("/understudy.internal.v1.OwnDiagnostics/Activity", MEMBER),
    ("/understudy.internal.v1.OwnDiagnostics/EndConnection", MEMBER),
    ("/understudy.internal.v1.OwnDiagnostics/Bundle", MEMBER),

    ("/etcdserverpb.KV/Range", ETCD_KV.read().json(&["kv/range"])),
    ("/etcdserverpb.KV/RangeStream", ETCD_KV.counted_stream().etcd_stream().json(&["kv/rangestream"])),
    ("/etcdserverpb.KV/Txn", ETCD_KV.txn().fields(Shape::EtcdTxn).may_only_read().json(&["kv/txn"])),
    ("/etcdserverpb.KV/Put", ETCD_KV.txn().json(&["kv/put"])),
    ("/etcdserverpb.KV/DeleteRange", ETCD_KV.txn().json(&["kv/deleterange"])),
    ("/etcdserverpb.KV/Compact", ETCD_KV.change().json(&["kv/compaction"])),
    ("/etcdserverpb.Watch/Watch", ETCD_SMALL.counted_stream().two_way().etcd_stream().json(&["watch"])),
    ("/etcdserverpb.Lease/LeaseGrant", ETCD_SMALL.commit().json(&["lease/grant"])),
    ("/etcdserverpb.Lease/LeaseKeepAlive", ETCD_SMALL.keep_alive().two_way().etcd_stream().json(&["lease/keepalive"])),
    ("/etcdserverpb.Lease/LeaseRevoke", ETCD_SMALL.commit().json(&["lease/revoke", "kv/lease/revoke"])),
    ("/etcdserverpb.Lease/LeaseTimeToLive", ETCD_SMALL.read().json(&["lease/timetolive", "kv/lease/timetolive"])),
    ("/etcdserverpb.Lease/LeaseLeases", ETCD_SMALL.read().json(&["lease/leases", "kv/lease/leases"])),
    ("/v3lockpb.Lock/Lock", ETCD_LOCK.etcd_stream().change().json(&["lock/lock"])),
    ("/v3lockpb.Lock/Unlock", ETCD_LOCK.commit().json(&["lock/unlock"])),
    ("/v3electionpb.Election/Campaign", ETCD_LOCK.etcd_stream().change().json(&["election/campaign"])),
    ("/v3electionpb.Election/Proclaim", ETCD_LOCK.commit().json(&["election/proclaim"])),
    ("/v3electionpb.Election/Leader", ETCD_LOCK.read().json(&["election/leader"])),
    ("/v3electionpb.Election/Observe", ETCD_LOCK.counted_stream().endless().etcd_stream().json(&["election/observe"])),
    ("/v3electionpb.Election/Resign", ETCD_LOCK.commit().json(&["election/resign"])),
    ("/etcdserverpb.Cluster/MemberList", ETCD_LOGIN.json(&["cluster/member/list"])),
    ("/etcdserverpb.Cluster/MemberAdd", ETCD_ADMIN.change().json(&["cluster/member/add"])),
    ("/etcdserverpb.Cluster/MemberRemove", ETCD_ADMIN.change().json(&["cluster/member/remove"])),
    ("/etcdserverpb.Cluster/MemberUpdate", ETCD_ADMIN.change().json(&["cluster/member/update"])),
    ("/etcdserverpb.Cluster/MemberPromote", ETCD_ADMIN.change().json(&["cluster/member/promote"])),
    ("/etcdserverpb.Maintenance/Status", ETCD_ADMIN.untraced().json(&["maintenance/status"])),
    ("/etcdserverpb.Maintenance/Alarm", ETCD_ADMIN.json(&["maintenance/alarm"])),
    ("/etcdserverpb.Maintenance/Defragment", ETCD_ADMIN.json(&["maintenance/defragment"])),
    ("/etcdserverpb.Maintenance/Hash", ETCD_ADMIN.json(&["maintenance/hash"])),
    ("/etcdserverpb.Maintenance/HashKV", ETCD_ADMIN.json(&["maintenance/hashkv"])),
    ("/etcdserverpb.Maintenance/Snapshot", ETCD_ADMIN.counted_stream().etcd_stream().json(&["maintenance/snapshot"])),
    ("/etcdserverpb.Maintenance/MoveLeader", ETCD_ADMIN.change().json(&["maintenance/transfer-leadership"])),
    ("/etcdserverpb.Maintenance/Downgrade", ETCD_ADMIN.json(&["maintenance/downgrade"])),
    ("/etcdserverpb.Auth/Authenticate", ETCD_LOGIN.json(&["auth/authenticate"])),
    ("/etcdserverpb.Auth/AuthEnable", ETCD_ADMIN.change().json(&["auth/enable"])),
    ("/etcdserverpb.Auth/AuthDisable", ETCD_ADMIN.change().json(&["auth/disable"])),
    ("/etcdserverpb.Auth/AuthStatus", ETCD_ADMIN.json(&["auth/status"])),
    ("/etcdserverpb.Auth/UserAdd", ETCD_ADMIN.change().json(&["auth/user/add"])),
    ("/etcdserverpb.Auth/UserGet", ETCD_ADMIN.json(&["auth/user/get"])),
    ("/etcdserverpb.Auth/UserList", ETCD_ADMIN.json(&["auth/user/list"])),
    ("/etcdserverpb.Auth/UserDelete", ETCD_ADMIN.change().json(&["auth/user/delete"])),
    ("/etcdserverpb.Auth/UserChangePassword", ETCD_ADMIN.change().json(&["auth/user/changepw"])),
    ("/etcdserverpb.Auth/UserGrantRole", ETCD_ADMIN.change().json(&["auth/user/grant"])),
    ("/etcdserverpb.Auth/UserRevokeRole", ETCD_ADMIN.change().json(&["auth/user/revoke"])),
    ("/etcdserverpb.Auth/RoleAdd", ETCD_ADMIN.change().json(&["auth/role/add"])),
    ("/etcdserverpb.Auth/RoleGet", ETCD_ADMIN.json(&["auth/role/get"])),
    ("/etcdserverpb.Auth/RoleList", ETCD_ADMIN.json(&["auth/role/list"])),
    ("/etcdserverpb.Auth/RoleDelete", ETCD_ADMIN.change().json(&["auth/role/delete"])),
    ("/etcdserverpb.Auth/RoleGrantPermission", ETCD_ADMIN.change().json(&["auth/role/grant"])),
    ("/etcdserverpb.Auth/RoleRevokePermission", ETCD_ADMIN.change().json(&["auth/role/revoke"])),
];
