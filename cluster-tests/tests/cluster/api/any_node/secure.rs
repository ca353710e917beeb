//! Forwarding with users and TLS (INV-ACCESS).

use std::io;
use std::net::SocketAddr;

use futures::FutureExt;
use futures::future::BoxFuture;
use tonic::transport::Uri;
use understudy_api::internal::{Forwarded, Forwarder};
use understudy_client::Security;
use understudy_net::tls::{ClientTls, TlsFiles};
use understudy_net::transport::{SocketOptions, Tcp};
use understudy_net::{ByteStream, Listener, Transport};

use super::*;

const HOST_RULES: &str = "hostssl admin all cert\nhostssl app 127.0.0.2 cert-password\n";

/// Connects from 127.0.0.2, whereas the members connect from 127.0.0.1.
#[derive(Debug)]
struct OtherAddress;

impl Transport for OtherAddress {
    fn connect(&self, address: Uri, _: SocketOptions) -> BoxFuture<'static, io::Result<Box<dyn ByteStream>>> {
        async move {
            let socket = tokio::net::TcpSocket::new_v4()?;
            socket.bind(([127, 0, 0, 2], 0).into())?;
            let port = address.port_u16().unwrap_or_default();
            Ok(Box::new(socket.connect(([127, 0, 0, 1], port).into()).await?) as Box<dyn ByteStream>)
        }
        .boxed()
    }

    fn bind(&self, address: SocketAddr) -> BoxFuture<'static, io::Result<Box<dyn Listener>>> {
        Tcp.bind(address)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_primary_checks_the_client_and_not_the_member() -> Result<()> {
    let (cluster, certificates) = Cluster::start_with_tls(&Options::default()).await?;
    let (cert, key) = certificates.user("admin")?;
    let security = Security::new().ca(certificates.ca_file()).certificate(cert, key);
    let admin = Client::connect_with(cluster.endpoints(), Default::default(), security).await?;
    let grants = vec![v1::Grant { start: "a".into(), end: "b".into(), read: true, write: true }];
    admin.add_role(v1::AddRoleRequest { name: "app".into(), grants }).await?;
    for (name, password) in [("admin", ""), ("app", "password of app")] {
        let (name, roles) = (name.to_owned(), vec![name.to_owned()]);
        admin.add_user(v1::AddUserRequest { name, password: password.into(), roles, ..Default::default() }).await?;
    }
    let token = admin.login("app", "password of app").await?.token;
    admin.set_host_rules(HOST_RULES).await?;
    admin.enable_access(true).await?;
    let primary = cluster.wait_settled().await?;
    let standby = cluster.names().into_iter().find(|name| *name != primary).context("a standby")?;

    let from_other_address = |user: Option<&str>| {
        let (cert, key) = user.map(|user| certificates.user(user)).transpose()?.unzip();
        let tls = ClientTls::load(TlsFiles { cert, key, ca: Some(certificates.ca_file()), crl: None })?;
        let dialer = Dialer::over(Arc::new(OtherAddress)).with_client_tls(tls);
        anyhow::Ok(KvClient::new(steps::channel(&dialer, cluster.address(&standby))?))
    };
    let (mut app, mut nobody) = (from_other_address(Some("app"))?, from_other_address(None)?);
    assert_eq!(app.commit(put("a1")).await?.into_inner().node_name, primary);
    ensure!(app.get(get("a1")).await?.into_inner().value.is_some());
    expect_refusal("a key of others", app.commit(put("z")).await, Reason::PermissionDenied)?;
    expect_refusal("a read of others", app.get(get("z")).await, Reason::PermissionDenied)?;
    expect_refusal("no user", nobody.commit(put("a1")).await, Reason::Unauthenticated)?;
    let mut with_token = Request::new(put("a2"));
    with_token.metadata_mut().insert("authorization", format!("Bearer {token}").parse()?);
    nobody.commit(with_token).await?;

    // Only the peer port reads who the client is, and it admits no user's certificate.
    let status = cluster.client(&standby, WAIT_MAX).status().await?;
    let member = status.members.iter().find(|member| member.name == standby).context("the standby")?;
    let hex = |id: &str| u64::from_str_radix(id, 16);
    let forwarder =
        Forwarder { system_id: hex(&status.system_id)?, node_id: hex(&member.node_id)?, timeline: status.timeline };
    let as_admin = || {
        let (address, certified) = ("127.0.0.1".to_owned(), "admin".to_owned());
        let mut request = Request::new(put("z"));
        let claim = Forwarded { forwarder: Some(forwarder), address, certified, is_tls: true, ..Default::default() };
        claim.insert_into(request.metadata_mut());
        request
    };
    expect_refusal("a claim of a client", app.commit(as_admin()).await, Reason::PermissionDenied)?;
    let peer_port = |dialer| anyhow::Ok(KvClient::new(steps::channel(&dialer, cluster.peer_address(&primary))?));
    ensure!(peer_port(certificates.dialer(Some("app"))?)?.commit(as_admin()).await.is_err());
    certificates.issue_node("stranger")?;
    ensure!(peer_port(certificates.member_dialer("stranger")?)?.commit(as_admin()).await.is_err());
    ensure!(admin.get("z").await?.found.is_none());
    peer_port(certificates.member_dialer(&standby)?)?.commit(as_admin()).await?;

    let limit = v1::ChangeUserRequest { name: "app".into(), bytes_per_second: Some(1), ..Default::default() };
    admin.change_user(limit).await?;
    app.commit(put(&"a".repeat(1_000))).await?;
    expect_refusal("beyond the limit", app.commit(put("a1")).await, Reason::RateLimited)?;

    let is_audited =
        |line: &str| ["audit", "app", "127.0.0.2", "PERMISSION_DENIED"].iter().all(|word| line.contains(word));
    cluster
        .wait_for("the audit log of the primary", WAIT_MAX, |_| {
            cluster.log(&primary).lines().find(|line| is_audited(line)).map(drop)
        })
        .await?;
    cluster.finish().await
}

/// INV-WAIT holds on both nodes of a forwarded call, although all clients share the connection between the two.
#[tokio::test(flavor = "multi_thread")]
async fn forwarded_calls_beyond_the_memory_of_the_primary_wait() -> Result<()> {
    // Together they exceed the 32 MiB that the primary has for large requests.
    const CLIENTS: usize = 48;
    const VALUE_BYTES: usize = 900 << 10;

    let options = Options { names: vec!["n1".to_owned(), "n2".to_owned()], ..Options::default() };
    let options =
        options.node("n1", &["--memory", "384MiB"]).node("n2", &["--memory", "2GiB", "--failover-priority", "0"]);
    let (cluster, certificates) = Cluster::start_with_tls(&options).await?;
    let dialer = certificates.dialer(None)?;
    let connect = || steps::channel(&dialer, cluster.address("n2"));
    let mut leases = LeasesClient::new(connect()?);
    let ttl = Some(understudy_api::convert::duration_message(Duration::from_secs(60)));
    let lease = leases.grant(v1::GrantLeaseRequest { ttl, ..Default::default() }).await?.into_inner().lease;

    let write_and_read = async |number: usize| {
        let mut kv = KvClient::new(connect()?);
        let key = format!("large/{number}");
        let value = vec![b'v'; VALUE_BYTES];
        let commit = put_request(cluster_tests::node_client::random_request_id(), key.as_bytes(), &value);
        assert_eq!(kv.commit(commit).await?.into_inner().node_name, "n1");

        leases.clone().keep_alive(v1::KeepAliveRequest { lease }).await?;
        ensure!(kv.get(get(&key)).await?.into_inner().value.is_some_and(|read| read == value));
        anyhow::Ok(())
    };
    futures::future::try_join_all((0..CLIENTS).map(write_and_read)).await?;
    cluster.finish().await
}
