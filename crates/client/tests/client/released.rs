//! A program that uses every released item of the client, in each way that the compiler allows: struct literals, patterns
//! without `..`, and matches without a wildcard. If it stops compiling, so do the programs of users. Add to this file, and
//! never change what is there: see `docs/operate/compatibility.md`.

#![allow(dead_code, reason = "the calls need only compile")]

/// Checks the fields of a `#[non_exhaustive]` struct, for which other crates cannot write a literal.
macro_rules! has_fields {
    ($owner:ty { $($field:ident: $kind:ty),+ }) => {
        $(let _: fn($owner) -> $kind = |owner| owner.$field;)+
    };
}

mod applications;
mod bulk;
mod changes;
mod errors;
mod is;
mod leases;
mod operations;
mod repairs;
mod sites;
mod steps;
mod transactions;

use std::error::Error;
use std::fmt::Debug;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures::stream::BoxStream;
use understudy_api::v1;
use understudy_client::{
    BackupStream, Client, ClientError, Commit, CommitOutcome, Consistency, EndpointError, Entry, NodeAnswer, Options,
    Read, ReadOptions, ReadPreference, Scan, ScanStream, Session, Versioned, parse_endpoint,
};
use understudy_types::limits::LimitError;
use understudy_types::{
    DurabilityLevel, Lsn, NodeId, Position, RequestId, RestorePointName, SessionToken, SystemId, TimelineId,
};

const POSITION: Position = Position { timeline: TimelineId::new(1), lsn: Lsn::new(2) };
const TOKEN: SessionToken = SessionToken { system_id: SystemId::new(3), position: POSITION };
const REQUEST_ID: RequestId = RequestId::new([4; 16]);
const SECOND: Duration = Duration::from_secs(1);

fn traits() {
    fn value<T: Debug + Clone + PartialEq + Send + Sync + Unpin + 'static>() {}
    fn exact<T: Debug + Clone + Eq + Send + Sync + Unpin + 'static>() {}
    fn small<T: Debug + Copy + Eq + Default + Send + Sync + 'static>() {}
    fn default<T: Default>() {}
    fn handle<T: Clone + Send + Sync + 'static>() {}
    fn stream<T: Send + Unpin + 'static>() {}
    fn debug<T: Debug>() {}
    fn error<T: Error + From<E>, E>() {}
    let _checked = [
        value::<(Commit, NodeAnswer<u8>)>,
        exact::<(Versioned, Read, CommitOutcome, Entry, Scan, Options, ClientError, EndpointError)>,
        small::<(Consistency, ReadPreference, ReadOptions)>,
        default::<(Commit, Scan, Options)>,
        handle::<(Client, Session)>,
        stream::<(ScanStream, BackupStream<u8>)>,
        debug::<BackupStream<u8>>,
        error::<ClientError, LimitError>,
        error::<ClientError, EndpointError>,
        error::<EndpointError, EndpointError>,
    ];
}

fn structs() -> (Read, CommitOutcome, Entry, NodeAnswer<u8>, EndpointError) {
    let found = Some(Versioned { value: Bytes::new(), version: POSITION });
    let outcome = CommitOutcome {
        position: POSITION,
        already_done: false,
        node_id: NodeId::new(1),
        node_name: String::new(),
        request_id: REQUEST_ID,
        token: Some(TOKEN),
    };
    (
        Read { found, position: POSITION, token: Some(TOKEN) },
        outcome,
        Entry { key: Bytes::new(), value: Bytes::new(), version: POSITION },
        NodeAnswer { address: String::new(), answer: Err(String::new()) },
        EndpointError { text: String::new() },
    )
}

fn errors(error: ClientError) -> ClientError {
    let text = String::new;
    match error {
        ClientError::Aborted { .. } => {
            ClientError::Aborted { key: text(), precondition: text(), found: Box::<str>::from(""), message: text() }
        }
        ClientError::Unknown { .. } => {
            ClientError::Unknown { request_id: REQUEST_ID, position: Some(POSITION), why: text() }
        }
        ClientError::Unavailable { .. } => ClientError::Unavailable { why: text() },
        ClientError::Invalid { .. } => ClientError::Invalid { message: text() },
        ClientError::Abandoned { .. } => ClientError::Abandoned { message: text() },
    }
}

fn enums(consistency: Consistency, preference: ReadPreference, level: DurabilityLevel) -> ReadOptions {
    use DurabilityLevel::{Local, Off, On, RemoteApply, RemoteWrite};
    use ReadPreference::{Any, Endpoints, PreferStandby, Primary};
    let (Off | Local | RemoteWrite | On | RemoteApply) = level;
    let (Primary | Any | PreferStandby | Endpoints) = preference;
    let options = match consistency {
        Consistency::Linearizable => ReadOptions::linearizable(),
        Consistency::Session => ReadOptions::session(Some(TOKEN)),
        Consistency::Eventual => ReadOptions::eventual(),
        Consistency::At(position) => ReadOptions::at(position),
    };
    options.token(TOKEN).max_staleness(SECOND).preference(preference)
}

async fn keys(client: &Client) -> Result<(), ClientError> {
    let _: Read = client.get("key").await?;
    let _: Read = client.get_eventual(String::new()).await?;
    let _: Read = client.read(Vec::<u8>::new(), ReadOptions::default()).await?;
    let _: CommitOutcome = client.put(Bytes::new(), "value").await?;
    let _: CommitOutcome = client.delete("key").await?;
    let _: CommitOutcome = client.commit(Commit::new()).await?;
    let _: Vec<Result<CommitOutcome, ClientError>> = client.commit_batch(vec![Commit::new()]).await?;
    let _range: Scan = Scan::range("a", "b").limit(1_u64);
    let _prefix: Scan = Scan::prefix("a").eventual().read(ReadOptions::default());
    let mut scan: ScanStream = client.scan(Scan::all()).await?;
    let _: (Option<SessionToken>, Position) = (scan.token(), scan.position());
    let _: Option<Result<Entry, ClientError>> = scan.next().await;
    let _entries: BoxStream<'static, Result<Entry, ClientError>> = scan.into_stream();
    Ok(())
}

async fn sessions(client: &Client) -> Result<(), ClientError> {
    let session: Session = client.session().resume(TOKEN).preference(ReadPreference::Any);
    let _: Option<SessionToken> = session.token();
    let _: Read = session.get("key").await?;
    let _: ScanStream = session.scan(Scan::all()).await?;
    let _: CommitOutcome = session.commit(Commit::new()).await?;
    let _: CommitOutcome = session.put("key", "value").await?;
    let _: CommitOutcome = session.delete("key").await?;
    session.reset();
    Ok(())
}

async fn operations(client: &Client, name: &RestorePointName) -> Result<(), ClientError> {
    let _: Vec<NodeAnswer<v1::StatusResponse>> = client.status().await;
    let _: Vec<NodeAnswer<v1::HistoryResponse>> = client.history().await;
    let _: v1::ReplicationResponse = client.replication().await?;
    let _: v1::WaitingResponse = client.waiting(1_u32).await?;
    let _: u64 = client.cancel_waiting(Some(REQUEST_ID)).await?;
    let _: v1::SwitchoverResponse = client.switchover(Some(String::new())).await?;
    let _: String = client.schedule_switchover(Some(String::new()), Some(SystemTime::now())).await?;
    let _: v1::FailoverResponse = client.failover(Some(String::new()), false).await?;
    let _: v1::PromoteResponse = client.promote(false).await?;
    let _: v1::CreateRestorePointResponse = client.create_restore_point(name).await?;
    let _: Option<Position> = client.switch_segment().await?;
    let _: v1::ShowSettingsResponse = client.show_settings("name").await?;
    let _: v1::SetSettingsResponse = client.set_settings(v1::SetSettingsRequest::default()).await?;
    let _: Vec<v1::Event> = client.events(1_u32).await?;
    let _: v1::ExplainResponse = client.explain().await?;
    let _: String = client.add_member("a:7500").await?;
    let _: String = client.remove_member("a").await?;
    let _: v1::ReplaceMemberResponse = client.replace_member("a", Some(String::new())).await?;
    let _: String = client.stop("a", v1::StopRequest::default()).await?;
    client.set_member_address("a", "a:7500").await
}

async fn backups(client: &Client) -> Result<(), ClientError> {
    let _: SystemId = client.system_id().await?;
    let _: v1::ListBackupsResponse = client.list_backups().await?;
    let _: v1::ExpireBackupsResponse = client.expire_backups(v1::ExpireBackupsRequest::default()).await?;
    let _: BackupStream<v1::CreateBackupResponse> =
        client.create_backup(v1::CreateBackupRequest::default(), Some("a")).await?;
    let _: BackupStream<v1::FetchBackupResponse> =
        client.fetch_backup(v1::FetchBackupRequest::default(), Some("a")).await?;
    let _: BackupStream<v1::ReceiveWalResponse> = client.receive_wal(Some(POSITION), Some("a")).await?;
    let mut verified = client.verify_backups("id").await?;
    let _: &str = verified.address();
    let _: Option<v1::VerifyBackupsResponse> = verified.next().await?;
    Ok(())
}

/// Reads and writes can run in a task of their own.
fn spawned() -> tokio::task::JoinHandle<Result<(), ClientError>> {
    tokio::spawn(async move {
        let client: Client = Client::connect(vec![String::new()], Options::default()).await?;
        keys(&client).await?;
        sessions(&client).await
    })
}

#[test]
fn defaults_and_builders_mean_the_same() {
    let options = Options {
        deadline: 30 * SECOND,
        attempt_timeout: SECOND,
        connect_timeout: SECOND / 2,
        durability: None::<DurabilityLevel>,
        wait_for_nodes: true,
    };
    assert_eq!(Options::default(), options);
    assert_eq!((Consistency::default(), ReadPreference::default()), (Consistency::Linearizable, ReadPreference::Any));
    assert_eq!(parse_endpoint("a:7400"), Ok::<String, EndpointError>("a:7400".to_owned()));

    let commit = Commit::new().if_absent("a").if_present("b").if_value("c", "1").if_version("d", POSITION);
    let commit = commit.put("a", "1").delete("b").level(DurabilityLevel::On).deadline(SECOND).request_id(REQUEST_ID);
    assert_eq!((commit.id(), commit.len(), commit.is_empty()), (REQUEST_ID, 2_usize, false));
}
