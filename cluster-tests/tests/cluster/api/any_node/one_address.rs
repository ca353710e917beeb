//! A client reaches one standby, and none of the addresses that the members advertise.

use understudy_api::forwarding::{MEMBER_HEADER, THE_PRIMARY};
use understudy_api::v1::cluster_client::ClusterClient;
use understudy_client::Security;

use super::*;

fn for_member<T>(name: &str, message: T) -> Result<Request<T>> {
    let mut request = Request::new(message);
    request.metadata_mut().insert(MEMBER_HEADER, name.parse()?);
    Ok(request)
}

#[tokio::test(flavor = "multi_thread")]
async fn applications_and_operators_need_only_one_address() -> Result<()> {
    let mut options = Options::default();
    for (name, port) in ["n1", "n2", "n3"].into_iter().zip(ports::free(3)?) {
        options = options.node(name, &["--advertise", &format!("127.0.0.1:{port}")]);
    }
    let (mut cluster, certificates) = Cluster::start_with_tls(&options).await?;
    let primary = cluster.wait_settled().await?;
    let standbys: Vec<String> = cluster.names().into_iter().filter(|name| *name != primary).collect();
    let [gateway, other] = &standbys[..] else { bail!("not two standbys") };

    let security = Security::new().ca(certificates.ca_file()).password("admin", "a long password");
    let admin = Client::connect_with([cluster.address(gateway)], Default::default(), security).await?;
    for (name, password, role) in [("admin", "a long password", "admin"), ("app", "", "readwrite")] {
        let roles = vec![role.to_owned()];
        admin
            .add_user(v1::AddUserRequest { name: name.into(), password: password.into(), roles, ..Default::default() })
            .await?;
    }
    admin.enable_access(true).await?;

    admin.put("k", "1").await?;
    assert_eq!(admin.replication().await?.primary, primary);
    ensure!(admin.list_slots().await?.slots.is_empty());

    // The member checks the client, and not the node that relays.
    let stub =
        |user| anyhow::Ok(ClusterClient::new(steps::channel(&certificates.dialer(user)?, cluster.address(gateway))?));
    let status = stub(Some("app"))?.status(for_member(THE_PRIMARY, v1::StatusRequest {})?).await?;
    assert_eq!(status.into_inner().answered_by, primary);
    for (user, member, reason) in [
        (None, other.as_str(), Reason::Unauthenticated),
        (Some("app"), other.as_str(), Reason::PermissionDenied),
        (Some("admin"), "stranger", Reason::NotReady),
    ] {
        expect_refusal("a stop", stub(user)?.stop(for_member(member, v1::StopRequest::default())?).await, reason)?;
    }

    assert_eq!(admin.switchover(Some(other.clone())).await?.to, *other);
    admin.put("k", "2").await?;
    cluster.wait_settled().await?;

    admin.stop_and_wait(other, v1::StopMode::Fast, false, WAIT_MAX).await?;
    ensure!(cluster.wait_exit(other).await?.success());
    assert_eq!(admin.get("k").await?.found.context("the key")?.value, "2");
    cluster.finish().await
}
