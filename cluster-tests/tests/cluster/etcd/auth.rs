//! Users and roles through etcd's API.

mod differential;

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, Options};
use tonic::transport::Channel;
use tonic::{Code, Request, Status};
use understudy_etcd_api::authpb::Permission;
use understudy_etcd_api::authpb::permission::Type;
use understudy_etcd_api::etcdserverpb as pb;
use understudy_etcd_api::etcdserverpb::auth_client::AuthClient;
use understudy_etcd_api::etcdserverpb::kv_client::KvClient;

fn refused<T: std::fmt::Debug>(answer: Result<T, Status>, code: Code, text: &str) -> Result<()> {
    let matches = |status: &Status| status.code() == code && status.message() == format!("etcdserver: {text}");
    ensure!(answer.as_ref().is_err_and(matches), "expected \"{text}\", got {answer:?}");
    Ok(())
}

pub(super) fn with<T>(token: &str, message: T) -> Result<Request<T>> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("token", token.parse()?);
    Ok(request)
}

pub(super) fn user(name: &str) -> pb::AuthUserAddRequest {
    pb::AuthUserAddRequest { name: name.to_owned(), password: format!("{name}-secret"), ..Default::default() }
}

pub(super) fn login(name: &str) -> pb::AuthenticateRequest {
    pb::AuthenticateRequest { name: name.to_owned(), password: user(name).password }
}

pub(super) fn grant_role(user: &str, role: &str) -> pb::AuthUserGrantRoleRequest {
    pb::AuthUserGrantRoleRequest { user: user.to_owned(), role: role.to_owned() }
}

pub(super) fn put(key: &'static str) -> pb::PutRequest {
    pb::PutRequest { key: key.into(), ..Default::default() }
}

/// The steps of `etcdctl auth enable`, and a user `app` who may use the keys under `app/`.
pub(super) async fn set_up(auth: &mut AuthClient<Channel>) -> Result<()> {
    let early = Code::FailedPrecondition;
    refused(auth.authenticate(login("root")).await, early, "authentication is not enabled")?;
    refused(auth.auth_enable(pb::AuthEnableRequest {}).await, early, "root user does not exist")?;
    auth.user_add(user("root")).await?;
    refused(auth.user_add(user("root")).await, early, "user name already exists")?;
    refused(auth.auth_enable(pb::AuthEnableRequest {}).await, early, "root user does not have root role")?;
    auth.user_add(user("app")).await?;
    refused(auth.user_grant_role(grant_role("app", "app")).await, early, "role name not found")?;
    for name in ["root", "app"] {
        auth.role_add(pb::AuthRoleAddRequest { name: name.to_owned() }).await?;
        auth.user_grant_role(grant_role(name, name)).await?;
    }
    let perm = Permission { perm_type: Type::Readwrite.into(), key: "app/".into(), range_end: "app0".into() };
    auth.role_grant_permission(pb::AuthRoleGrantPermissionRequest { name: "app".to_owned(), perm: Some(perm) }).await?;
    auth.auth_enable(pb::AuthEnableRequest {}).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn etcd_clients_manage_users_and_log_in_again_when_a_token_ends() -> Result<()> {
    let cluster = Cluster::start(&Options { names: vec!["n1".to_owned()], ..Options::default() }.etcd()?).await?;
    let channel = Channel::from_shared(cluster.etcd_url("n1"))?.connect().await?;
    let (mut auth, mut kv) = (AuthClient::new(channel.clone()), KvClient::new(channel));
    set_up(&mut auth).await?;

    let wrong = pb::AuthenticateRequest { password: "wrong".to_owned(), ..login("nobody") };
    let failed = "authentication failed, invalid user ID or password";
    refused(auth.authenticate(wrong).await, Code::InvalidArgument, failed)?;
    let root = auth.authenticate(login("root")).await?.into_inner().token;
    let app = auth.authenticate(login("app")).await?.into_inner().token;

    // An empty password is no password.
    let certified = pb::AuthUserAddRequest { password: String::new(), ..user("certified") };
    auth.user_add(with(&root, certified)?).await?;
    let empty = pb::AuthenticateRequest { password: String::new(), ..login("certified") };
    refused(auth.authenticate(empty).await, Code::InvalidArgument, failed)?;

    // INV-ACCESS.
    let (denied, text) = (Code::PermissionDenied, "permission denied");
    kv.put(with(&app, put("app/key"))?).await?;
    refused(kv.put(with(&app, put("other"))?).await, denied, text)?;
    refused(kv.put(put("app/key")).await, Code::InvalidArgument, "user name is empty")?;
    refused(auth.user_grant_role(with(&app, grant_role("app", "root"))?).await, denied, text)?;
    refused(auth.user_list(with(&app, pb::AuthUserListRequest {})?).await, denied, text)?;
    let mut maintenance = pb::maintenance_client::MaintenanceClient::new(cluster.etcd_channel("n1"));
    refused(maintenance.snapshot(with(&app, pb::SnapshotRequest {})?).await, denied, text)?;
    let mut snapshot = maintenance.snapshot(with(&root, pb::SnapshotRequest {})?).await?.into_inner();
    let file = snapshot.message().await?.context("the snapshot is empty")?.blob;
    ensure!(String::from_utf8_lossy(&file).contains("authEnabled\x01"), "a restored etcd would be open");
    let get_user = |name: &str| pb::AuthUserGetRequest { name: name.to_owned() };
    let get_role = |role: &str| pb::AuthRoleGetRequest { role: role.to_owned() };
    refused(auth.user_get(with(&app, get_user("root"))?).await, denied, text)?;
    refused(auth.role_get(with(&app, get_role("root"))?).await, denied, text)?;
    ensure!(auth.user_get(with(&app, get_user("app"))?).await?.get_ref().roles == ["app"]);
    let own = auth.role_get(with(&app, get_role("app"))?).await?.into_inner();
    ensure!(own.perm.first().context("a permission")?.key == "app/");
    ensure!(auth.role_list(with(&root, pb::AuthRoleListRequest {})?).await?.get_ref().roles == ["app", "root"]);

    // A client sends its old token with the next login.
    let password = user("app").password;
    let change = pb::AuthUserChangePasswordRequest { name: "app".to_owned(), password, ..Default::default() };
    auth.user_change_password(with(&root, change)?).await?;
    for token in [app.as_str(), "not-a-token"] {
        refused(kv.put(with(token, put("app/key"))?).await, Code::Unauthenticated, "invalid auth token")?;
    }
    let app = auth.authenticate(with(&app, login("app"))?).await?.into_inner().token;
    kv.put(with(&app, put("app/key"))?).await?;

    let revoke = pb::AuthUserRevokeRoleRequest { name: "app".to_owned(), role: "app".to_owned() };
    auth.user_revoke_role(with(&root, revoke)?).await?;
    refused(kv.put(with(&app, put("app/key"))?).await, denied, text)?;
    let delete = || pb::AuthUserDeleteRequest { name: "root".to_owned() };
    refused(auth.user_delete(with(&root, delete())?).await, Code::InvalidArgument, "invalid auth management")?;
    ensure!(auth.auth_status(with(&app, pb::AuthStatusRequest {})?).await?.get_ref().enabled);

    auth.auth_disable(with(&root, pb::AuthDisableRequest {})?).await?;
    auth.user_delete(delete()).await?;
    auth.role_delete(pb::AuthRoleDeleteRequest { role: "app".to_owned() }).await?;
    ensure!(auth.user_list(pb::AuthUserListRequest {}).await?.get_ref().users == ["app", "certified"]);
    ensure!(auth.role_list(pb::AuthRoleListRequest {}).await?.get_ref().roles.is_empty());
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_in_use_outlives_a_later_one_that_is_idle() -> Result<()> {
    let cluster = Cluster::start(&super::port::alone()?.node("n1", &["--token-lifetime", "3s"])).await?;
    let mut auth = AuthClient::new(cluster.etcd_channel("n1"));
    set_up(&mut auth).await?;
    let busy = auth.authenticate(login("app")).await?.into_inner().token;
    let idle = auth.authenticate(login("root")).await?.into_inner().token;

    let issued = std::time::Instant::now();
    cluster_tests::wait::until("the end of both lifetimes", async || {
        let is_over = issued.elapsed().as_millis() > 3_100;
        auth.auth_status(with(&busy, pb::AuthStatusRequest {})?).await?;
        Ok(is_over.then_some(()))
    })
    .await?;
    refused(
        auth.auth_status(with(&idle, pb::AuthStatusRequest {})?).await,
        Code::Unauthenticated,
        "invalid auth token",
    )?;
    cluster.finish().await
}
