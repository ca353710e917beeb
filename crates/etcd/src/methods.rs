//! The calls of etcd's API, with their paths in gRPC and in the JSON gateway.

use std::sync::LazyLock;

use prost_reflect::{DescriptorPool, MethodDescriptor};
use understudy_etcd_api::FILE_DESCRIPTOR_SET;

static DESCRIPTORS: LazyLock<DescriptorPool> =
    LazyLock::new(|| DescriptorPool::decode(FILE_DESCRIPTOR_SET).expect("the compiled descriptors are well-formed"));

/// How a call is admitted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// Needs no user.
    Open,
    Plain,
    /// Has one answer, for which it waits without a time limit.
    Waiting,
    /// Has any number of answers.
    Stream,
}

#[derive(Debug)]
pub(crate) struct Method {
    pub path: &'static str,
    /// Follows one of [`JSON_PREFIXES`].
    json_path: &'static str,
    pub kind: Kind,
}

const JSON_PREFIXES: [&str; 2] = ["/v3/", "/v3beta/"];

const fn method(path: &'static str, json_path: &'static str, kind: Kind) -> Method {
    Method { path, json_path, kind }
}

/// The frequent calls come first. Some calls of leases have two paths.
pub(crate) const METHODS: &[Method] = &[
    method("/etcdserverpb.KV/Range", "kv/range", Kind::Plain),
    method("/etcdserverpb.KV/Txn", "kv/txn", Kind::Plain),
    method("/etcdserverpb.KV/Put", "kv/put", Kind::Plain),
    method("/etcdserverpb.KV/DeleteRange", "kv/deleterange", Kind::Plain),
    method("/etcdserverpb.KV/Compact", "kv/compaction", Kind::Plain),
    method("/etcdserverpb.Watch/Watch", "watch", Kind::Stream),
    method("/etcdserverpb.Lease/LeaseGrant", "lease/grant", Kind::Plain),
    method("/etcdserverpb.Lease/LeaseKeepAlive", "lease/keepalive", Kind::Stream),
    method("/etcdserverpb.Lease/LeaseRevoke", "lease/revoke", Kind::Plain),
    method("/etcdserverpb.Lease/LeaseRevoke", "kv/lease/revoke", Kind::Plain),
    method("/etcdserverpb.Lease/LeaseTimeToLive", "lease/timetolive", Kind::Plain),
    method("/etcdserverpb.Lease/LeaseTimeToLive", "kv/lease/timetolive", Kind::Plain),
    method("/etcdserverpb.Lease/LeaseLeases", "lease/leases", Kind::Plain),
    method("/etcdserverpb.Lease/LeaseLeases", "kv/lease/leases", Kind::Plain),
    method("/v3lockpb.Lock/Lock", "lock/lock", Kind::Waiting),
    method("/v3lockpb.Lock/Unlock", "lock/unlock", Kind::Plain),
    method("/v3electionpb.Election/Campaign", "election/campaign", Kind::Waiting),
    method("/v3electionpb.Election/Proclaim", "election/proclaim", Kind::Plain),
    method("/v3electionpb.Election/Leader", "election/leader", Kind::Plain),
    method("/v3electionpb.Election/Observe", "election/observe", Kind::Stream),
    method("/v3electionpb.Election/Resign", "election/resign", Kind::Plain),
    method("/etcdserverpb.Cluster/MemberList", "cluster/member/list", Kind::Open),
    method("/etcdserverpb.Cluster/MemberAdd", "cluster/member/add", Kind::Plain),
    method("/etcdserverpb.Cluster/MemberRemove", "cluster/member/remove", Kind::Plain),
    method("/etcdserverpb.Cluster/MemberUpdate", "cluster/member/update", Kind::Plain),
    method("/etcdserverpb.Cluster/MemberPromote", "cluster/member/promote", Kind::Plain),
    method("/etcdserverpb.Maintenance/Status", "maintenance/status", Kind::Plain),
    method("/etcdserverpb.Maintenance/Alarm", "maintenance/alarm", Kind::Plain),
    method("/etcdserverpb.Maintenance/Defragment", "maintenance/defragment", Kind::Plain),
    method("/etcdserverpb.Maintenance/Hash", "maintenance/hash", Kind::Plain),
    method("/etcdserverpb.Maintenance/HashKV", "maintenance/hashkv", Kind::Plain),
    method("/etcdserverpb.Maintenance/Snapshot", "maintenance/snapshot", Kind::Stream),
    method("/etcdserverpb.Maintenance/MoveLeader", "maintenance/transfer-leadership", Kind::Plain),
    method("/etcdserverpb.Maintenance/Downgrade", "maintenance/downgrade", Kind::Plain),
    method("/etcdserverpb.Auth/Authenticate", "auth/authenticate", Kind::Open),
    method("/etcdserverpb.Auth/AuthEnable", "auth/enable", Kind::Plain),
    method("/etcdserverpb.Auth/AuthDisable", "auth/disable", Kind::Plain),
    method("/etcdserverpb.Auth/AuthStatus", "auth/status", Kind::Plain),
    method("/etcdserverpb.Auth/UserAdd", "auth/user/add", Kind::Plain),
    method("/etcdserverpb.Auth/UserGet", "auth/user/get", Kind::Plain),
    method("/etcdserverpb.Auth/UserList", "auth/user/list", Kind::Plain),
    method("/etcdserverpb.Auth/UserDelete", "auth/user/delete", Kind::Plain),
    method("/etcdserverpb.Auth/UserChangePassword", "auth/user/changepw", Kind::Plain),
    method("/etcdserverpb.Auth/UserGrantRole", "auth/user/grant", Kind::Plain),
    method("/etcdserverpb.Auth/UserRevokeRole", "auth/user/revoke", Kind::Plain),
    method("/etcdserverpb.Auth/RoleAdd", "auth/role/add", Kind::Plain),
    method("/etcdserverpb.Auth/RoleGet", "auth/role/get", Kind::Plain),
    method("/etcdserverpb.Auth/RoleList", "auth/role/list", Kind::Plain),
    method("/etcdserverpb.Auth/RoleDelete", "auth/role/delete", Kind::Plain),
    method("/etcdserverpb.Auth/RoleGrantPermission", "auth/role/grant", Kind::Plain),
    method("/etcdserverpb.Auth/RoleRevokePermission", "auth/role/revoke", Kind::Plain),
];

impl Method {
    pub fn of_grpc(path: &str) -> Option<&'static Self> {
        METHODS.iter().find(|method| method.path == path)
    }

    pub fn of_json(path: &str) -> Option<&'static Self> {
        let path = JSON_PREFIXES.iter().find_map(|prefix| path.strip_prefix(prefix))?;
        METHODS.iter().find(|method| method.json_path == path)
    }

    /// Panics if the call is not in the proto files.
    pub fn descriptor(&self) -> MethodDescriptor {
        let (service, name) = self.path[1..].split_once('/').expect("a service and a method");
        let service = DESCRIPTORS.get_service_by_name(service).expect("a service of the proto files");
        service.methods().find(|method| method.name() == name).expect("a method of the proto files")
    }
}

#[cfg(test)]
mod tests {
    use understudy_front::caller::OPEN_PATHS;

    use super::*;

    /// A call without an entry would get no caller, and no place among the streams.
    #[test]
    fn the_table_matches_the_proto_files() {
        for service in DESCRIPTORS.services() {
            for call in service.methods() {
                let path = format!("/{}/{}", service.full_name(), call.name());
                let method = Method::of_grpc(&path).expect(&path);
                assert_eq!(method.kind == Kind::Stream, call.is_server_streaming(), "{path}");
                assert_eq!(method.kind == Kind::Open, OPEN_PATHS.contains(&method.path), "{path}");
            }
        }
        for method in METHODS {
            assert!(method.path.ends_with(method.descriptor().name()));
            for prefix in JSON_PREFIXES {
                let found = Method::of_json(&format!("{prefix}{}", method.json_path));
                assert_eq!(found.map(|found| found.path), Some(method.path));
            }
        }
    }
}
