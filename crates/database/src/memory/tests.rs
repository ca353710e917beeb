//! INV-WAIT, for answers.

use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::poll;
use tokio::time::sleep;
use understudy_api::error::Reason;

use super::ledger::{DEADLOCK_AFTER, STALL_MAX, UNSENT_MAX};
use super::*;

const LIMIT: usize = 1 << 20;

/// Never takes its message.
#[derive(Default)]
struct Client {
    unsent: Mutex<Option<Bytes>>,
    /// What it takes of other messages between two checks.
    pace_bytes: u64,
    sent_bytes: AtomicU64,
}

impl Connection for Client {
    fn sent_bytes(&self) -> u64 {
        self.sent_bytes.fetch_add(self.pace_bytes, Ordering::Relaxed)
    }

    fn close(&self) {
        self.unsent.lock().take();
    }
}

impl Client {
    fn holding(pool: &Arc<AnswerPool>, port: u16, bytes: usize, pace_bytes: u64) -> Arc<Self> {
        let client = Arc::new(Self { pace_bytes, ..Self::default() });
        let account = pool.account(Some(([127, 0, 0, 1], port).into()), Some(client.clone()));
        *client.unsent.lock() = Some(account.try_hold(bytes).unwrap().send(vec![0; bytes].into()));
        client
    }

    fn is_closed(&self) -> bool {
        self.unsent.lock().is_none()
    }
}

fn reservation(pool: &Arc<AnswerPool>, port: u16) -> MemoryReservation {
    MemoryReservation::new(pool.account(Some(([127, 0, 0, 1], port).into()), None), None)
}

#[tokio::test(start_paused = true)]
async fn a_read_waits_without_its_answer_and_is_not_overtaken() {
    let pool = AnswerPool::new(LIMIT);
    let [holder, large, small] = [1, 2, 3].map(|port| reservation(&pool, port));
    assert!(holder.try_fit(LIMIT));

    let answer = Arc::new(2 * LIMIT);
    let mut first = pin!(large.read(|| std::future::ready(Ok(Arc::clone(&answer))), |bytes| **bytes));
    let mut second = pin!(small.wait_for(SMALL_BYTES_MAX + 1));
    assert!(poll!(&mut first).is_pending());
    assert!(poll!(&mut second).is_pending());
    assert_eq!(Arc::strong_count(&answer), 1);

    drop(holder);
    assert!(poll!(&mut second).is_pending());
    first.await.unwrap();
    drop(large.take());
    second.await.unwrap();
    assert_eq!(pool.held_bytes(), SMALL_BYTES_MAX + 1);
}

#[test]
fn two_slow_readers_leave_room_for_the_others() {
    let pool = AnswerPool::new(LIMIT);
    let fill = |port| {
        let answers = std::iter::repeat_with(|| reservation(&pool, port));
        Vec::from_iter(answers.take_while(|answer| answer.try_fit(LIMIT / 8)))
    };
    let slow = [1, 2].map(fill);
    assert_eq!(slow.each_ref().map(Vec::len), [4, 2]);
    assert!(reservation(&pool, 3).try_fit(LIMIT / 8));
}

#[tokio::test(start_paused = true)]
async fn the_connection_that_holds_the_least_goes_first_and_equal_ones_take_turns() {
    let pool = AnswerPool::new(LIMIT);
    let [some, blocker, of_holder, first, second, late] = [1, 2, 1, 3, 3, 4].map(|port| reservation(&pool, port));
    assert!(some.try_fit(LIMIT / 8) && blocker.try_fit(LIMIT));
    let calls = [&of_holder, &first, &second, &late];
    let mut waiting = calls.map(|call| Box::pin(call.wait_for(LIMIT)));
    for wait in &mut waiting {
        assert!(poll!(wait).is_pending());
    }

    drop(blocker);
    for turn in [1, 3, 2, 0] {
        assert!(poll!(&mut waiting[turn]).is_ready(), "{turn}");
        assert_eq!(pool.held_bytes(), LIMIT / 8 + LIMIT);
        drop(calls[turn].take());
    }
}

#[tokio::test(start_paused = true)]
async fn a_scan_that_waits_for_the_paused_scans_of_its_connection_is_refused() {
    for (pace_bytes, patience) in [(0, DEADLOCK_AFTER), (1 << 20, UNSENT_MAX)] {
        let pool = AnswerPool::new(LIMIT);
        let client = Arc::new(Client { pace_bytes, ..Client::default() });
        let account = pool.account(None, Some(client.clone()));
        let [paused, further] = [(); 2].map(|()| MemoryReservation::new(account.clone(), None).for_pages());
        assert!(paused.try_fit(LIMIT / 2));
        *client.unsent.lock() = Some(paused.take().unwrap().send(vec![0; LIMIT / 2].into()));

        let began = Instant::now();
        let error = further.wait_for(LIMIT / 2).await.unwrap_err();
        assert_eq!((error.reason, error.get("limit")), (Reason::LimitExceeded, Some("524288")));
        assert!((patience..patience + Duration::from_secs(1)).contains(&began.elapsed()));
        assert_eq!(pool.held_bytes(), LIMIT / 2);
        assert!(!client.is_closed());
    }
}

#[tokio::test(start_paused = true)]
async fn a_scan_is_not_refused_if_the_disconnection_of_another_client_makes_room() {
    let pool = AnswerPool::new(LIMIT);
    let clients = [(1, LIMIT / 8), (2, LIMIT / 2), (3, LIMIT / 2)].map(|(port, bytes)| {
        let client = Arc::new(Client::default());
        let account = pool.account(Some(([127, 0, 0, 1], port).into()), Some(client.clone()));
        let page = MemoryReservation::new(account, None).for_pages();
        assert!(page.try_fit(bytes));
        *client.unsent.lock() = Some(page.take().unwrap().send(vec![0; bytes].into()));
        client
    });

    reservation(&pool, 1).for_pages().wait_for(LIMIT / 8).await.unwrap();
    assert_eq!(clients.map(|client| client.is_closed()), [false, true, false]);
}

#[tokio::test(start_paused = true)]
async fn a_wait_that_ends_early_leaves_nothing_behind() {
    let pool = AnswerPool::new(LIMIT);
    let [holder, cancelled] = [1, 2].map(|port| reservation(&pool, port));
    assert!(holder.try_fit(LIMIT));

    let deadline = Instant::now() + Duration::from_secs(7);
    let error = MemoryReservation::new(pool.account(None, None), Some(deadline)).wait_for(LIMIT).await.unwrap_err();
    assert_eq!(error.reason, Reason::NodeBusy);
    assert!(Instant::now() >= deadline);

    let mut waiting = Box::pin(cancelled.wait_for(LIMIT));
    assert!(poll!(&mut waiting).is_pending());
    drop(holder);
    drop(waiting);
    assert_eq!(pool.held_bytes(), 0);
}

#[tokio::test(start_paused = true)]
async fn one_client_that_does_not_read_delays_only_itself() {
    let pool = AnswerPool::new(LIMIT);
    let client = Client::holding(&pool, 1, LIMIT / 2, 0);
    let began = Instant::now();
    let own = reservation(&pool, 1);
    let mut waiting = pin!(own.wait_for(LIMIT));
    assert!(poll!(&mut waiting).is_pending());
    assert!(reservation(&pool, 2).try_fit(LIMIT));

    waiting.await.unwrap();
    assert!(client.is_closed());
    assert!(began.elapsed() >= UNSENT_MAX);
}

#[tokio::test(start_paused = true)]
async fn stalled_clients_are_disconnected_only_as_far_as_others_need_their_memory() {
    let pool = AnswerPool::new(LIMIT);
    let clients = [(1, LIMIT / 2, 1 << 20), (2, LIMIT / 4, 0), (3, LIMIT / 3, 0)]
        .map(|(port, bytes, pace_bytes)| Client::holding(&pool, port, bytes, pace_bytes));
    sleep(2 * STALL_MAX).await;
    assert!(!clients.iter().any(|client| client.is_closed()));

    let began = Instant::now();
    reservation(&pool, 4).wait_for(LIMIT).await.unwrap();
    assert!(began.elapsed() < 2 * STALL_MAX);
    assert_eq!(clients.map(|client| client.is_closed()), [false, false, true]);
}

#[tokio::test(start_paused = true)]
async fn other_traffic_does_not_excuse_an_unread_message_forever() {
    let pool = AnswerPool::new(LIMIT);
    let client = Client::holding(&pool, 1, LIMIT, 1 << 20);
    let began = Instant::now();

    reservation(&pool, 2).wait_for(LIMIT).await.unwrap();
    assert!(client.is_closed());
    assert!(began.elapsed() >= UNSENT_MAX);
}

#[tokio::test(start_paused = true)]
async fn clients_that_hold_no_more_than_half_are_not_disconnected() {
    let pool = AnswerPool::new(LIMIT);
    let slow = [1, 2].map(|port| Client::holding(&pool, port, LIMIT / 4, 0));
    let busy = reservation(&pool, 3);
    assert!(busy.try_fit(LIMIT));

    let waiting = reservation(&pool, 4);
    assert!(tokio::time::timeout(2 * UNSENT_MAX, waiting.wait_for(LIMIT)).await.is_err());
    assert!(!slow.iter().any(|client| client.is_closed()));
}

#[test]
fn large_answers_never_make_a_small_one_wait() {
    let pool = AnswerPool::new(LIMIT);
    let clients = [1, 2].map(|port| Client::holding(&pool, port, LIMIT, 0));
    for port in [1, 3] {
        let account = pool.account(Some(([127, 0, 0, 1], port).into()), None);
        assert!(account.try_hold(SMALL_BYTES_MAX + 1).is_err());
        assert!(account.try_hold(SMALL_BYTES_MAX).is_ok());
        assert!(reservation(&pool, port).try_fit(SMALL_BYTES_MAX));
    }
    assert!(!clients.iter().any(|client| client.is_closed()));
}

#[test]
fn an_answer_that_grows_moves_to_the_large_ones() {
    let pool = AnswerPool::new(LIMIT);
    let growing = reservation(&pool, 1);
    assert!(growing.try_fit(SMALL_BYTES_MAX) && growing.try_fit(LIMIT));
    assert_eq!(pool.held_bytes(), LIMIT);
    assert!(reservation(&pool, 1).try_fit(SMALL_BYTES_MAX));
    assert!(!reservation(&pool, 2).try_fit(LIMIT));
}

#[test]
fn pages_of_any_size_leave_room_for_every_answer_and_large_pages_for_the_others() {
    let pool = AnswerPool::new(LIMIT);
    let fill = |bytes| {
        let pages = (1..).map(|port| reservation(&pool, port).for_pages());
        Vec::from_iter(pages.take_while(|page| page.try_fit(bytes)))
    };

    let _large = fill(4 << 20);
    let ordinary = fill(reservation(&pool, 1).page_bytes());
    assert_eq!(ordinary.len(), 256);
    for bytes in [SMALL_BYTES_MAX, 4 << 20] {
        assert!(reservation(&pool, 1).try_fit(bytes));
    }
}
