//! The etcd port itself: the JSON gateway, bad input, TLS and users, and the services about the cluster.

use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, Options, WAIT_MAX};
use cluster_tests::etcd;
use cluster_tests::process::memory_bytes;
use futures::{FutureExt, stream};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, Command};
use tokio::time::timeout;
use tonic::{Code, Request};
use understudy_api::v1;
use understudy_client::{Client, Security};
use understudy_etcd_api::etcdserverpb as pb;
use understudy_etcd_api::etcdserverpb::cluster_client::ClusterClient;
use understudy_etcd_api::etcdserverpb::kv_client::KvClient;
use understudy_etcd_api::etcdserverpb::maintenance_client::MaintenanceClient;
use understudy_etcd_api::etcdserverpb::watch_client::WatchClient;
use understudy_net::Dialer;

use crate::backup::recovery::understudy;
use crate::steps::channel;

const TOO_LARGE: &str = "etcdserver: request is too large";
const TOO_MANY: &str = "etcdserver: too many operations in txn request";
/// The key `a`.
const KEY: &str = r#"{"key":"YQ=="}"#;

/// An HTTP client of one etcd port.
#[derive(Clone)]
pub struct Curl {
    url: String,
    arguments: Vec<String>,
}

impl Curl {
    pub fn new(url: String) -> Self {
        Self { url, arguments: Vec::new() }
    }

    fn with(&self, more: &[&str]) -> Self {
        let arguments = self.arguments.iter().cloned().chain(more.iter().map(ToString::to_string)).collect();
        Self { url: self.url.clone(), arguments }
    }

    /// Sends a GET if there is no body.
    async fn start(&self, path: &str, body: Option<&[u8]>) -> Result<Child> {
        let mut curl = Command::new("curl");
        curl.args(["--silent", "--no-buffer", "--noproxy", "*", "--write-out", "%{http_code}"]).args(&self.arguments);
        curl.args(body.map(|_| ["--data-binary", "@-"]).into_iter().flatten()).arg(format!("{}{path}", self.url));
        let curl = curl.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
        let mut child = curl.spawn().context("cannot run curl")?;
        child.stdin.take().context("no input")?.write_all(body.unwrap_or_default()).await?;
        Ok(child)
    }

    /// Returns the HTTP status and the text.
    pub async fn send(&self, path: &str, body: Option<&[u8]>) -> Result<(u16, String)> {
        let output = timeout(WAIT_MAX, self.start(path, body).await?.wait_with_output()).await??;
        let output = String::from_utf8_lossy(&output.stdout);
        let (text, status) = output.split_at_checked(output.len().wrapping_sub(3)).context("no status")?;
        Ok((status.parse()?, text.to_owned()))
    }

    pub async fn json(&self, path: &str, body: Option<&str>, expected: u16) -> Result<Value> {
        let (status, text) = self.send(path, body.map(str::as_bytes)).await?;
        ensure!(status == expected, "{path} answers {status} instead of {expected}: {text}");
        serde_json::from_str(&text).with_context(|| format!("{path}: {text}"))
    }

    async fn post(&self, path: &str, body: &str) -> Result<Value> {
        self.json(path, Some(body), 200).await
    }

    async fn expect_error(&self, path: &str, body: &str, status: u16, code: Code, text: &str) -> Result<()> {
        let answer = self.json(path, Some(body), status).await?;
        let has_text = answer["error"].as_str().is_some_and(|error| error.contains(text));
        ensure!(has_text && answer["message"] == answer["error"] && answer["code"] == i32::from(code), "{answer}");
        Ok(())
    }
}

pub fn alone() -> Result<Options> {
    Options { names: vec!["n1".to_owned()], ..Options::default() }.etcd()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_gateway_answers_as_that_of_etcd() -> Result<()> {
    let mut cluster = Cluster::start(&alone()?).await?;
    let http = Curl::new(cluster.etcd_url("n1"));
    ensure!(http.json("/version", None, 200).await? == json!({ "etcdserver": "3.5.30", "etcdcluster": "3.5.0" }));
    ensure!(http.json("/health", None, 200).await?["health"] == "true");

    let id = http.post("/v3/lease/grant", r#"{"TTL":600}"#).await?["ID"].clone();
    let put = json!({ "key": "YQ==", "value": "MQ==", "lease": id });
    let txn = json!({
        "compare": [{ "key": "YQ==", "target": "CREATE", "create_revision": 0 }],
        "success": [{ "request_put": put }],
    });
    let written = http.post("/v3/kv/txn", &txn.to_string()).await?;
    let revision = &written["header"]["revision"];
    ensure!(written["succeeded"] == true && revision.is_string() && id.is_string(), "{written}");
    ensure!(http.post("/v3/kv/txn", &txn.to_string()).await?.get("succeeded").is_none());
    let stored = json!({
        "key": "YQ==", "value": "MQ==", "lease": id, "create_revision": revision, "mod_revision": revision, "version": "1",
    });
    for (http, prefix) in [(&http, "v3"), (&http, "v3beta"), (&http.with(&["--http2-prior-knowledge"]), "v3")] {
        let range = http.post(&format!("/{prefix}/kv/range"), KEY).await?;
        ensure!(range["kvs"] == json!([stored]) && range["count"] == "1", "{range}");
    }

    let twice = json!({ "ID": id }).to_string().repeat(2);
    let (_, lines) = http.send("/v3/lease/keepalive", Some(twice.as_bytes())).await?;
    let lines = lines.lines().map(serde_json::from_str).collect::<Result<Vec<Value>, _>>()?;
    ensure!(lines.len() == 2 && lines.iter().all(|line| line["result"]["TTL"] == "600"), "{lines:?}");

    let create = json!({ "create_request": { "key": "YQ==", "start_revision": revision, "filters": [] } });
    let mut watch = http.start("/v3/watch", Some(create.to_string().as_bytes())).await?;
    let mut lines = BufReader::new(watch.stdout.take().context("no output")?).lines();
    let mut next = async || -> Result<Value> {
        Ok(serde_json::from_str(&timeout(WAIT_MAX, lines.next_line()).await??.context("the stream has ended")?)?)
    };
    ensure!(next().await?["result"]["created"] == true);
    ensure!(next().await?["result"]["events"] == json!([{ "kv": stored }]));
    http.post("/v3/kv/lease/revoke", &json!({ "ID": id }).to_string()).await?;
    ensure!(next().await?["result"]["events"][0]["type"] == "DELETE");

    let put = put.to_string();
    http.expect_error("/v3/kv/put", &put, 404, Code::NotFound, "etcdserver: requested lease not found").await?;
    http.expect_error("/v3/kv/put", "", 400, Code::InvalidArgument, "etcdserver: key is not provided").await?;
    http.expect_error("/v3/cluster/member/add", "{}", 501, Code::Unimplemented, "understudy members add").await?;
    http.expect_error("/v3/maintenance/downgrade", "{}", 501, Code::Unimplemented, "understudy restore").await?;
    http.expect_error("/v2/keys", "{}", 404, Code::NotFound, "/v3").await?;
    let from_page = http.with(&["--header", "Origin: http://page.test"]);
    from_page.expect_error("/v3/kv/put", KEY, 403, Code::PermissionDenied, "Origin").await?;
    http.json("/v3/kv/range", None, 405).await?;

    // A smart stop waits for requests, but not for streams.
    understudy(&["stop", "n1", "--mode", "smart", "--force", "--endpoints", cluster.address("n1")]).await?;
    let end = next().await?;
    ensure!(end["error"]["grpc_code"] == i32::from(Code::Unavailable) && end["error"]["http_code"] == 503, "{end}");
    ensure!(cluster.wait_exit("n1").await?.success());
    cluster.finish().await
}

/// A protobuf field with a length.
fn field(number: u8, content: &[u8]) -> Vec<u8> {
    let mut bytes = vec![number << 3 | 2];
    prost::encoding::encode_varint(content.len() as u64, &mut bytes);
    [bytes, content.to_vec()].concat()
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_input_gets_the_errors_of_etcd() -> Result<()> {
    let cluster = Cluster::start(&alone()?.node("n1", &["--memory", "384MiB"])).await?;
    let http = Curl::new(cluster.etcd_url("n1"));
    let put = |chars: usize| format!(r#"{{"key":"YQ==","value":"{}"}}"#, "A".repeat(chars));
    let operations = |count: usize| format!(r#"{{"success":[{}]}}"#, vec!["{}"; count].join(","));
    for (path, body, text) in [
        ("/v3/kv/put", "key=a".to_owned(), "JSON"),
        ("/v3/kv/put", r#"{"key":"YQ=="#.to_owned(), "JSON"),
        ("/v3/kv/put", r#"{"key":7}"#.to_owned(), "JSON"),
        ("/v3/kv/range", r#"{"key":"YQ==","limit":"99999999999999999999"}"#.to_owned(), "JSON"),
        ("/v3/kv/txn", r#"{"success":[{"request_txn":"#.repeat(100_000), TOO_MANY),
        ("/v3/kv/txn", operations(15_000), TOO_MANY),
        ("/v3/kv/txn", operations(1_000_000), TOO_MANY),
        ("/v3/kv/put", put(6 << 20), TOO_LARGE),
        ("/v3/kv/put", put(20 << 20), TOO_LARGE),
        ("/v3/auth/authenticate", put(1 << 20), TOO_LARGE),
    ] {
        let context = body.chars().take(60).collect::<String>();
        http.expect_error(path, &body, 400, Code::InvalidArgument, text).await.context(context)?;
    }
    let broken = http.json("/v3/watch", Some("{nonsense}"), 400).await?;
    ensure!(broken["error"]["grpc_code"] == i32::from(Code::InvalidArgument), "{broken}");

    let grpc = http.with(&["--http2-prior-knowledge", "--header", "content-type: application/grpc", "--include"]);
    let framed = |length: usize, message: &[u8]| [&[0][..], &(length as u32).to_be_bytes(), message].concat();
    let whole = |message: &[u8]| framed(message.len(), message);
    let deep = (0..2_000).fold(Vec::new(), |inner, _| field(2, &field(4, &inner)));
    for (body, code, text) in [
        (whole(b"\x0a\xff\xff\xff"), Code::Internal, "decode"),
        (framed(100, b"\x0a\x00"), Code::Internal, ""),
        (framed(1 << 30, b""), Code::InvalidArgument, TOO_LARGE),
        (whole(&deep), Code::InvalidArgument, TOO_MANY),
        (whole(&field(2, b"").repeat(1 << 20)), Code::InvalidArgument, TOO_MANY),
    ] {
        let (_, head) = grpc.send("/etcdserverpb.KV/Txn", Some(&body)).await?;
        let has_code = head.contains(&format!("grpc-status: {}\r", i32::from(code)));
        ensure!(has_code && head.replace("%20", " ").contains(text), "expected {text}: {head}");
    }

    http.post("/v3/kv/put", &put(1 << 20)).await?;
    let value = http.post("/v3/kv/range", KEY).await?["kvs"][0]["value"].take();
    ensure!(value.as_str().is_some_and(|value| value.len() == 1 << 20));
    let peak = memory_bytes(cluster.process_ids()["n1"], "VmHWM")?;
    ensure!(peak < 384 << 20, "the server has used {} MiB", peak >> 20);
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_port_has_the_tls_and_the_users_of_the_client_port() -> Result<()> {
    let (cluster, certificates) = Cluster::start_with_tls(&alone()?).await?;
    let (cert, key) = certificates.user("admin")?;
    let security = Security::new().ca(certificates.ca_file()).certificate(&cert, &key);
    let admin = Client::connect_with(cluster.endpoints(), Default::default(), security).await?;
    for name in ["admin", "readonly"] {
        let (name, roles) = (name.to_owned(), vec![name.to_owned()]);
        admin
            .add_user(v1::AddUserRequest { name, password: "a secret".to_owned(), roles, ..Default::default() })
            .await?;
    }
    let roles = vec!["readwrite".to_owned()];
    admin.add_user(v1::AddUserRequest { name: "system:apiserver".to_owned(), roles, ..Default::default() }).await?;
    admin.enable_access(true).await?;

    let plain = Curl::new(cluster.etcd_url("n1"));
    for path in ["/v3/kv/range", "/version"] {
        plain.expect_error(path, KEY, 401, Code::Unauthenticated, "requires TLS").await?;
    }
    let url = format!("https://{}", cluster.etcd_address("n1"));
    let stranger = Curl::new(url.clone()).with(&["--http1.1", "--cacert", &certificates.ca_file().to_string_lossy()]);
    stranger.json("/health", None, 200).await?;
    let (_, public) = stranger.send("/metrics", None).await?;
    ensure!(public.contains("\netcd_server_has_leader 1") && !public.contains("etcd_mvcc"), "{public}");
    for (user, expected) in [("admin:a secret", 200), ("readonly:a secret", 403), ("nobody:wrong", 401)] {
        let (status, text) = stranger.with(&["--user", user]).send("/metrics", None).await?;
        ensure!(status == expected && text.contains("etcd_mvcc") == (status == 200), "{user}: {status} {text}");
    }
    let member = stranger.post("/v3/cluster/member/list", "{}").await?["members"][0].take();
    ensure!(member["clientURLs"] == json!([url]) && member.get("peerURLs").is_none(), "{member}");
    for path in ["/v3/kv/range", "/v3/maintenance/status", "/v3/lease/grant", "/v3/auth/user/list"] {
        stranger.expect_error(path, "{}", 400, Code::InvalidArgument, "etcdserver: user name is empty").await?;
    }
    let forged = stranger.with(&["--header", "authorization: forged"]);
    forged.expect_error("/v3/kv/range", KEY, 401, Code::Unauthenticated, "etcdserver: invalid auth token").await?;

    let login = stranger.post("/v3/auth/authenticate", r#"{"name":"readonly","password":"a secret"}"#).await?;
    let token = login["token"].as_str().context("no token")?;
    for header in ["authorization: ", "authorization: Bearer ", "grpc-metadata-token: "] {
        stranger.with(&["--header", &format!("{header}{token}")]).post("/v3/kv/range", KEY).await?;
    }
    let reader = stranger.with(&["--header", &format!("authorization: {token}")]);
    for path in ["kv/put", "maintenance/hashkv", "maintenance/defragment", "maintenance/transfer-leadership"] {
        reader.expect_error(&format!("/v3/{path}"), KEY, 403, Code::PermissionDenied, "permission denied").await?;
    }
    let certified = stranger.with(&["--cert", &cert.to_string_lossy(), "--key", &key.to_string_lossy()]);
    certified.post("/v3/kv/put", KEY).await?;
    ensure!(certified.send("/metrics", None).await?.1.contains("etcd_mvcc"));
    for (scraper, token, expected) in [
        (&certified, "eyJ.e30.c2ln", (200, true)),
        (&stranger, "eyJ.e30.c2ln", (200, false)),
        (&stranger, "ust1.e30.c2ln", (401, false)),
    ] {
        let (status, text) = scraper.with(&["--oauth2-bearer", token]).send("/metrics", None).await?;
        ensure!((status, text.contains("etcd_mvcc")) == expected, "{token}: {status} {text}");
    }

    let put = pb::PutRequest { key: "b".into(), ..Default::default() };
    for (user, expected) in [
        (Some("admin"), Code::Ok),
        (Some("system:apiserver"), Code::Ok),
        (Some("other"), Code::PermissionDenied),
        (None, Code::InvalidArgument),
    ] {
        let answer =
            KvClient::new(channel(&certificates.dialer(user)?, cluster.etcd_address("n1"))?).put(put.clone()).await;
        ensure!(answer.as_ref().map_or_else(tonic::Status::code, |_| Code::Ok) == expected, "{user:?}: {answer:?}");
    }
    ensure!(!cluster.log("n1").contains(token), "the log contains the token");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn one_connection_takes_streams_until_the_node_refuses_them() -> Result<()> {
    let cluster = Cluster::start(&alone()?.node("n1", &["--memory", "384MiB"])).await?;
    let connection = cluster.etcd_channel("n1");
    let mut watches = WatchClient::new(connection.clone());
    let mut open = Vec::new();
    let refusal = loop {
        match timeout(WAIT_MAX, watches.watch(stream::pending::<pb::WatchRequest>())).await? {
            Ok(stream) => open.push(stream),
            Err(status) => break status,
        }
    };
    assert_eq!((open.len(), refusal.message()), (2_048, "etcdserver: too many requests"));

    let range = pb::RangeRequest { key: "a".into(), ..Default::default() };
    timeout(WAIT_MAX, KvClient::new(connection).range(range)).await??;
    cluster.finish().await
}

fn needing_leader<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("hasleader", "true".try_into().expect("a valid value"));
    request
}

#[tokio::test(flavor = "multi_thread")]
async fn the_primary_is_the_leader_of_the_members() -> Result<()> {
    let mut cluster = etcd::cluster().await?;
    let primary = cluster.wait_settled().await?;
    let standby = cluster.names().into_iter().find(|name| *name != primary).context("no standby")?;
    let [first, next] = [&primary, &standby].map(|name| channel(&Dialer::default(), cluster.etcd_address(name)));
    let (first, next) = (first?, next?);
    cluster.wait_for_etcd_urls().await?;
    let mut members =
        ClusterClient::new(next.clone()).member_list(pb::MemberListRequest::default()).await?.into_inner().members;
    members.sort_by(|one, other| one.name.cmp(&other.name));
    let urls: Vec<String> = members.iter().flat_map(|member| member.client_ur_ls.clone()).collect();
    ensure!(urls == cluster.etcd_urls(), "{members:?}");
    let id =
        |name: &str| members.iter().find(|member| member.name == name).map(|member| member.id).context("no member");

    let (mut of_first, mut of_next) = (MaintenanceClient::new(first), MaintenanceClient::new(next.clone()));
    let mut kv = KvClient::new(next.clone());
    let mut hashes = Vec::new();
    for value in ["1", "2"] {
        let put = pb::PutRequest { key: "a".into(), value: value.into(), ..Default::default() };
        let revision = kv.put(put).await?.into_inner().header.context("no header")?.revision;
        hashes.push((revision, of_first.hash_kv(pb::HashKvRequest { revision }).await?.into_inner().hash));
    }
    ensure!(hashes[0].1 != hashes[1].1, "{hashes:?}");
    for (revision, hash) in hashes {
        ensure!(of_next.hash_kv(pb::HashKvRequest { revision }).await?.into_inner().hash == hash);
    }
    ensure!(of_next.alarm(pb::AlarmRequest::default()).await?.into_inner().alarms.is_empty());
    of_next.defragment(pb::DefragmentRequest {}).await?;
    let before = of_next.status(pb::StatusRequest {}).await?.into_inner();
    ensure!(before.leader == id(&primary)? && before.db_size > 0 && before.errors.is_empty(), "{before:?}");
    ensure!(before.db_size_quota > before.db_size, "{before:?}");
    ensure!(before.header.context("no header")?.member_id == id(&standby)?);

    let to_standby = pb::MoveLeaderRequest { target_id: id(&standby)? };
    ensure!(of_next.move_leader(to_standby).await.is_err_and(|status| status.message() == "etcdserver: not leader"));
    let unknown = of_first.move_leader(pb::MoveLeaderRequest { target_id: 1 }).await;
    ensure!(unknown.is_err_and(|status| status.message() == "etcdserver: bad leader transferee"));
    let requests = stream::pending::<pb::WatchRequest>();
    let mut watch = WatchClient::new(next).watch(needing_leader(requests)).await?.into_inner();
    of_first.move_leader(to_standby).await?;
    ensure!(cluster.wait_settled().await? == standby);
    let after = of_next.status(pb::StatusRequest {}).await?.into_inner();
    ensure!(after.leader == id(&standby)? && after.raft_term > before.raft_term, "{after:?}");
    ensure!(watch.message().now_or_never().is_none(), "the switchover has ended the stream");

    for name in cluster.names().iter().filter(|name| **name != standby) {
        cluster.kill9(name)?;
    }
    let is_no_leader =
        |status: tonic::Status| (status.code(), status.message()) == (Code::Unavailable, "etcdserver: no leader");
    ensure!(timeout(WAIT_MAX, watch.message()).await?.is_err_and(is_no_leader));
    let range = pb::RangeRequest { key: "a".into(), serializable: true, ..Default::default() };
    ensure!(kv.range(needing_leader(range.clone())).await.is_err_and(is_no_leader));
    ensure!(kv.range(range).await?.into_inner().count == 1);
    let http = Curl::new(cluster.etcd_url(&standby));
    ensure!(http.json("/health", None, 503).await? == json!({ "health": "false", "reason": "RAFT NO LEADER" }));
    http.json("/health?serializable=true", None, 200).await?;
    cluster.finish().await
}
