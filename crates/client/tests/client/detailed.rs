//! Tests what bindings for other languages use, against fake nodes: detailed errors, writes in doubt, and driven transactions.

use std::pin::pin;
use std::time::Duration;

use understudy_api::error::{RpcError, UnknownWhy};
use understudy_client::{
    Builder, Client, ClientError, Compare, ErrorKind, InDoubt, Lsn, Options, Position, ReadOptions, ReadPreference,
    Reason, Security, Session, TransactOptions, Write, v1,
};

use crate::fake::{Cluster, Step};

const HOUR: Duration = Duration::from_secs(3_600);

fn start() -> (Cluster, Session) {
    let cluster = Cluster::start(3, Some(0));
    let options = Options { deadline: HOUR, ..Options::default() };
    let client =
        Builder::new(cluster.addresses(), options, Security::new()).expect("endpoints").build().expect("no files");
    (cluster, client.session())
}

fn increment_step() -> v1::Step {
    v1::Step { step: Some(v1::step::Step::Increment(v1::IncrementStep { key: "n".into(), by: 1, ttl: None })) }
}

fn increment() -> Write {
    let txn = v1::Txn { then: vec![increment_step()], ..Default::default() };
    let request = v1::TxnRequest { txn: Some(txn), ..Default::default() };
    Write::decode("Kv/Txn", prost::Message::encode_to_vec(&request).into()).expect("a transaction")
}

fn cancelled() -> Step {
    Step::DoThenUnknown(RpcError::commit_outcome_unknown(None, UnknownWhy::Cancelled))
}

async fn skip(time: Duration) {
    tokio::time::pause();
    tokio::time::advance(time).await;
    tokio::time::resume();
}

#[tokio::test]
async fn a_write_in_doubt_can_be_stored_and_takes_effect_once() {
    let (cluster, session) = start();
    cluster.script(0, [Step::DoThenLose, Step::Refuse(RpcError::not_a_number(b"n"))]);

    let error = session.send(increment()).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unknown);
    assert_eq!(
        error.cause().map(|cause| (cause.kind(), cause.reason())),
        Some((ErrorKind::Refused, Some(Reason::NotANumber)))
    );

    let InDoubt { write, sent_at } = error.in_doubt().unwrap().clone();
    let write = Write::decode(write.method(), write.encode().into()).unwrap();
    let stored = InDoubt { write, sent_at };
    assert!(session.resolve(&stored, HOUR).await.unwrap().already_done);
    assert_eq!(cluster.commit_count(), 1);

    let old = InDoubt { sent_at: sent_at - 2 * HOUR, ..stored };
    assert_eq!(session.resolve(&old, HOUR).await.unwrap_err().kind(), ErrorKind::Usage);
}

#[tokio::test]
async fn an_error_at_the_deadline_names_the_present_obstacle() {
    let (mut cluster, session) = start();
    session.send(increment()).await.unwrap();
    cluster.kill(0);

    let error = session.with_deadline(Duration::from_secs(2)).client().get("n").await.unwrap_err();
    assert!(error.to_string().contains(&format!("no answer from primary n0 at {}", cluster.address(0))), "{error}");
}

#[tokio::test]
async fn a_pause_beyond_the_deadline_is_not_waited_for() {
    let (cluster, session) = start();
    cluster.script(0, [Step::Refuse(RpcError::rate_limited("too many", 2 * HOUR))]);

    let error = session.send(increment()).await.unwrap_err();

    assert_eq!((error.kind(), error.reason()), (ErrorKind::Unavailable, Some(Reason::RateLimited)));
}

#[tokio::test]
async fn closing_the_client_leaves_a_write_in_flight_in_doubt() {
    let (cluster, session) = start();
    cluster.script(0, [Step::Hang]);
    let close = async {
        cluster.commit_requests().wait_for(|received| *received == 1).await.unwrap();
        session.client().close();
    };

    let (in_flight, ()) = tokio::join!(session.send(increment()), close);

    assert!(in_flight.unwrap_err().in_doubt().is_some());
    assert_eq!(session.send(increment()).await.unwrap_err().kind(), ErrorKind::Usage);
}

#[tokio::test]
async fn a_position_that_the_primary_does_not_reach_ends_the_read_after_one_wait() {
    let (cluster, session) = start();
    let mut token = session.put("k", "v").await.unwrap().token.unwrap();
    token.position = Position::new(token.position.timeline, Lsn::new(u64::MAX / 2));

    for options in [ReadOptions::linearizable().token(token), ReadOptions::session(Some(token))] {
        let asked = cluster.gets_at(0);
        let mut read = pin!(session.get_with("k".into(), options));
        while cluster.gets_at(0) < asked + 2 {
            assert!(tokio::time::timeout(Duration::from_millis(10), &mut read).await.is_err(), "it is retried");
        }

        skip(Duration::from_secs(10)).await;
        let error = read.await.unwrap_err();
        assert_eq!(error.reason(), Some(Reason::PositionNotReached));
        assert!(error.to_string().contains("check the position"), "{error}");
    }
}

#[tokio::test]
async fn a_read_that_prefers_the_primary_leaves_it_while_it_is_silent() {
    let (cluster, session) = start();
    let options = ReadOptions::eventual().preference(ReadPreference::Primary);
    session.get_with("k".into(), options).await.unwrap();

    cluster.freeze(0);
    session.get_with("k".into(), options).await.unwrap();

    assert!(cluster.gets_at(1) + cluster.gets_at(2) > 0);
}

#[tokio::test]
async fn a_session_that_resets_itself_reports_a_lost_commit_once_although_it_has_written_again() {
    let (cluster, session) = start();
    let session = session.automatic_reset();
    let options = ReadOptions::session(None).preference(ReadPreference::Primary);
    let lost = session.put("k", "lost").await.unwrap();
    cluster.promote(1);
    let later = session.put("k", "later").await.unwrap();
    cluster.refuse_reads(1, [RpcError::position_abandoned("the read", lost.position, None, later.position.timeline)]);

    let error = session.get_with("k".into(), options).await.unwrap_err();
    assert_eq!(error.reason(), Some(Reason::PositionAbandoned));

    session.get_with("k".into(), options).await.unwrap();
    let sent: Vec<_> = cluster.reads_at(1).into_iter().map(|read| read.token.to_vec()).collect();
    assert_eq!(sent, [lost.token.unwrap().to_bytes(), later.token.unwrap().to_bytes()]);
}

#[tokio::test]
async fn without_discovery_only_the_endpoints_are_used() {
    let cluster = Cluster::start(3, Some(0));
    let options = Options { deadline: Duration::from_secs(2), ..Options::default() };
    let builder = Builder::new([cluster.address(1)], options, Security::new()).unwrap().discover(false);
    let session = builder.build().unwrap().session();

    session.with_deadline(HOUR).get("k").await.unwrap();
    let error = session.send(increment()).await.unwrap_err();

    assert_eq!(error.reason(), Some(Reason::NotPrimary), "the fake forwards nothing: {error}");
    for other in [0, 2] {
        assert_eq!(cluster.status_requests_at(other) + cluster.gets_at(other) + cluster.commits_at(other).len(), 0);
    }
}

#[tokio::test]
async fn a_conflict_differs_from_a_failed_requirement() {
    async fn transact(client: &Client, is_required: bool) -> ClientError {
        let options = TransactOptions::new().deadline(Duration::from_secs(1));
        let done = client.transact_with(options, async |tx| {
            tx.get("k").await?;
            tx.put("k", "v");
            if is_required {
                tx.require(Compare::exists("k"));
            }
            Ok::<_, ClientError>(())
        });
        done.await.unwrap_err()
    }
    let (_cluster, session) = start();

    let requirement = transact(session.client(), true).await;
    let conflict = transact(session.client(), false).await;

    assert!(conflict.is_conflict(), "{conflict}");
    assert!(!requirement.is_conflict());
    assert_eq!([conflict.reason(), requirement.reason()], [Some(Reason::PreconditionFailed); 2]);
}

#[tokio::test]
async fn only_a_recent_commit_of_a_transaction_is_resolved() {
    let (cluster, session) = start();
    let commit = async || {
        let mut runs = session.runs(TransactOptions::new().deadline(Duration::from_secs(330)).resolve_for(HOUR));
        let mut run = runs.begin();
        run.write(increment_step()).unwrap();
        runs.commit(run).await
    };

    cluster.script(0, [cancelled()]);
    assert!(commit().await.unwrap().is_some());
    assert_eq!(cluster.commits_at(0).len(), 2);

    cluster.script(0, [Step::Hang]);
    let wait = async {
        cluster.commit_requests().wait_for(|received| *received == 3).await.unwrap();
        skip(Duration::from_secs(360)).await;
    };
    let (late, ()) = tokio::join!(commit(), wait);
    assert_eq!(late.unwrap_err().kind(), ErrorKind::Unknown);
    assert_eq!(cluster.commits_at(0).len(), 3);
}

#[tokio::test]
async fn the_requests_of_a_transaction_share_its_total_time_and_the_caller_takes_none_of_it() {
    let (cluster, session) = start();
    let mut runs = session.runs(TransactOptions::new().total_time(Duration::from_secs(100)));
    let mut run = runs.begin();
    run.get("a".into()).await.unwrap();
    skip(HOUR).await;
    run.get("b".into()).await.unwrap();

    cluster.delay_reads(0, HOUR);
    let asked = cluster.gets_at(0);
    {
        let mut slow = pin!(run.get("c".into()));
        while cluster.gets_at(0) == asked {
            assert!(tokio::time::timeout(Duration::from_millis(10), &mut slow).await.is_err());
        }
        skip(Duration::from_secs(100)).await;
        assert_eq!(slow.await.unwrap_err().kind(), ErrorKind::Unavailable);
    }

    run.write(increment_step()).unwrap();
    assert_eq!(runs.commit(run).await.unwrap_err().kind(), ErrorKind::Unavailable);
    assert!(cluster.commits_at(0).is_empty());
}
