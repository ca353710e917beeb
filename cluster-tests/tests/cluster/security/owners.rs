//! What access control protects besides key ranges: the leases and prepared transactions of other users, and the values
//! that a user may write but not read (INV-ACCESS).

use anyhow::{Result, ensure};
use cluster_tests::cluster::{Cluster, Options};
use tonic::transport::Channel;
use understudy_api::error::Reason::PermissionDenied;
use understudy_api::v1;
use understudy_api::v1::kv_client::KvClient;
use understudy_api::v1::leases_client::LeasesClient;
use understudy_api::v1::step::Step;
use understudy_api::v1::two_phase_client::TwoPhaseClient;
use understudy_client::{Client, Security};
use understudy_types::limits::TTL_MAX;

use crate::steps::{
    channel, exists, expect_refusal, finish, get, grant, increment, key, nested, prefix, prepare, put, put_step,
    put_with_lease, read, request, revoke, show, step, then, when,
};

/// Each user with a role. The role `blind` may write all keys, and read none.
const USERS: [(&str, &str); 5] =
    [("owner", "readwrite"), ("other", "readwrite"), ("blind", "blind"), ("monitor", "monitor"), ("admin", "admin")];

struct User {
    kv: KvClient<Channel>,
    leases: LeasesClient<Channel>,
    two_phase: TwoPhaseClient<Channel>,
}

#[tokio::test(flavor = "multi_thread")]
async fn users_reach_neither_what_others_own_nor_what_they_may_not_read() -> Result<()> {
    let options = Options { names: vec!["n1".to_owned()], ..Options::default() };
    let (cluster, certificates) = Cluster::start_with_tls(&options).await?;
    let (cert, key) = certificates.user("admin")?;
    let security = Security::new().ca(certificates.ca_file()).certificate(cert, key);
    let client = Client::connect_with(cluster.endpoints(), Default::default(), security).await?;
    let grants = vec![v1::Grant { write: true, ..v1::Grant::default() }];
    client.add_role(v1::AddRoleRequest { name: "blind".to_owned(), grants }).await?;
    for (name, role) in USERS {
        let user = v1::AddUserRequest { name: name.to_owned(), roles: vec![role.to_owned()], ..Default::default() };
        client.add_user(user).await?;
    }
    client.enable_access(true).await?;
    let user = |name| {
        let channel = channel(&certificates.dialer(Some(name))?, cluster.address("n1"))?;
        let (kv, leases) = (KvClient::new(channel.clone()), LeasesClient::new(channel.clone()));
        anyhow::Ok(User { kv, leases, two_phase: TwoPhaseClient::new(channel) })
    };

    let (mut owner, mut other, mut admin) = (user("owner")?, user("other")?, user("admin")?);
    check_leases(&mut owner, &mut other, &mut admin).await?;
    check_prepared(&mut owner, &mut other, &mut admin, &mut user("monitor")?).await?;
    check_blind_writes(&mut user("blind")?).await?;
    check_namesake(&client, &mut owner, &mut admin).await?;
    check_lost_grant(&client, &mut user("tenant")?).await?;
    cluster.finish().await
}

impl User {
    async fn lease_owners(&mut self) -> Result<Vec<String>> {
        let listed = self.leases.list(v1::ListLeasesRequest::default()).await?.into_inner().leases;
        Ok(listed.into_iter().map(|lease| lease.user).collect())
    }

    async fn prepared_owners(&mut self) -> Result<Vec<String>> {
        let listed = self.two_phase.list_prepared(v1::ListPreparedRequest {}).await?.into_inner().transactions;
        Ok(listed.into_iter().map(|prepared| prepared.user).collect())
    }
}

async fn check_leases(owner: &mut User, other: &mut User, admin: &mut User) -> Result<()> {
    let lease = owner.leases.grant(grant(TTL_MAX)).await?.into_inner().lease;
    let (attach, keep_alive) = (|key| request(then([put_with_lease(key, lease)])), v1::KeepAliveRequest { lease });
    owner.kv.txn(attach("of owner")).await?;

    expect_refusal("attach", other.kv.txn(attach("of other")).await, PermissionDenied)?;
    expect_refusal("keep-alive", other.leases.keep_alive(keep_alive).await, PermissionDenied)?;
    expect_refusal("show", other.leases.show(show(lease)).await, PermissionDenied)?;
    expect_refusal("revoke", other.leases.revoke(revoke(lease)).await, PermissionDenied)?;
    ensure!(other.lease_owners().await?.is_empty());

    for user in [&mut *owner, &mut *admin] {
        user.leases.keep_alive(keep_alive).await?;
        ensure!(user.leases.show(show(lease)).await?.into_inner().keys == ["of owner"]);
        ensure!(user.lease_owners().await? == ["owner"]);
    }
    admin.leases.revoke(revoke(lease)).await?;
    ensure!(owner.lease_owners().await?.is_empty());
    Ok(())
}

async fn check_prepared(owner: &mut User, other: &mut User, admin: &mut User, monitor: &mut User) -> Result<()> {
    for id in ["one", "two"] {
        owner.two_phase.prepare(prepare(id, then([put(id, "prepared")]))).await?;
    }
    expect_refusal("commit", other.two_phase.commit_prepared(finish("one")).await, PermissionDenied)?;
    expect_refusal("rollback", other.two_phase.rollback_prepared(finish("one")).await, PermissionDenied)?;
    expect_refusal("rollback by monitor", monitor.two_phase.rollback_prepared(finish("one")).await, PermissionDenied)?;
    ensure!(other.prepared_owners().await?.is_empty());
    for user in [&mut *owner, &mut *admin, &mut *monitor] {
        ensure!(user.prepared_owners().await? == ["owner", "owner"]);
    }
    owner.two_phase.commit_prepared(finish("one")).await?;
    admin.two_phase.rollback_prepared(finish("two")).await?;
    ensure!(monitor.prepared_owners().await?.is_empty());
    Ok(())
}

/// INV-RIGHTS: a user gets an earlier name only with a confirmation, and owns nothing of its predecessor.
async fn check_namesake(client: &Client, owner: &mut User, admin: &mut User) -> Result<()> {
    let lease = owner.leases.grant(grant(TTL_MAX)).await?.into_inner().lease;
    owner.two_phase.prepare(prepare("left", then([put("left", "prepared")]))).await?;

    client.remove_user("owner").await?;
    let roles = vec!["readwrite".to_owned()];
    let namesake = v1::AddUserRequest { name: "owner".to_owned(), roles, ..Default::default() };
    let refusal = client.add_user(namesake.clone()).await.err().map(|error| error.to_string());
    ensure!(refusal.as_ref().is_some_and(|text| text.contains("--reuse-name")), "{refusal:?}");
    ensure!(client.show_access().await?.reserved_names == ["owner"]);
    client.add_user(v1::AddUserRequest { reuse_name: true, ..namesake }).await?;

    expect_refusal("commit", owner.two_phase.commit_prepared(finish("left")).await, PermissionDenied)?;
    expect_refusal("rollback", owner.two_phase.rollback_prepared(finish("left")).await, PermissionDenied)?;
    expect_refusal("keep-alive", owner.leases.keep_alive(v1::KeepAliveRequest { lease }).await, PermissionDenied)?;
    expect_refusal("revoke", owner.leases.revoke(revoke(lease)).await, PermissionDenied)?;
    ensure!(owner.lease_owners().await?.is_empty());
    ensure!(owner.prepared_owners().await?.is_empty());

    ensure!(admin.prepared_owners().await? == ["owner"]);
    admin.two_phase.commit_prepared(finish("left")).await?;
    Ok(())
}

/// INV-RIGHTS: owning a lease or a prepared transaction does not replace a grant that was revoked.
async fn check_lost_grant(client: &Client, tenant: &mut User) -> Result<()> {
    let name = || "tenant".to_owned();
    let from =
        |start: &'static str| vec![v1::Grant { start: start.into(), read: true, write: true, ..Default::default() }];
    client.add_role(v1::AddRoleRequest { name: name(), grants: from("x") }).await?;
    client.add_user(v1::AddUserRequest { name: name(), roles: vec![name()], ..Default::default() }).await?;
    let lease = tenant.leases.grant(grant(TTL_MAX)).await?.into_inner().lease;
    tenant.kv.txn(request(then([put_with_lease("x", lease), put_with_lease("y", lease)]))).await?;
    for id in ["x1", "y1", "y2"] {
        tenant.two_phase.prepare(prepare(id, then([put(id, "prepared")]))).await?;
    }

    client.change_role(v1::ChangeRoleRequest { name: name(), grant: Vec::new(), revoke: from("y") }).await?;
    expect_refusal("revoke", tenant.leases.revoke(revoke(lease)).await, PermissionDenied)?;
    expect_refusal("commit", tenant.two_phase.commit_prepared(finish("y1")).await, PermissionDenied)?;
    ensure!(tenant.leases.show(show(lease)).await?.into_inner().keys == ["x"]);
    tenant.leases.keep_alive(v1::KeepAliveRequest { lease }).await?;
    tenant.two_phase.commit_prepared(finish("x1")).await?;
    tenant.two_phase.rollback_prepared(finish("y2")).await?;

    Ok(())
}

async fn check_blind_writes(blind: &mut User) -> Result<()> {
    blind.kv.txn(request(then([put("secret", "1")]))).await?;
    let delete_range = |limit, return_previous| {
        step(Step::DeleteRange(v1::DeleteRangeStep { keys: Some(prefix("s")), limit, return_previous }))
    };
    for (what, reading) in [
        ("get", get("secret")),
        ("range", read(prefix("s"))),
        ("compare", nested(when(exists(key("secret"), true), put("key", "")))),
        ("increment", increment("secret", 0)),
        ("put", step(Step::Put(v1::PutStep { return_previous: true, ..put_step("secret", "2") }))),
        ("delete", step(Step::Delete(v1::DeleteStep { key: "secret".into(), return_previous: true }))),
        ("range delete", delete_range(0, true)),
        ("range delete that names the next key", delete_range(1, false)),
    ] {
        let txn = then([put("key", ""), reading]);
        expect_refusal(what, blind.kv.txn(request(txn.clone())).await, PermissionDenied)?;
        expect_refusal(what, blind.two_phase.prepare(prepare("blind", txn)).await, PermissionDenied)?;
    }
    Ok(())
}
