//! The requests and answers of a stream of watches.

use understudy_etcd_api::authpb::{Permission, permission};
use understudy_etcd_api::etcdserverpb::auth_client::AuthClient;
use understudy_etcd_api::etcdserverpb::watch_create_request::FilterType;
use understudy_etcd_api::mvccpb::Event;

use super::*;

/// For example `Put a=2 v2 (was 1)`.
fn shown(event: &Event) -> String {
    let text = |bytes: &Bytes| String::from_utf8_lossy(bytes).into_owned();
    let kv = event.kv.clone().unwrap_or_default();
    let previous = event.prev_kv.as_ref().map(|kv| format!(" (was {})", text(&kv.value))).unwrap_or_default();
    format!("{:?} {}={} v{}{previous}", event.r#type(), text(&kv.key), text(&kv.value), kv.version)
}

/// Checks that the next events are exactly these, each with its watch and its revision. The watches may take turns.
async fn expect(watches: &mut Watches, expected: &[(i64, i64, &str)]) -> Result<()> {
    let mut found = Vec::new();
    while found.len() < expected.len() {
        let answer = watches.next().await?;
        ensure!(!answer.events.is_empty(), "{answer:?}");
        let of_event =
            |event: &Event| (answer.watch_id, event.kv.as_ref().map_or(0, |kv| kv.mod_revision), shown(event));
        found.extend(answer.events.iter().map(of_event));
    }
    found.sort_by_key(|(id, ..)| *id);
    let found: Vec<_> = found.iter().map(|(id, revision, text)| (*id, *revision, text.as_str())).collect();
    ensure!(found == expected, "{found:?} instead of {expected:?}");
    Ok(())
}

pub async fn script(node: &Node) -> Result<()> {
    let mut watches = node.watches().await?;
    let [first, second] = [node.put("w/a", "1", 0).await?, node.put("w/a", "2", 0).await?];

    let only_deletes = vec![FilterType::Noput.into()];
    let chosen = pb::WatchCreateRequest { watch_id: 1, filters: only_deletes, ..keys("w/", "w0") };
    ensure!(watches.create(chosen.clone()).await?.watch_id == 1);
    ensure!(refusal(&watches.create(chosen).await?) == Some("mvcc: duplicate watch ID provided on the WatchStream"));
    let created = watches.create(keys("w/b", "")).await?;
    ensure!(created.watch_id == 0 && revision(created.header) >= second, "{created:?}");
    let earlier = pb::WatchCreateRequest { start_revision: first, prev_kv: true, ..keys("w/a", "") };
    ensure!(watches.create(earlier).await?.watch_id == 2);
    expect(&mut watches, &[(2, first, "Put w/a=1 v1"), (2, second, "Put w/a=2 v2 (was 1)")]).await?;
    let far_ahead = pb::WatchCreateRequest { start_revision: i64::MAX, ..keys("w/", "w0") };
    ensure!(watches.create(far_ahead).await?.watch_id == 3);

    let (put, deleted) = (node.put("w/b", "1", 0).await?, node.delete("w/", "w0").await?);
    let expected = [
        (0, put, "Put w/b=1 v1"),
        (0, deleted, "Delete w/b= v0"),
        (1, deleted, "Delete w/a= v0"),
        (1, deleted, "Delete w/b= v0"),
        (2, deleted, "Delete w/a= v0 (was 2)"),
    ];
    expect(&mut watches, &expected).await?;

    for watch_id in [77, 0, 3] {
        watches.send(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id }))?;
    }
    for watch_id in [0, 3] {
        let answer = watches.next().await?;
        ensure!(answer.canceled && !answer.created && answer.watch_id == watch_id, "{answer:?}");
    }
    let unwatched = node.put("w/b", "2", 0).await?;
    // The standby has the put once it has created a watch.
    watches.create(keys("w/quiet", "")).await?;
    watches.send(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}))?;
    let progress = watches.next().await?;
    ensure!(progress.watch_id == -1 && revision(progress.header) >= unwatched, "{progress:?}");

    watches.requests.close_channel();
    let after_last_request = node.put("w/a", "3", 0).await?;
    expect(&mut watches, &[(2, after_last_request, "Put w/a=3 v1")]).await?;
    fragments(node).await
}

async fn fragments(node: &Node) -> Result<()> {
    for key in ["f/a", "f/b", "f/c", "f/d", "f/e"] {
        node.put(key, vec![0; 700 << 10], 0).await?;
    }
    let mut watches = node.watches().await?;
    watches.create(pb::WatchCreateRequest { prev_kv: true, fragment: true, ..keys("f/", "f0") }).await?;
    node.delete("f/", "f0").await?;
    for (count, is_followed) in [(2, true), (2, true), (1, false)] {
        let answer = watches.next().await?;
        ensure!(answer.fragment == is_followed && answer.events.len() == count && answer.events[0].prev_kv.is_some());
    }
    Ok(())
}

pub async fn compaction(node: &Node) -> Result<()> {
    let floor = node.put("c", "1", 0).await?;
    node.kv().compact(pb::CompactionRequest { revision: floor, physical: true }).await?;
    // After this read, a standby has the compaction.
    node.get("c").await?;
    let mut watches = node.watches().await?;
    let from = |start_revision| pb::WatchCreateRequest { start_revision, ..keys("c", "") };
    ensure!(!watches.create(from(floor - 1)).await?.canceled);
    let ended = watches.next().await?;
    ensure!(ended.canceled && ended.watch_id == 0 && ended.compact_revision == floor, "{ended:?}");
    watches.create(from(floor)).await?;
    expect(&mut watches, &[(1, floor, "Put c=1 v1")]).await
}

/// Turns access control on.
pub async fn access(node: &Node) -> Result<()> {
    let mut auth = AuthClient::new(node.0.clone());
    for name in ["root", "app"].map(String::from) {
        auth.user_add(pb::AuthUserAddRequest { name: name.clone(), password: "secret".into(), ..Default::default() })
            .await?;
        auth.role_add(pb::AuthRoleAddRequest { name: name.clone() }).await?;
        auth.user_grant_role(pb::AuthUserGrantRoleRequest { user: name.clone(), role: name }).await?;
    }
    let perm = Permission { perm_type: permission::Type::Read.into(), key: "mine".into(), range_end: Bytes::new() };
    auth.role_grant_permission(pb::AuthRoleGrantPermissionRequest { name: "app".into(), perm: Some(perm) }).await?;
    auth.auth_enable(pb::AuthEnableRequest {}).await?;
    let mut token_of = async |name: &str| {
        let login = pb::AuthenticateRequest { name: name.into(), password: "secret".into() };
        anyhow::Ok(auth.authenticate(login).await?.into_inner().token)
    };
    let (root, app) = (token_of("root").await?, token_of("app").await?);

    let (requests, sent) = mpsc::unbounded();
    let answers = WatchClient::new(node.0.clone()).watch(with_token(&app, sent)?).await?.into_inner();
    let mut watches = Watches { requests, answers };
    let denied = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";
    ensure!(refusal(&watches.create(keys("mine", "minf")).await?) == Some(denied));
    ensure!(!watches.create(keys("mine", "")).await?.canceled);
    let revocation = pb::AuthUserRevokeRoleRequest { name: "app".into(), role: "app".into() };
    auth.user_revoke_role(with_token(&root, revocation)?).await?;
    let ended = watches.next().await?;
    ensure!(ended.canceled && ended.watch_id == 0 && ended.cancel_reason == denied, "{ended:?}");
    auth.auth_disable(with_token(&root, pb::AuthDisableRequest {})?).await?;
    Ok(())
}

/// INV-RIGHTS. Needs the users of [`access`], and a short `token_lifetime`.
pub async fn expired_token(node: &Node) -> Result<()> {
    let mut auth = AuthClient::new(node.0.clone());
    auth.auth_enable(pb::AuthEnableRequest {}).await?;
    let login = pb::AuthenticateRequest { name: "root".into(), password: "secret".into() };
    let old = auth.authenticate(login.clone()).await?.into_inner().token;
    let (requests, sent) = mpsc::unbounded();
    let answers = WatchClient::new(node.0.clone()).watch(with_token(&old, sent)?).await?.into_inner();
    let mut watches = Watches { requests, answers };
    ensure!(!watches.create(keys("running", "")).await?.canceled);

    let expiry = async {
        let mut polls = tokio::time::interval(std::time::Duration::from_millis(100));
        while auth.user_list(with_token(&old, pb::AuthUserListRequest {})?).await.is_ok() {
            polls.tick().await;
        }
        anyhow::Ok(())
    };
    timeout(WAIT_MAX, expiry).await??;
    let expired = "rpc error: code = Unauthenticated desc = etcdserver: invalid auth token";
    ensure!(refusal(&watches.create(keys("late", "")).await?) == Some(expired));

    let new = auth.authenticate(login.clone()).await?.into_inner().token;
    let put = pb::PutRequest { key: "running".into(), value: "1".into(), ..Default::default() };
    let written = revision(node.kv().put(with_token(&new, put)?).await?.into_inner().header);
    expect(&mut watches, &[(0, written, "Put running=1 v1")]).await?;

    let last = auth.authenticate(login).await?.into_inner().token;
    auth.auth_disable(with_token(&last, pb::AuthDisableRequest {})?).await?;
    Ok(())
}

fn with_token<T>(token: &str, message: T) -> Result<tonic::Request<T>> {
    let mut request = tonic::Request::new(message);
    request.metadata_mut().insert("token", token.parse()?);
    Ok(request)
}
