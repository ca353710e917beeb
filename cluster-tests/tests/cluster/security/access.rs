//! Who may make which call: one table for all gRPC calls and HTTP paths, against a real server (INV-ACCESS).

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use bytes::{Buf, BufMut, Bytes};
use cluster_tests::certificates::Certificates;
use cluster_tests::cluster::{Cluster, Options, WAIT_MAX};
use cluster_tests::compose::workspace;
use cluster_tests::node_client::{put_request, random_request_id};
use cluster_tests::ports;
use prost::Message;
use prost_types::FileDescriptorSet;
use tokio::process::Command;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::transport::Channel;
use tonic::{Code, Request, Status};
use understudy_api::v1;
use understudy_api::v1::pipeline_call::Request as Call;
use understudy_client::{Client, Security};

use crate::steps::{self, delete_range, exists, get, increment, key, nested, prefix, range, read, request, then, when};

/// The columns. Each user has the role of the same name, and `app` may read and write the keys from `a` to before `b`.
const USERS: [Option<&str>; 7] =
    [Some("monitor"), Some("replication"), Some("readwrite"), Some("readonly"), Some("app"), None, Some("admin")];

/// `x`: admitted, whatever else the answer is. `-`: PERMISSION_DENIED or 403. `?`: UNAUTHENTICATED or 401.
const ANYBODY: &str = "xxxxxxx";
const USER: &str = "xxxxx?x";
const READER: &str = "-xxx-?x";
const WRITER: &str = "--x--?x";
/// For keys within the range of `app`, and for calls that need a grant for any key.
const APP_READER: &str = "-xxxx?x";
const APP_WRITER: &str = "--x-x?x";
const MONITOR: &str = "x----?x";
const CATALOG: &str = "xx---?x";
const REPLICATION: &str = "-x---?x";
const ADMIN: &str = "-----?x";

const PATHS: [(&str, &str); 15] = [
    ("/", ANYBODY),
    ("/console", ANYBODY),
    ("/console/", ANYBODY),
    ("/console/{*file}", ANYBODY),
    ("/metrics", MONITOR),
    ("/liveness", ANYBODY),
    ("/health", ANYBODY),
    ("/readiness", ANYBODY),
    ("/settled", ANYBODY),
    ("/connected", ANYBODY),
    ("/primary", ANYBODY),
    ("/leader", ANYBODY),
    ("/read-write", ANYBODY),
    ("/replica", ANYBODY),
    ("/read-only", ANYBODY),
];

/// The calls of the console, with their bodies. In base64, `YQ==` is `a`, `YTE=` is `a1` and `eg==` is `z`.
const CONSOLE_CALLS: [(&str, &str, &str); 22] = [
    ("/console/api/login", ANYBODY, r#"{"user": "app", "password": "password of app"}"#),
    ("/console/api/overview", USER, "{}"),
    ("/console/api/history", USER, "{}"),
    ("/console/api/doctor", MONITOR, "{}"),
    ("/console/api/backups", CATALOG, "{}"),
    ("/console/api/slots", USER, "{}"),
    ("/console/api/subscriptions", MONITOR, "{}"),
    ("/console/api/prepared", USER, "{}"),
    ("/console/api/settings", MONITOR, "{}"),
    ("/console/api/usage", READER, "{}"),
    ("/console/api/usage", APP_READER, r#"{"prefix": "YQ=="}"#),
    ("/console/api/disks", MONITOR, "{}"),
    ("/console/api/activity", MONITOR, "{}"),
    ("/console/api/changes", USER, "{}"),
    ("/console/api/keys", APP_READER, "{}"),
    ("/console/api/keys", READER, r#"{"prefix": "eg=="}"#),
    ("/console/api/keys", APP_READER, r#"{"prefix": "YQ=="}"#),
    ("/console/api/values", READER, r#"{"keys": ["YTE=", "eg=="], "bytes_max": 1}"#),
    ("/console/api/values", APP_READER, r#"{"keys": ["YTE="], "bytes_max": 1}"#),
    ("/console/api/switchover", ADMIN, r#"{"to": "absent", "from_timeline": 0}"#),
    ("/console/api/set", ADMIN, r#"{"reset": ["history_retention"]}"#),
    ("/console/api/backup", ADMIN, "{}"),
];

struct Row {
    call: String,
    expected: &'static str,
    request: Vec<u8>,
}

fn row(call: &str, expected: &'static str, request: impl Message) -> Row {
    let package = if call.starts_with("grpc.") { "" } else { "understudy.v1." };
    Row { call: format!("/{package}{call}"), expected, request: request.encode_to_vec() }
}

/// A request whose first field is this text.
fn named(text: &str) -> String {
    text.to_owned()
}

fn scan(start: &'static str, end: &'static str) -> v1::ScanRequest {
    v1::ScanRequest { start: start.into(), end: end.into(), ..v1::ScanRequest::default() }
}

fn put(key: &str) -> v1::CommitRequest {
    put_request(random_request_id(), key.as_bytes(), b"value")
}

fn put_if_absent(key: &str, absent: &'static str) -> v1::CommitRequest {
    let condition = Some(v1::precondition::Condition::Absent(Default::default()));
    v1::CommitRequest { preconditions: vec![v1::Precondition { key: absent.into(), condition }], ..put(key) }
}

fn pipelined(request: Call) -> v1::PipelineRequest {
    v1::PipelineRequest { calls: vec![v1::PipelineCall { request: Some(request), ..Default::default() }] }
}

fn count(keys: v1::Keys) -> v1::CountRequest {
    v1::CountRequest { keys: Some(keys), options: None }
}

fn commits_in(prefix: &'static str) -> Option<v1::CommitSelection> {
    let since = v1::Moment { at: Some(v1::moment::At::TimeUs(0)) };
    Some(v1::CommitSelection { since: Some(since), prefix: prefix.into(), ..Default::default() })
}

fn watch(keys: &[v1::Keys]) -> v1::WatchRequest {
    v1::WatchRequest { keys: keys.to_vec(), ..v1::WatchRequest::default() }
}

/// Every compare and step counts, also in a branch that does not run.
fn transactions() -> Vec<(&'static str, v1::Txn)> {
    let put = |key| steps::put(key, "1");
    let never = |step| v1::Txn { otherwise: vec![step], ..then([put("a1")]) };
    vec![
        (APP_READER, when(exists(prefix("a"), true), read(range("a", "b")))),
        (READER, then([get("a1"), get("z")])),
        (READER, then([read(range("a", "b1"))])),
        (READER, then([read(range("a", ""))])),
        (READER, when(exists(key("b"), true), get("a1"))),
        (APP_WRITER, when(exists(prefix("a"), true), put("a1"))),
        (APP_WRITER, then([increment("a3", 1), delete_range(prefix("a")), nested(never(get("a2")))])),
        (WRITER, then([put("a1"), put("z")])),
        (WRITER, then([put("a1"), get("z")])),
        (WRITER, then([increment("z1", 1)])),
        (WRITER, then([delete_range(range("a", "b1"))])),
        (WRITER, then([delete_range(prefix(""))])),
        (WRITER, when(exists(key("z"), true), put("a1"))),
        (WRITER, when(exists(prefix(""), true), put("a1"))),
        (WRITER, never(put("z"))),
        (WRITER, then([nested(then([nested(never(put("z")))]))])),
        (WRITER, then([nested(when(exists(key("z"), true), put("a1")))])),
    ]
}

fn calls() -> Vec<Row> {
    let transactions = transactions().into_iter().map(|(expected, txn)| row("Kv/Txn", expected, request(txn)));
    transactions.chain(application_calls()).chain(other_calls()).collect()
}

/// The module `owners` tests the calls on leases and prepared transactions that exist.
fn application_calls() -> Vec<Row> {
    let put = |key| steps::put(key, "1");
    vec![
        row("Kv/Count", APP_READER, count(prefix("a"))),
        row("Kv/Count", READER, count(prefix(""))),
        row("Kv/Count", READER, count(range("a", "b1"))),
        row("Usage/KeyUsage", READER, ()),
        row("Usage/KeyUsage", READER, v1::KeyUsageRequest { exact: true, ..Default::default() }),
        row("Usage/KeyUsage", APP_READER, v1::KeyUsageRequest { prefix: "a".into(), ..Default::default() }),
        row("Usage/NodeUsage", MONITOR, ()),
        row("Kv/Watch", APP_READER, watch(&[key("a1"), prefix("a")])),
        row("Kv/Watch", READER, watch(&[key("a1"), key("z")])),
        row("Kv/Watch", READER, watch(&[range("a", "")])),
        row("Leases/Grant", APP_WRITER, steps::grant(Duration::from_secs(3600))),
        row("Leases/KeepAlive", APP_WRITER, v1::KeepAliveRequest { lease: 1 }),
        row("Leases/KeepAliveMany", USER, v1::KeepAliveManyRequest { leases: vec![1] }),
        row("Leases/Revoke", APP_WRITER, steps::revoke(1)),
        row("Leases/Show", APP_WRITER, steps::show(1)),
        row("Leases/List", APP_WRITER, ()),
        // These keys stay locked, so no later row writes them.
        row("TwoPhase/Prepare", APP_WRITER, steps::prepare("inside", then([put("a-locked")]))),
        row("TwoPhase/Prepare", WRITER, steps::prepare("outside", then([put("z-locked")]))),
        row("TwoPhase/Prepare", WRITER, steps::prepare("compare", when(exists(key("y"), true), put("a-other")))),
        // Reads take locks, too.
        row("TwoPhase/Prepare", APP_WRITER, steps::prepare("read", then([get("a-read")]))),
        row("TwoPhase/CommitPrepared", APP_WRITER, steps::finish("absent")),
        row("TwoPhase/RollbackPrepared", APP_WRITER, steps::finish("absent")),
        row("TwoPhase/ListPrepared", USER, ()),
        row(
            "Undo/ListChanges",
            APP_READER,
            v1::ListChangesRequest { selection: commits_in("a"), ..Default::default() },
        ),
        row("Undo/ListChanges", READER, v1::ListChangesRequest { selection: commits_in(""), ..Default::default() }),
        row(
            "Undo/UndoChanges",
            APP_WRITER,
            v1::UndoChangesRequest { selection: commits_in("a"), ..Default::default() },
        ),
        row("Undo/UndoChanges", WRITER, v1::UndoChangesRequest { selection: commits_in(""), ..Default::default() }),
        row("Undo/FindPosition", USER, ()),
        row("Revisions/Raise", ADMIN, v1::RaiseRevisionsRequest { above: 0 }),
        row("Revisions/Compact", WRITER, v1::CompactRevisionsRequest { revision: 0 }),
        row("Slots/CreateSlot", REPLICATION, v1::CreateSlotRequest { name: named("slot"), ..Default::default() }),
        row("Slots/ListSlots", USER, ()),
        row("Slots/AdvanceSlot", REPLICATION, named("slot")),
        row("Slots/CopySlot", REPLICATION, named("slot")),
        row("Slots/Consume", REPLICATION, named("slot")),
        row("Slots/ReleaseSlot", USER, v1::ReleaseSlotRequest { name: "gone".to_owned(), consumer: "c".to_owned() }),
        row("Slots/DropSlot", USER, v1::DropSlotRequest { name: "gone".to_owned(), ..Default::default() }),
    ]
}

/// The requests are well-formed, and leave the cluster working. The last one stops the server.
fn other_calls() -> Vec<Row> {
    let nowhere = "127.0.0.1:1".to_owned();
    let cancel = v1::CancelWaitingRequest { which: Some(v1::cancel_waiting_request::Which::All(true)) };
    let setting = [("history_retention".to_owned(), "10min".to_owned())].into();
    let grant = vec![v1::Grant { read: true, ..v1::Grant::default() }];
    vec![
        row("Kv/Get", READER, named("z")),
        row("Kv/Get", APP_READER, named("a1")),
        row("Kv/Scan", READER, scan("", "")),
        row("Kv/Scan", APP_READER, scan("a", "b")),
        row("Kv/Scan", READER, scan("a", "b1")),
        row("Kv/Commit", WRITER, put("z")),
        row("Kv/Commit", APP_WRITER, put_if_absent("a1", "a2")),
        row("Kv/Commit", WRITER, put_if_absent("a1", "z")),
        row("Kv/CommitBatch", WRITER, v1::CommitBatchRequest { commits: vec![put("z")] }),
        row("Pipeline/Run", READER, pipelined(Call::Get(v1::GetRequest { key: "z".into(), options: None }))),
        row("Pipeline/Run", APP_READER, pipelined(Call::Get(v1::GetRequest { key: "a1".into(), options: None }))),
        row("Pipeline/Run", APP_READER, pipelined(Call::Scan(scan("a", "b")))),
        row("Pipeline/Run", READER, pipelined(Call::Scan(scan("a", "b1")))),
        row("Pipeline/Run", WRITER, pipelined(Call::Commit(put_if_absent("a1", "z")))),
        row("Pipeline/Run", APP_WRITER, pipelined(Call::Commit(put("a1")))),
        row("Pipeline/Run", WRITER, pipelined(Call::Txn(request(then([increment("z1", 1)]))))),
        row("Diagnostics/Activity", MONITOR, ()),
        row("Diagnostics/EndConnection", ADMIN, ()),
        row("Diagnostics/Bundle", ADMIN, ()),
        row("Cluster/Status", USER, ()),
        row("Cluster/History", USER, ()),
        row("Cluster/Events", MONITOR, ()),
        row("Cluster/Explain", MONITOR, ()),
        row("Cluster/Doctor", MONITOR, ()),
        row("Cluster/Replication", MONITOR, ()),
        row("Cluster/Waiting", MONITOR, ()),
        row("Cluster/ShowSettings", MONITOR, ()),
        row("Cluster/SetSettings", ADMIN, v1::SetSettingsRequest { settings: setting, ..Default::default() }),
        row("Cluster/CancelWaiting", ADMIN, cancel),
        row("Cluster/Switchover", ADMIN, named("absent")),
        row("Cluster/ScheduleSwitchover", ADMIN, ()),
        row("Cluster/Failover", ADMIN, named("absent")),
        row("Cluster/AddMember", ADMIN, named("no address")),
        row("Cluster/RemoveMember", ADMIN, named("absent")),
        row("Members/Admit", ADMIN, named("no name")),
        row("Members/SetVote", ADMIN, named("absent")),
        row("Members/FinishUpgrade", ADMIN, ()),
        row("Cluster/ReplaceMember", ADMIN, named("absent")),
        row(
            "Cluster/SetMemberAddress",
            ADMIN,
            v1::SetMemberAddressRequest { name: named("absent"), peer_address: nowhere },
        ),
        row("Cluster/CreateRestorePoint", ADMIN, named("point")),
        row("Cluster/SwitchSegment", ADMIN, ()),
        row("Verification/Verify", ADMIN, ()),
        row("Verification/Reseed", ADMIN, named("absent")),
        row("Cluster/Promote", ADMIN, ()),
        row("Sites/Demote", ADMIN, ()),
        row("Sites/CancelDemotion", ADMIN, ()),
        row("Sites/Unfence", ADMIN, named("no id")),
        row("Subscriptions/CreateSubscription", ADMIN, ()),
        row("Subscriptions/PauseSubscription", ADMIN, named("absent")),
        row("Subscriptions/ResumeSubscription", ADMIN, named("absent")),
        row("Subscriptions/ResyncSubscription", ADMIN, named("absent")),
        row("Subscriptions/DropSubscription", ADMIN, ()),
        row("Subscriptions/ListSubscriptions", MONITOR, ()),
        row("Subscriptions/WaitForSubscription", USER, ()),
        row("Subscriptions/ListConflicts", ADMIN, ()),
        row("Backup/ListBackups", CATALOG, ()),
        row("Backup/CreateBackup", ADMIN, ()),
        row("Backup/FetchBackup", REPLICATION, ()),
        row("Backup/ReceiveWal", REPLICATION, ()),
        row("Backup/VerifyBackups", REPLICATION, ()),
        row("Backup/ExpireBackups", ADMIN, v1::ExpireBackupsRequest { keep: 1, older_than: None }),
        row("Access/Login", ANYBODY, v1::LoginRequest { user: named("app"), password: named("password of app") }),
        row("Access/WhoAmI", ANYBODY, ()),
        row("Access/ShowAccess", ADMIN, ()),
        row("Access/EnableAccess", ADMIN, v1::EnableAccessRequest { enabled: true }),
        row("Access/AddUser", ADMIN, named("new")),
        row("Access/SetPassword", ADMIN, named("new")),
        row(
            "Access/SetPassword",
            ADMIN,
            v1::SetPasswordRequest { name: named("readonly"), password: named("a new password") },
        ),
        row(
            "Access/ChangeUser",
            ADMIN,
            v1::ChangeUserRequest { name: named("new"), bytes_per_second: Some(1), ..Default::default() },
        ),
        row("Access/RemoveUser", ADMIN, named("new")),
        row("Access/AddRole", ADMIN, named("new")),
        row("Access/ChangeRole", ADMIN, v1::ChangeRoleRequest { name: named("new"), grant, revoke: Vec::new() }),
        row("Access/RemoveRole", ADMIN, named("new")),
        row("Access/SetHostRules", ADMIN, ()),
        row(
            "Access/ChangeAccess",
            ADMIN,
            v1::ChangeAccessRequest { host_rules: Some(Default::default()), ..Default::default() },
        ),
        row("grpc.health.v1.Health/Check", ANYBODY, ()),
        row("grpc.health.v1.Health/Watch", ANYBODY, ()),
        row("grpc.reflection.v1.ServerReflection/ServerReflectionInfo", ANYBODY, ()),
        row("grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo", ANYBODY, ()),
        row("Cluster/Stop", ADMIN, v1::StopRequest { force: true, ..v1::StopRequest::default() }),
    ]
}

#[test]
fn every_call_and_path_has_a_row() -> Result<()> {
    let listed: BTreeSet<String> = calls().into_iter().map(|row| row.call).collect();
    for file in FileDescriptorSet::decode(v1::FILE_DESCRIPTOR_SET)?.file {
        for (service, call) in
            file.service.iter().flat_map(|service| service.method.iter().map(move |call| (service, call)))
        {
            let path = format!("/{}.{}/{}", file.package(), service.name(), call.name());
            ensure!(listed.contains(&path), "add a row for {path}");
        }
    }
    // A router cannot list its paths.
    let read = |file| std::fs::read_to_string(workspace().join("crates/server/src").join(file));
    let router = read("http.rs")? + &read("http/console.rs")?;
    let routed: BTreeSet<&str> = router.split(".route(").skip(1).filter_map(|rest| rest.split('"').nth(1)).collect();
    assert_eq!(routed, PATHS.iter().map(|row| row.0).chain(CONSOLE_CALLS.map(|row| row.0)).collect());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn each_role_gets_the_answers_of_the_table() -> Result<()> {
    let http = format!("127.0.0.1:{}", ports::free(1)?[0]);
    let options = Options { names: vec!["n1".to_owned()], ..Options::default() }.node("n1", &["--http-listen", &http]);
    let (mut cluster, certificates) = Cluster::start_with_tls(&options).await?;
    add_users(&cluster, &certificates).await?;

    let mut wrong = Vec::new();
    let pages = PATHS.into_iter().map(|(path, expected)| (path, expected, None));
    for (path, expected, body) in pages.chain(CONSOLE_CALLS.map(|(path, expected, body)| (path, expected, Some(body))))
    {
        let path = path.replace("{*file}", "main.js");
        let mut found = String::new();
        for user in USERS {
            found.push(ask_http(&certificates, user, &format!("https://{http}{path}"), body).await?);
        }
        wrong.extend((found != expected).then(|| format!("{path}: {found} instead of {expected}")));
    }
    let channel = |user| steps::channel(&certificates.dialer(user)?, cluster.address("n1"));
    let channels = USERS.into_iter().map(channel).collect::<Result<Vec<_>>>()?;
    for (index, row) in calls().into_iter().enumerate() {
        let mut found = String::new();
        for channel in &channels {
            found.push(ask(channel, &row).await.with_context(|| row.call.clone())?);
        }
        let Row { call, expected, .. } = row;
        wrong.extend((found != expected).then(|| format!("row {index}, {call}: {found} instead of {expected}")));
    }
    ensure!(wrong.is_empty(), "{USERS:?}\n{}", wrong.join("\n"));

    ensure!(cluster.wait_exit("n1").await?.success());
    let log = cluster.log("n1");
    let is_audited = |words: [&str; 2]| {
        log.lines().any(|line| line.contains("audit") && words.iter().all(|word| line.contains(word)))
    };
    ensure!(
        is_audited(["admin", "history_retention"]) && is_audited(["monitor", "refused"]),
        "the audit log is incomplete"
    );
    for secret in ["password of app", "a new password", "$argon2"] {
        ensure!(!log.contains(secret), "the log contains {secret}");
    }
    cluster.finish().await
}

async fn add_users(cluster: &Cluster, certificates: &Certificates) -> Result<()> {
    let (cert, key) = certificates.user("admin")?;
    let security = Security::new().ca(certificates.ca_file()).certificate(cert, key);
    let admin = Client::connect_with(cluster.endpoints(), Default::default(), security).await?;
    let grants = vec![v1::Grant { start: "a".into(), end: "b".into(), read: true, write: true }];
    admin.add_role(v1::AddRoleRequest { name: named("app"), grants }).await?;
    for name in USERS.into_iter().flatten() {
        let password = if name == "app" { named("password of app") } else { String::new() };
        admin
            .add_user(v1::AddUserRequest {
                name: named(name),
                password,
                roles: vec![named(name)],
                ..Default::default()
            })
            .await?;
    }
    Ok(admin.enable_access(true).await.map(drop)?)
}

/// The answer up to the first message, as a sign of the table.
async fn ask(channel: &Channel, row: &Row) -> Result<char> {
    let mut grpc = tonic::client::Grpc::new(channel.clone()).max_decoding_message_size(usize::MAX);
    grpc.ready().await?;
    let mut request = Request::new(row.request.clone());
    request.set_timeout(Duration::from_secs(30));
    let first = async {
        grpc.server_streaming(request, row.call.parse().expect("a path"), Raw).await?.into_inner().message().await
    };
    let code = match tokio::time::timeout(WAIT_MAX, first).await? {
        // The commits of a batch are refused one by one.
        Ok(Some(message)) if row.call.ends_with("/CommitBatch") => {
            match v1::CommitBatchResponse::decode(message)?.results.pop().and_then(|result| result.result) {
                Some(v1::commit_result::Result::Failed(failure)) => Code::from_i32(failure.code),
                Some(v1::commit_result::Result::Committed(_)) => Code::Ok,
                None => bail!("the batch has no result"),
            }
        }
        Ok(Some(message)) if row.call.ends_with("Pipeline/Run") => {
            let answer = v1::PipelineResponse::decode(message)?.answers.pop().and_then(|answer| answer.result);
            let v1::pipeline_answer::Result::Failed(failure) = answer.context("the call has no answer")? else {
                return Ok('x');
            };
            Code::from_i32(failure.code)
        }
        Ok(_) => Code::Ok,
        // Neither the transport nor the router has answered.
        Err(status) if understudy_api::error::RpcError::from_status(&status).is_some() => status.code(),
        // Some released errors have no reason.
        Err(status) if matches!(status.code(), Code::InvalidArgument | Code::FailedPrecondition) => status.code(),
        Err(status) => bail!("{status}"),
    };
    Ok([(Code::PermissionDenied, '-'), (Code::Unauthenticated, '?')]
        .into_iter()
        .find(|(it, _)| *it == code)
        .map_or('x', |(_, sign)| sign))
}

async fn ask_http(certificates: &Certificates, user: Option<&str>, url: &str, body: Option<&str>) -> Result<char> {
    let mut curl = Command::new("curl");
    curl.args(["--silent", "--noproxy", "*", "--output", "/dev/null", "--write-out", "%{http_code}", url]);
    match body {
        Some(body) => curl.args(["--header", "content-type: application/json", "--data", body]),
        None => curl.args(["--header", "accept: text/html"]),
    };
    curl.arg("--cacert").arg(certificates.ca_file());
    if let Some((cert, key)) = user.map(|user| certificates.user(user)).transpose()? {
        curl.arg("--cert").arg(cert).arg("--key").arg(key);
    }
    match String::from_utf8(curl.output().await.context("cannot run curl")?.stdout)?.as_str() {
        "200" | "307" | "400" | "409" | "503" => Ok('x'),
        "401" => Ok('?'),
        "403" => Ok('-'),
        other => bail!("{url} answers {other}"),
    }
}

/// Sends and receives encoded messages.
struct Raw;

impl Codec for Raw {
    type Encode = Vec<u8>;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for Raw {
    type Item = Vec<u8>;
    type Error = Status;

    fn encode(&mut self, message: Vec<u8>, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put_slice(&message);
        Ok(())
    }
}

impl Decoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}
