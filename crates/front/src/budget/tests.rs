use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures::FutureExt;
use hyper::body::{Body as HttpBody, Frame};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Response as Answer};
use tower::Service;
use understudy_api::error::Reason;
use understudy_api::v1;
use understudy_api::v1::kv_client::KvClient;
use understudy_api::v1::kv_server::{Kv, KvServer};
use understudy_rules::resources::memory::MemoryPlan;
use understudy_telemetry::process::resident_bytes;
use understudy_types::limits;

use super::fields::FIELD_BYTES;
use super::pool::RequestLimits;
use super::*;
use crate::admission::tests::Node;
use crate::services::Services;

const MESSAGE_BYTES_MAX: usize = 16 << 20;
const MIB: usize = 1 << 20;

fn widest() -> Limits {
    Limits::for_clients(&MemoryPlan::new(1 << 40))
}

#[test]
fn the_largest_commit_fits_into_the_smallest_memory() {
    let limits = Limits::for_clients(&MemoryPlan::new(0));
    let fields = limits::COMMIT_OPERATIONS_MAX + 2 * limits::BATCH_COMMITS_MAX;
    assert!(crate::methods::REQUEST_BYTES_MAX + fields * FIELD_BYTES <= limits.large_bytes);
}

/// A service that accepts everything. Each read finds the value.
struct Sink {
    value: Bytes,
}

#[understudy_macros::grpc_service]
impl Kv for Sink {
    type ScanStream = futures::stream::Empty<Result<v1::ScanResponse, Status>>;
    type WatchStream = futures::stream::Empty<Result<v1::WatchResponse, Status>>;

    async fn count(&self, _: tonic::Request<v1::CountRequest>) -> Result<Answer<v1::CountResponse>, Status> {
        Err(Status::unimplemented("no counts"))
    }

    async fn txn(&self, _: tonic::Request<v1::TxnRequest>) -> Result<Answer<v1::TxnResponse>, Status> {
        Err(Status::unimplemented("no transactions"))
    }

    async fn watch(&self, _: tonic::Request<v1::WatchRequest>) -> Result<Answer<Self::WatchStream>, Status> {
        Err(Status::unimplemented("no watches"))
    }

    async fn get(&self, _: tonic::Request<v1::GetRequest>) -> Result<Answer<v1::GetResponse>, Status> {
        Ok(Answer::new(v1::GetResponse { value: Some(self.value.clone()), ..v1::GetResponse::default() }))
    }

    async fn scan(&self, _: tonic::Request<v1::ScanRequest>) -> Result<Answer<Self::ScanStream>, Status> {
        Err(Status::unimplemented("no scans"))
    }

    async fn commit(&self, _: tonic::Request<v1::CommitRequest>) -> Result<Answer<v1::CommitResponse>, Status> {
        Ok(Answer::new(v1::CommitResponse::default()))
    }

    async fn commit_batch(
        &self,
        _: tonic::Request<v1::CommitBatchRequest>,
    ) -> Result<Answer<v1::CommitBatchResponse>, Status> {
        Err(Status::unimplemented("no batches"))
    }
}

/// Starts a server in this process, with the same HTTP/2 windows as the gRPC port.
async fn served(limits: Limits) -> (Arc<Budget>, String) {
    served_with(limits, Bytes::new()).await
}

async fn served_with(limits: Limits, value: Bytes) -> (Arc<Budget>, String) {
    let budget = Budget::new(limits, &Arc::default());
    let node = Node::with(Budgets(std::array::from_fn(|_| Arc::clone(&budget))), false);
    let address = node.serve(crate::services!(Services::default(); KvServer::new(Sink { value })), 100).await;
    (budget, address)
}

async fn connect(address: &str) -> Channel {
    Endpoint::from_shared(address.to_owned()).expect("an address").connect().await.expect("a connection")
}

/// A body that announces a message and sends only its beginning.
struct Incomplete {
    header: Option<Bytes>,
    chunk: Bytes,
    left: usize,
}

impl Incomplete {
    fn new(announced: usize, chunk: &Bytes, chunks: usize) -> Self {
        let length = u32::try_from(announced).expect("a length").to_be_bytes();
        Self { header: Some([&[0], &length[..]].concat().into()), chunk: chunk.clone(), left: chunks }
    }
}

impl HttpBody for Incomplete {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if let Some(header) = self.header.take() {
            return Poll::Ready(Some(Ok(Frame::data(header))));
        }
        if self.left == 0 {
            return Poll::Pending;
        }
        self.left -= 1;
        Poll::Ready(Some(Ok(Frame::data(self.chunk.clone()))))
    }
}

async fn post(mut channel: Channel, method: &str, body: Body) -> Response<Body> {
    let request = Request::post(format!("/understudy.v1.Kv/{method}"))
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(body)
        .expect("a request");
    std::future::poll_fn(|context| channel.poll_ready(context)).await.expect("ready");
    channel.call(request).await.expect("an answer")
}

async fn send(channel: Channel, body: Incomplete) -> Option<Status> {
    Status::from_header_map(post(channel, "Commit", Body::new(body)).await.headers())
}

fn put(bytes: usize) -> v1::CommitRequest {
    let put = v1::Put { key: Bytes::from_static(b"k"), value: vec![b'v'; bytes].into() };
    let operation = v1::Operation { operation: Some(v1::operation::Operation::Put(put)) };
    v1::CommitRequest { operations: vec![operation], ..v1::CommitRequest::default() }
}

async fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let waited = tokio::time::timeout(Duration::from_secs(20), async {
        while !holds() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    });
    waited.await.expect(what);
}

#[tokio::test(flavor = "multi_thread")]
async fn many_incomplete_commits_take_bounded_memory() {
    // Only a few connections, because all of their windows may be full at the same time. HTTP/2 limits the number of
    // reset streams per connection, which limits the commits on each.
    const CONNECTIONS: usize = 4;
    const COMMITS: usize = 200;
    if understudy_testkit::isolation::has_passed_in_own_process() {
        return;
    }

    let limits = Limits { large_bytes: 64 * MIB, ..widest() };
    let (budget, address) = served(limits).await;
    let mut channels = Vec::new();
    for _ in 0..CONNECTIONS {
        channels.push(connect(&address).await);
    }
    // All commits share one chunk, so the client needs little memory.
    let chunk = Bytes::from(vec![1; MIB]);
    let before = resident_bytes().expect("the memory of this process");
    let (statuses, mut refused) = tokio::sync::mpsc::unbounded_channel();
    let tasks: Vec<_> = (0..COMMITS)
        .map(|n| {
            let (channel, statuses) = (channels[n % CONNECTIONS].clone(), statuses.clone());
            let body = Incomplete::new(12 * MIB, &chunk, 11);
            tokio::spawn(async move {
                let status = send(channel, body).await;
                statuses.send(status).expect("the receiver exists");
            })
        })
        .collect();
    let (mut refusals, mut most) = (0, 0);
    // Five times 12 MiB fit into 64 MiB, and as many wait.
    while refusals < COMMITS - 10 {
        let status = tokio::time::timeout(Duration::from_secs(60), refused.recv()).await.expect("in time");
        let status = status.flatten().expect("a refusal");
        assert_eq!(status.code(), Code::ResourceExhausted, "{status:?}");
        let error = RpcError::from_status(&status).expect("ours");
        assert!(error.reason == Reason::NodeBusy && error.reason.is_retryable());
        assert!(error.message.contains("nothing was done; try again"), "{error}");
        most = most.max(resident_bytes().expect("the memory of this process"));
        refusals += 1;
    }
    // Reads and small commits continue.
    assert_eq!(budget.requests.held_bytes(), 60 * MIB);
    let mut client = KvClient::new(channels[0].clone());
    client.commit(put(1_000)).await.expect("a small commit");
    client.get(v1::GetRequest::default()).await.expect("a read");
    let status = client.commit(put(8 * MIB)).await.expect_err("no room for a large one");
    assert_eq!(status.code(), Code::ResourceExhausted, "{status:?}");
    most = most.max(resident_bytes().expect("the memory of this process"));
    let grown = most.saturating_sub(before) / MIB as u64;
    println!(
        "commits={COMMITS} announced_mib={} sent_mib={} held_mib={} resident_before_mib={} resident_most_mib={} grown_mib={grown}",
        COMMITS * 12,
        COMMITS * 11,
        budget.requests.held_bytes() / MIB,
        before / MIB as u64,
        most / MIB as u64
    );
    // At most 60 MiB are reserved and 4 times 32 MiB are in the windows of the connections; the rest is overhead.
    assert!(grown < 350, "{grown} MiB for {COMMITS} commits");
    // An aborted request returns its reservations.
    tasks.iter().for_each(tokio::task::JoinHandle::abort);
    until("all reservations are returned", || budget.requests.held_bytes() == 0).await;
    client.commit(put(8 * MIB)).await.expect("there is room again");
}

#[tokio::test]
async fn a_message_that_does_not_arrive_in_time_loses_its_reservation() {
    let limits = Limits { arrival: Duration::from_millis(300), ..widest() };
    let (budget, address) = served(limits).await;
    let channel = connect(&address).await;
    let status = send(channel.clone(), Incomplete::new(100 << 10, &Bytes::from_static(b"x"), 3)).await;
    assert_eq!(status.expect("a status").code(), Code::DeadlineExceeded);
    // The same applies if not even the length arrives.
    let nothing = Incomplete { header: Some(Bytes::from_static(b"\0\0")), chunk: Bytes::new(), left: 0 };
    assert_eq!(send(channel, nothing).await.expect("a status").code(), Code::DeadlineExceeded);
    assert_eq!(budget.requests.held_bytes(), 0);
    assert_eq!(budget.requests.usage(Kind::Commit).requests, 0);
}

#[tokio::test(start_paused = true)]
async fn a_slow_message_gets_more_time_but_a_trickle_does_not() {
    let budget = Budget::new(widest(), &Arc::default());
    for (bytes_per_second, is_in_time) in [(32 << 10, true), (1 << 10, false)] {
        let mut counted = RequestAccounting { fields: None, ..counted(&budget) };
        // The header of a message of 4 MiB.
        counted.inspect(&[0, 0, 0x40, 0, 0]).unwrap();
        for _ in 0..100 {
            tokio::time::advance(Duration::from_secs(1)).await;
            counted.inspect(&vec![0; bytes_per_second]).unwrap();
        }
        assert_eq!(counted.until > Instant::now(), is_in_time);
        assert!(counted.until <= Instant::now() + budget.arrival);
    }
}

fn reason(status: &Status) -> Option<Reason> {
    RpcError::from_status(status).map(|error| error.reason)
}

#[tokio::test]
async fn waiting_commits_do_not_block_reads() {
    let limits = Limits { commits: RequestLimits { requests: 2, small_bytes: 1_000 }, ..widest() };
    let (budget, address) = served(limits).await;
    let channel = connect(&address).await;
    let chunk = Bytes::from_static(b"x");
    let waiting: Vec<_> =
        (0..2).map(|_| tokio::spawn(send(channel.clone(), Incomplete::new(500, &chunk, 1)))).collect();
    // The limits of commits are exhausted, both in number and in bytes.
    until("the commits have reserved their bytes", || budget.requests.held_bytes() == 1_000).await;
    let mut client = KvClient::new(channel);
    let mut writer = client.clone();
    let third = tokio::spawn(async move { writer.commit(put(1)).await });
    until("the third commit waits", || budget.requests.usage(Kind::Commit).queued_bytes > 0).await;
    let read = v1::GetRequest { key: Bytes::from_static(b"k"), ..v1::GetRequest::default() };
    client.get(read).await.expect("a read");
    let status = client.scan(v1::ScanRequest::default()).await.expect_err("this server has no scans");
    assert_eq!(status.code(), Code::Unimplemented, "a scan is let in");
    waiting.iter().for_each(tokio::task::JoinHandle::abort);
    third.await.expect("no panic").expect("there is room again");
    until("all reservations are returned", || {
        budget.requests.held_bytes() + budget.requests.usage(Kind::Commit).queued_bytes == 0
    })
    .await;
}

/// INV-WAIT: the commits of one connection exceed its window, which those that wait must not fill.
#[tokio::test(flavor = "multi_thread")]
async fn waiting_commits_do_not_block_their_connection() {
    let (budget, address) = served(widest()).await;
    let all = budget.reserve_text(Kind::Other, Flow::Server, widest().large_bytes).await.unwrap();
    let mut client = KvClient::new(connect(&address).await);
    let mut commits = tokio::task::JoinSet::new();
    for _ in 0..8 {
        let mut client = client.clone();
        commits.spawn(async move { client.commit(put(7 * MIB)).await });
    }

    for _ in 0..5 {
        let status = commits.join_next().await.unwrap().unwrap().expect_err("the window has room for three");
        assert_eq!(reason(&status), Some(Reason::NodeBusy), "{status:?}");
    }
    client.commit(put(1)).await.expect("a small commit");

    drop(all);
    assert!(commits.join_all().await.iter().all(Result::is_ok));
    assert!(budget.unread.lock().is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_call_waits_until_its_deadline_and_a_keep_alive_does_not_wait() {
    let get = Method::of("/understudy.v1.Kv/Get");
    let one = RequestLimits { requests: 1, small_bytes: MIB };
    let budget = Budget::new(Limits { commits: one, others: one, large_bytes: MIB, ..widest() }, &Arc::default());
    let _slots = [Kind::Commit, Kind::Other].map(|kind| budget.requests.reserve_slot(kind, Flow::Server));
    let deadline = wait_deadline(Some(Duration::from_secs(90)));
    let wait = || budget.wait_for_call(get, budget.reserve_call(get, Flow::Server, b"").unwrap(), 0, deadline);
    assert_eq!(wait().unwrap().await.unwrap_err().reason, Reason::NodeBusy);
    assert!(Instant::now() >= deadline);

    let _queue: Vec<_> = (0..1_000).map_while(|_| wait().ok()).collect();
    assert!(wait().is_err());
    for path in ["/understudy.v1.Leases/KeepAlive", "/understudy.v1.Slots/AdvanceSlot"] {
        assert!(budget.reserve_call(Method::of(path), Flow::Server, b"12").unwrap().is_complete());
    }
}

#[tokio::test]
async fn other_requests_are_limited_and_do_not_block_commits() {
    let limits = Limits { others: RequestLimits { requests: 0, small_bytes: 0 }, ..widest() };
    let (_budget, address) = served(limits).await;
    let mut client = KvClient::new(connect(&address).await);
    let status = client.get(v1::GetRequest::default()).await.expect_err("no place for a read");
    assert_eq!(reason(&status), Some(Reason::NodeBusy), "{status:?}");
    client.commit(put(1)).await.expect("a commit");
}

#[tokio::test]
async fn a_message_in_pieces_is_counted_whole_until_its_last_piece_is_sent() {
    let budget = Budget::new(widest(), &Arc::default());
    let counting = budget.count_answer(super::Answer::Read, &Extensions::new(), None, Instant::now()).unwrap();
    let value = Bytes::from(vec![7; MIB]);
    let message = v1::GetResponse { value: Some(value.clone()), token: "token".into(), ..Default::default() };
    let whole = crate::frames::encode(std::slice::from_ref(&message));
    let answer = crate::frames::Framer(counting.reservation.clone()).single(message);
    let mut body = AnswerBody::new(answer.into_body(), counting);

    let mut sent = Vec::new();
    while let Ok(piece) = poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await.unwrap().unwrap().into_data()
    {
        assert_eq!(budget.answers.held_bytes(), whole.len());
        assert_eq!(piece.as_ptr() == value.as_ptr(), piece.len() > 100, "the value is not copied");
        sent.extend_from_slice(&piece);
    }
    assert!(sent == whole);
    assert_eq!(budget.answers.held_bytes(), 0);
}

#[tokio::test]
async fn answers_are_counted_until_the_client_takes_them() {
    let limits = Limits { answer_bytes: 8 * MIB, ..widest() };
    let (budget, address) = served_with(limits, vec![b'v'; 4 * MIB].into()).await;
    let (slow, other) = (connect(&address).await, connect(&address).await);
    let mut unread = Vec::new();
    for count in 1..=2 {
        let empty_message = "\0".repeat(HEADER_BYTES);
        unread.push(post(slow.clone(), "Get", Body::new(empty_message)).await);
        until("the answer is counted", || budget.answers.held_bytes() > count * 4 * MIB).await;
    }
    let read = async |channel: &Channel| {
        let mut client = KvClient::new(channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX);
        client.get(v1::GetRequest::default()).await
    };
    let status = read(&slow).await.expect_err("this connection has no room for a third answer");
    assert_eq!(reason(&status), Some(Reason::NodeBusy), "{status:?}");
    read(&other).await.expect("another connection has room");
    drop(unread);
    until("all answers are sent or dropped", || budget.answers.held_bytes() == 0).await;
    read(&slow).await.expect("there is room again");
}

#[tokio::test]
async fn a_stream_is_slowed_if_there_is_no_room_for_its_next_message() {
    let budget = Budget::new(Limits { answer_bytes: 2 * MIB, ..widest() }, &Arc::default());
    let messages = Incomplete { header: None, chunk: vec![1; MIB].into(), left: 5 };
    let counting = budget.count_answer(super::Answer::Stream, &Extensions::new(), None, Instant::now()).unwrap();
    let mut stream = AnswerBody::new(Body::new(messages), counting);
    let mut next = || std::future::poll_fn(|context| Pin::new(&mut stream).poll_frame(context)).now_or_never();

    let unsent = [next(), next()];
    assert!(next().is_none());
    assert_eq!(budget.answers.held_bytes(), 2 * MIB);

    drop(unsent);
    assert!(next().flatten().expect("a frame").expect("no error").is_data());
    assert_eq!(budget.answers.held_bytes(), 0);
}

fn counted(budget: &Arc<Budget>) -> RequestAccounting {
    RequestAccounting {
        budget: Arc::clone(budget),
        kind: Kind::Commit,
        fields: Some(Fields::new(fields::Shape::Batch)),
        held: Arc::default(),
        message_bytes_max: MESSAGE_BYTES_MAX,
        too_large: |_, _| Status::out_of_range(""),
        progress: BodyPosition::Header { seen: 0, length: 0 },
        until: Instant::now(),
        deadline: wait_deadline(None),
        text: None,
        queued: None,
        connection: None,
        windows: budget.windows,
        message_bytes: 0,
    }
}

#[test]
fn a_header_is_counted_however_it_is_split() {
    let budget = Budget::new(widest(), &Arc::default());
    let mut body = counted(&budget);
    // The length is 0x01_02_03.
    for byte in [0, 0, 1, 2] {
        body.inspect(&[byte]).expect("a header");
        assert_eq!(budget.requests.held_bytes(), 0);
    }
    body.inspect(&[3, 9, 9]).expect("the end of the header and two bytes");
    assert_eq!(
        (budget.requests.held_bytes(), body.progress),
        (0x010203, BodyPosition::Message { missing: 0x010203 - 2 })
    );
    drop(body);
    assert_eq!(budget.requests.held_bytes(), 0);
}

#[test]
fn many_small_commits_are_counted_with_the_memory_that_they_need() {
    let budget = Budget::new(Limits { large_bytes: MIB, ..widest() }, &Arc::default());
    let batch = |commits: usize| {
        let length = u32::try_from(2 * commits).expect("a length").to_be_bytes();
        [&[0], &length[..], &b"\x0a\x00".repeat(commits)].concat()
    };
    let mut body = counted(&budget);
    body.inspect(&batch(1_000)).expect("a batch");
    assert_eq!(budget.requests.held_bytes(), 2_000 + 1_000 * FIELD_BYTES);
    let mut second = counted(&budget);
    assert!(second.admit(&batch(11_500)).expect("a batch").is_none(), "one may exceed the limit");
    assert!(counted(&budget).admit(&batch(11_500)).expect("a batch").is_some(), "the next one waits");
    drop(second);
    let refused = counted(&budget).inspect(&batch(20_000)).expect_err("there is never room");
    assert_eq!(reason(&refused), Some(Reason::LimitExceeded), "{refused:?}");
    drop(body);
    assert_eq!(budget.requests.held_bytes(), 0);
}

#[test]
fn a_second_message_and_an_oversized_message_reserve_nothing() {
    let budget = Budget::new(widest(), &Arc::default());
    let mut body = counted(&budget);
    body.inspect(&[0, 0, 0, 0, 1, 7]).expect("a message");
    assert_eq!(body.inspect(&[0]).expect_err("another").code(), Code::InvalidArgument);
    let mut body = counted(&budget);
    assert_eq!(body.inspect(&[0, 0xff, 0xff, 0xff, 0xff]).expect_err("too large").code(), Code::OutOfRange);
    assert_eq!(budget.requests.held_bytes(), 1);
}

#[test]
fn a_message_that_leaves_no_room_for_its_own_fields_is_not_to_be_retried() {
    let commits = 40_000;
    let budget = Budget::new(Limits { large_bytes: commits * FIELD_BYTES, ..widest() }, &Arc::default());
    let length = u32::try_from(2 * commits).expect("a length").to_be_bytes();
    let batch = [&[0], &length[..], &b"\x0a\x00".repeat(commits)].concat();
    let refused = counted(&budget).inspect(&batch).expect_err("there is never room");
    assert_eq!(reason(&refused), Some(Reason::LimitExceeded), "{refused:?}");
}
