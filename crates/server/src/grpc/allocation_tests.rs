//! Bounds the allocations of the most frequent calls in a whole server, so that no feature adds to them unseen.

use tokio::runtime::Runtime;
use tokio_util::sync::CancellationToken;
use understudy_api::v1;
use understudy_api::v1::kv_client::KvClient;
use understudy_member::machine::Machine;
use understudy_testkit::heap::{Counting, allocations_of_other_threads};
use understudy_testkit::{isolation, wait};

use crate::config::{Sources, load};
use crate::server::Server;

#[global_allocator]
static ALLOCATOR: Counting = Counting;

const KEYS: u64 = 50;

/// The server has its own threads, so the client is not counted. Returns its URL.
fn start_server(data_dir: &str, stop: CancellationToken) -> (String, std::thread::JoinHandle<()>) {
    // No other process uses this loopback address.
    let [_, high, middle, low] = std::process::id().to_be_bytes();
    let host = format!("127.{}.{middle}.{low}", 128 + high);
    let flags = [
        ("name", "a".to_owned()),
        ("data_dir", data_dir.to_owned()),
        ("listen", format!("{host}:7469")),
        ("peer_listen", format!("{host}:7569")),
        ("initial_cluster", format!("a={host}:7569")),
    ];
    let flags = flags.map(|(name, value)| (name.to_owned(), value)).into();
    let config = load(Sources { flags, ..Sources::default() }).unwrap();

    let server = std::thread::spawn(|| {
        Runtime::new().unwrap().block_on(async {
            let server = Server::start(config, Machine::default(), stop, Default::default()).await;
            server.unwrap().run().await.unwrap();
        });
    });
    (format!("http://{host}:7469"), server)
}

fn put(number: u64) -> v1::CommitRequest {
    let put = v1::Put { key: format!("key/{number}").into(), value: vec![0; 100].into() };
    let operation = v1::Operation { operation: Some(v1::operation::Operation::Put(put)) };
    v1::CommitRequest { operations: vec![operation], ..Default::default() }
}

/// The count of a quiet call. The timers of the server allocate, too, and on a busy machine they fall into most calls.
async fn allocations_of(mut call: impl AsyncFnMut(u64)) -> u64 {
    let mut counts = Vec::new();
    for number in 0..200 {
        let before = allocations_of_other_threads();
        call(number % KEYS).await;
        counts.push(allocations_of_other_threads() - before);
    }
    counts.sort_unstable();
    // Not the lowest, because what the server does after an answer may be counted for the next call.
    counts[counts.len() / 20]
}

#[tokio::test]
async fn frequent_calls_allocate_little() {
    if isolation::has_passed_in_own_process() {
        return;
    }
    // The longer a put waits for a disk, the more timers fall into it.
    let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
    let stop = CancellationToken::new();
    let (url, server) = start_server(dir.path().to_str().unwrap(), stop.clone());
    let mut client = KvClient::new(tonic::transport::Endpoint::from_shared(url).unwrap().connect_lazy());
    wait::until("a first commit", async || client.commit(put(0)).await.is_ok()).await;

    let puts = allocations_of(async |number| drop(client.commit(put(number)).await.unwrap())).await;
    let gets = allocations_of(async |number| {
        let request = v1::GetRequest { key: format!("key/{number}").into(), options: None };
        assert!(client.get(request).await.unwrap().get_ref().value.is_some());
    })
    .await;
    let scans = allocations_of(async |_| {
        let mut pages = client.scan(v1::ScanRequest { limit: KEYS, ..Default::default() }).await.unwrap().into_inner();
        assert_eq!(pages.message().await.unwrap().unwrap().entries.len() as u64, KEYS);
        assert!(pages.message().await.unwrap().is_none());
    })
    .await;

    drop(client);
    stop.cancel();
    understudy_types::run_blocking(|| server.join().unwrap()).await;

    // Each bound leaves a margin of about a tenth.
    println!("allocations: get={gets} put={puts} scan={scans}");
    assert!((1..=49).contains(&gets), "a get allocates {gets} times");
    assert!((1..=78).contains(&puts), "a put allocates {puts} times");
    assert!((1..=58).contains(&scans), "a scan allocates {scans} times");
}
