//! Changes users and roles at random in etcd and in a cluster, and uses their rights. The answers must be equal.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::Cluster;
use cluster_tests::etcd::RealEtcd;
use futures::{StreamExt, stream};
use tonic::Status;
use tonic::transport::Channel;
use understudy_etcd_api::authpb::{Permission, UserAddOptions};
use understudy_etcd_api::etcdserverpb as pb;
use understudy_etcd_api::etcdserverpb::auth_client::AuthClient;
use understudy_etcd_api::etcdserverpb::kv_client::KvClient;
use understudy_etcd_api::etcdserverpb::watch_client::WatchClient;
use understudy_etcd_api::etcdserverpb::watch_request::RequestUnion;
use understudy_testkit::random::Random;

use super::{grant_role, login, put, set_up, with};
use crate::etcd::port::alone;

const STEPS: usize = 600;
/// They neither overlap nor touch, because Understudy would merge such permissions.
const RANGES: [(&str, &str); 3] = [("app/", "app0"), ("k", ""), ("x", "\0")];

#[derive(Debug, Clone, Copy)]
enum Call {
    AddUser,
    DeleteUser,
    GetUser,
    ListUsers,
    AddRole,
    DeleteRole,
    GetRole,
    ListRoles,
    GrantRole,
    RevokeRole,
    GrantPermission(i32),
    RevokePermission,
    Range,
    Put { prev_kv: bool },
    Delete { prev_kv: bool },
    Watch,
}

#[derive(Debug, Clone, Copy)]
struct Step {
    call: Call,
    caller: &'static str,
    user: &'static str,
    role: &'static str,
    keys: (&'static str, &'static str),
}

impl Step {
    fn draw(random: &mut Random) -> Self {
        use Call::*;
        let prev_kv = random.pick(&[false, true]);
        let grant = GrantPermission(random.pick(&[0, 1, 2]));
        let manager = random.pick(&["root", "root", "root", "root", "app"]);
        let (call, caller) = match random.pick(&[0, 1, 2, 3, 4, 5, 6]) {
            0 | 1 => (random.pick(&[AddUser, AddRole, GrantRole, grant, grant]), manager),
            2 => (random.pick(&[DeleteUser, DeleteRole, RevokeRole, RevokePermission]), manager),
            3 => (random.pick(&[GetUser, ListUsers, GetRole, ListRoles]), manager),
            _ => (random.pick(&[Range, Put { prev_kv }, Delete { prev_kv }, Watch]), "app"),
        };

        // The user `app` stays, because its token is in use.
        let user = if matches!(call, DeleteUser) { "system:node" } else { random.pick(&["app", "app", "system:node"]) };
        Self { call, caller, user, role: random.pick(&["app", "system:nodes"]), keys: random.pick(&RANGES) }
    }
}

struct Server {
    channel: Channel,
    tokens: BTreeMap<&'static str, String>,
}

impl Server {
    async fn new(url: String) -> Result<Self> {
        let channel = Channel::from_shared(url)?.connect().await?;
        let mut auth = AuthClient::new(channel.clone());
        set_up(&mut auth).await?;
        let mut tokens = BTreeMap::new();
        for name in ["root", "app"] {
            tokens.insert(name, auth.authenticate(login(name)).await?.into_inner().token);
        }
        Ok(Self { channel, tokens })
    }

    /// The part of the answer that does not depend on revisions, or the refusal.
    async fn answer(&self, step: Step) -> Result<String> {
        self.send(step).await.or_else(|error| {
            let status = error.downcast::<Status>()?;
            Ok(format!("{:?}: {}", status.code(), status.message()))
        })
    }

    async fn send(&self, Step { call, caller, user, role, keys }: Step) -> Result<String> {
        let mut auth = AuthClient::new(self.channel.clone());
        let mut kv = KvClient::new(self.channel.clone());
        let token = &self.tokens[caller];
        let [name, role] = [user, role].map(str::to_owned);
        let [key, range_end] = [keys.0, keys.1].map(bytes::Bytes::from);
        macro_rules! ask {
            ($client:ident.$method:ident, $request:expr $(, $field:ident)?) => {{
                let answer = $client.$method(with(token, $request)?).await?.into_inner();
                format!("{:?}", (answer.header.is_some(), $(answer.$field)?))
            }};
        }

        Ok(match call {
            Call::AddUser => {
                let options = Some(UserAddOptions { no_password: true });
                ask!(auth.user_add, pb::AuthUserAddRequest { name, options, ..Default::default() })
            }
            Call::DeleteUser => ask!(auth.user_delete, pb::AuthUserDeleteRequest { name }),
            Call::GetUser => ask!(auth.user_get, pb::AuthUserGetRequest { name }, roles),
            Call::ListUsers => ask!(auth.user_list, pb::AuthUserListRequest {}, users),
            Call::AddRole => ask!(auth.role_add, pb::AuthRoleAddRequest { name: role }),
            Call::DeleteRole => ask!(auth.role_delete, pb::AuthRoleDeleteRequest { role }),
            Call::GetRole => ask!(auth.role_get, pb::AuthRoleGetRequest { role }, perm),
            Call::ListRoles => ask!(auth.role_list, pb::AuthRoleListRequest {}, roles),
            Call::GrantRole => ask!(auth.user_grant_role, grant_role(&name, &role)),
            Call::RevokeRole => ask!(auth.user_revoke_role, pb::AuthUserRevokeRoleRequest { name, role }),
            Call::GrantPermission(perm_type) => {
                let perm = Some(Permission { perm_type, key, range_end });
                ask!(auth.role_grant_permission, pb::AuthRoleGrantPermissionRequest { name: role, perm })
            }
            Call::RevokePermission => {
                ask!(auth.role_revoke_permission, pb::AuthRoleRevokePermissionRequest { role, key, range_end })
            }
            Call::Range => ask!(kv.range, pb::RangeRequest { key, range_end, ..Default::default() }, count),
            Call::Put { prev_kv } => ask!(kv.put, pb::PutRequest { prev_kv, ..put(keys.0) }),
            Call::Delete { prev_kv } => {
                ask!(kv.delete_range, pb::DeleteRangeRequest { key, range_end, prev_kv }, deleted)
            }
            Call::Watch => self.watch(token, pb::WatchCreateRequest { key, range_end, ..Default::default() }).await?,
        })
    }

    async fn watch(&self, token: &str, create: pb::WatchCreateRequest) -> Result<String> {
        let create = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let requests = with(token, stream::iter([create]).chain(stream::pending()))?;
        let mut answers = WatchClient::new(self.channel.clone()).watch(requests).await?.into_inner();
        let first = answers.message().await?.context("the stream has ended")?;
        Ok(format!("{:?}", pb::WatchResponse { header: None, ..first }))
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd 3.5"]
async fn random_changes_of_users_have_the_effects_that_they_have_in_etcd() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let real = RealEtcd::reference(dir.path()).await?;
    let cluster = Cluster::start(&alone()?).await?;
    let etcd = Server::new(real.urls().remove(0)).await.context("etcd")?;
    let ours = Server::new(cluster.etcd_url("n1")).await?;

    let mut random = Random::new(1);
    let mut answers = BTreeSet::new();
    let mut differences = Vec::new();
    for number in 0..STEPS {
        let step = Step::draw(&mut random);
        let (expected, found) = tokio::try_join!(etcd.answer(step), ours.answer(step))?;
        if expected != found {
            differences.push(format!("{number}: {step:?}\netcd: {expected}\nours: {found}"));
        }
        answers.insert(found);
    }
    ensure!(differences.is_empty(), "{}", differences.join("\n"));
    ensure!(answers.len() >= 20, "too few cases: {answers:?}");
    cluster.finish().await
}
