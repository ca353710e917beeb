use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
use tokio::time::{sleep, timeout};

use super::frames::PREFACE;
use super::*;

const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3_600);
const BUFFER_BYTES: usize = 16 << 10;

fn frame(kind: u8, flags: u8, length: u32) -> Vec<u8> {
    let [_, high, middle, low] = length.to_be_bytes();
    [vec![high, middle, low, kind, flags, 0, 0, 0, 0], vec![0; length as usize]].concat()
}

fn ping() -> Vec<u8> {
    frame(6, 0, 8)
}

fn data() -> Vec<u8> {
    frame(0, 0, 1 << 20)
}

fn times() -> PingTimes {
    PingTimes { interval: SECOND, timeout: 2 * SECOND, round_trip_ms_max: Arc::default() }
}

/// A client that has sent its settings, and the other end.
async fn connect(counter: Option<watch::Sender<u64>>) -> (Monitored, DuplexStream) {
    let (near, mut far) = duplex(BUFFER_BYTES);
    let mut near = Monitored::dialed(Box::new(near), times(), counter);
    let mut greeting = [PREFACE, &frame(4, 0, 0)].concat();
    near.write_all(&greeting).await.unwrap();
    far.read_exact(&mut greeting).await.unwrap();
    (near, far)
}

/// Sends 8 KiB a second.
async fn trickle(bytes: &[u8], from: &mut DuplexStream, to: &mut Monitored) {
    let sending = async {
        for piece in bytes.chunks(8 << 10) {
            sleep(SECOND).await;
            from.write_all(piece).await.unwrap();
        }
    };
    tokio::join!(sending, async { to.read_exact(&mut vec![0; bytes.len()]).await.unwrap() });
}

async fn seconds_until_dead<T: std::fmt::Debug>(operation: impl Future<Output = io::Result<T>>) -> u64 {
    let began = Instant::now();
    assert_eq!(timeout(HOUR, operation).await.unwrap().unwrap_err().kind(), io::ErrorKind::TimedOut);
    began.elapsed().as_secs()
}

#[tokio::test(start_paused = true)]
async fn silence_counts_only_while_a_ping_is_unanswered() {
    let (mut near, mut far) = connect(None).await;
    near.write_all(&ping()).await.unwrap();
    trickle(&frame(6, 1, 8), &mut far, &mut near).await;
    assert!(timeout(HOUR, near.read_u8()).await.is_err());

    near.write_all(&ping()).await.unwrap();
    assert_eq!(seconds_until_dead(near.read_u8()).await, 2);
}

#[tokio::test(start_paused = true)]
async fn a_ping_waits_for_the_longest_round_trip() {
    let (mut near, _far) = connect(None).await;
    near.times.round_trip_ms_max.store(5_000, Ordering::Relaxed);
    sleep(SECOND).await;
    near.write_all(&ping()).await.unwrap();
    assert_eq!(seconds_until_dead(near.read_u8()).await, 5);
}

#[tokio::test(start_paused = true)]
async fn a_ping_waits_as_long_as_bytes_arrive() {
    let (mut near, mut far) = connect(None).await;
    near.write_all(&ping()).await.unwrap();
    trickle(&data(), &mut far, &mut near).await;
    assert_eq!(seconds_until_dead(near.read_u8()).await, 3);
}

#[tokio::test(start_paused = true)]
async fn a_write_waits_as_long_as_bytes_leave() {
    let (mut near, mut far) = connect(None).await;
    let reading = async {
        for _ in 0..60 {
            sleep(SECOND).await;
            far.read_exact(&mut [0; 1_000]).await.unwrap();
        }
    };
    let data = data();
    assert_eq!(tokio::join!(seconds_until_dead(near.write_all(&data)), reading).0, 63);
}

#[tokio::test(start_paused = true)]
async fn a_blocked_writer_notices_receipts_and_loses_none() {
    let (mut near, mut far) = connect(None).await;
    let answering = async {
        for _ in 0..59 {
            sleep(SECOND).await;
            far.write_all(&RECEIPT).await.unwrap();
        }
    };
    let data = data();
    assert_eq!(tokio::join!(seconds_until_dead(near.write_all(&data)), answering).0, 63);

    let mut received = vec![1; 59 * RECEIPT.len()];
    near.read_exact(&mut received).await.unwrap();
    assert_eq!(received, RECEIPT.repeat(59));
}

#[tokio::test(start_paused = true)]
async fn receipts_are_sent_only_between_frames_and_blocks_of_headers() {
    let headers = [frame(1, 0, 3), frame(9, 4, 3)].concat();
    for sent in 0..=headers.len() {
        let (mut near, mut far) = connect(None).await;
        near.write_all(&headers[..sent]).await.unwrap();
        trickle(&data()[..24 << 10], &mut far, &mut near).await;
        drop(near);

        let mut received = Vec::new();
        far.read_to_end(&mut received).await.unwrap();
        let receipts = if sent == 0 || sent == headers.len() { 2 } else { 0 };
        assert_eq!(received[sent..], RECEIPT.repeat(receipts), "after {sent} bytes");
    }
}

#[tokio::test(start_paused = true)]
async fn a_receipt_that_is_cut_short_is_finished_before_the_next_frame() {
    let (mut near, mut far) = connect(None).await;
    let mut filler = frame(0, 0, u32::try_from(BUFFER_BYTES - FRAME_HEADER_BYTES - 4).unwrap());
    near.write_all(&filler).await.unwrap();
    trickle(&data()[..24 << 10], &mut far, &mut near).await;
    far.read_exact(&mut filler).await.unwrap();
    near.write_all(&ping()).await.unwrap();
    drop(near);

    let mut received = Vec::new();
    far.read_to_end(&mut received).await.unwrap();
    assert_eq!(received, [RECEIPT.to_vec(), ping()].concat());
}

#[tokio::test(start_paused = true)]
async fn an_unfinished_frame_is_counted_but_pings_and_a_single_packet_are_not() {
    let (counter, counted) = watch::channel(0);
    let (mut near, mut far) = connect(Some(counter)).await;
    trickle(&[ping().repeat(1_000), frame(0, 0, 1_400)].concat(), &mut far, &mut near).await;
    assert!(!counted.has_changed().unwrap());

    trickle(&data()[..8 << 10], &mut far, &mut near).await;
    assert!(counted.has_changed().unwrap());
}

#[tokio::test(start_paused = true)]
async fn http_1_is_left_alone() {
    let (near, mut far) = duplex(BUFFER_BYTES);
    let mut near = Monitored::accepted(Box::new(near), times());
    trickle(b"POST /v3/kv/put HTTP/1.1\r\n\r\n", &mut far, &mut near).await;
    near.write_all(&ping()).await.unwrap();
    trickle(&data(), &mut far, &mut near).await;
    assert!(timeout(HOUR, near.read_u8()).await.is_err());
    drop(near);

    let mut received = Vec::new();
    far.read_to_end(&mut received).await.unwrap();
    assert_eq!(received, ping());
}
