use std::net::Ipv4Addr;

use tokio::time::advance;
use understudy_rules::access::{Access, Credentials, KeyUse};

use super::*;

struct FixedSocket;

impl Socket for FixedSocket {
    fn received_bytes(&self) -> u64 {
        100
    }

    fn sent_bytes(&self) -> u64 {
        10
    }

    fn close(&self) {}
}

fn connect(node: &Arc<Activity>, host: u32) -> Arc<Session> {
    node.open("native", (Ipv4Addr::from(host), 1).into(), String::new(), Box::new(FixedSocket))
}

fn call(session: &Arc<Session>, kind: CallKind) -> OpenCall {
    OpenCall::begin(Arc::clone(session), "Kv/Get", kind, Stage::Admission, Instant::now())
}

fn read(session: &Arc<Session>, key: &str) {
    call(session, CallKind::Short).enter(|| note_read(&[KeyUse::Read(key.as_bytes())]));
}

#[test]
fn short_connections_are_added_up_and_sampled_until_the_window_has_passed() {
    let node = Arc::<Activity>::default();
    for number in 0..40_000 {
        read(&connect(&node, 1), if number % 4 == 0 { "rare" } else { "frequent" });
    }

    let snapshot = node.snapshot();
    assert!(snapshot.sessions.is_empty());
    assert_eq!(snapshot.past.len(), 1);
    let Counts { new_connections, calls, reads, sent_bytes, .. } = snapshot.past[0].1;
    assert_eq!([new_connections, calls, reads, sent_bytes], [40_000, 40_000, 40_000, 400_000]);

    assert!(snapshot.samples.len() < 2_500);
    let rare: usize = snapshot.samples.iter().filter(|it| it.key.as_bytes() == b"rare").map(|it| it.weight).sum();
    assert!((8_000..12_000).contains(&rare), "{rare}");

    (0..WINDOW_SECONDS).for_each(|_| node.tick());
    assert!(node.snapshot().past.is_empty());
    assert!(node.snapshot().samples.is_empty());
}

#[test]
fn clients_beyond_the_limit_share_one_entry() {
    let node = Arc::<Activity>::default();
    (0..5_000).for_each(|host| read(&connect(&node, host), "k"));

    let past = node.snapshot().past;
    assert_eq!(past.len(), PAST_CLIENTS_MAX + 1);
    assert_eq!(past.iter().map(|(_, counts)| counts.calls).sum::<u64>(), 5_000);
}

#[tokio::test(start_paused = true)]
async fn a_slow_call_has_the_stages_in_which_it_waited() {
    let node = Arc::<Activity>::default();
    node.set_slow_call_ms(2_500);
    let session = connect(&node, 1);
    let others = [call(&session, CallKind::Endless), call(&session, CallKind::Long)];
    let mut slow = call(&session, CallKind::Short);

    advance(TICK).await;
    let quick = call(&session, CallKind::Short);
    let waiting = slow.enter(|| {
        drop(stage(Stage::Position));
        stage(Stage::Read)
    });
    advance(2 * TICK).await;
    slow.enter(|| drop(waiting));

    let report = node.snapshot().sessions.remove(0);
    assert_eq!(report.open_calls, 3);
    assert_eq!(report.oldest_call.unwrap().duration, 3 * TICK);

    drop((others, slow, quick));
    let slow_calls = node.snapshot().slow_calls;
    assert_eq!(slow_calls.len(), 1);
    assert_eq!(slow_calls[0].call.stages, [(Stage::Read, 2 * TICK), (Stage::Admission, TICK)]);
}

#[test]
fn a_connection_takes_only_a_proved_name_and_leaves_earlier_reads_to_the_earlier_user() {
    let node = Arc::<Activity>::default();
    let session = connect(&node, 1);
    let claim = |name: &str, enabled| {
        let from =
            Credentials { claimed: name.parse().ok(), ..Credentials::anonymous(Ipv4Addr::LOCALHOST.into(), false) };
        call(&session, CallKind::Short).enter(|| note_caller(&Access { enabled, ..Access::default() }, &from));
    };

    claim("ann", true);
    assert_eq!(session.id().client.user, None);

    claim("ann", false);
    read(&session, "k");
    claim("bob", false);
    let snapshot = node.snapshot();
    assert_eq!(snapshot.past[0].0.user, "ann".parse().ok());
    assert_eq!(snapshot.past[0].1.reads, 1);
    assert_eq!(snapshot.sessions[0].counts.reads, 0);
}
