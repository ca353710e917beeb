//! Tests logins, refusals and limits against fake nodes.

use std::time::{Duration, Instant};

use futures::future::try_join_all;
use understudy_api::error::{Reason, RpcError};
use understudy_client::{Client, ClientError, Commit, Options, ReadOptions, Security};
use understudy_net::cert::{Ca, Validity};

use crate::fake::{Cluster, Step};

const HOUR: Duration = Duration::from_secs(3600);

/// Three nodes with access control, of which the last is the primary.
fn cluster() -> Cluster {
    let cluster = Cluster::start(3, Some(2));
    let mut users = cluster.users();
    (users.is_new, users.enabled, users.password, users.valid_for) = (true, true, "right".to_owned(), HOUR);
    drop(users);
    cluster
}

async fn client(cluster: &Cluster, security: Security) -> Client {
    Client::connect_with(cluster.addresses(), Options::default(), security).await.expect("a client")
}

fn password(password: &str) -> Security {
    Security::new().password("app", password)
}

/// At the deadline, the error would be `Unavailable`.
async fn assert_every_call_is_refused(client: &Client, reason: &str) {
    let errors = [
        client.put("k", "v").await.err(),
        client.get("k").await.err(),
        client.get_eventual("k").await.err(),
        client.read("k", ReadOptions::eventual()).await.err(),
        client.commit_batch(vec![Commit::new().delete("k")]).await.expect("results").remove(0).err(),
        client.try_status().await.err(),
        client.replication().await.err(),
        client.events(1).await.err(),
        client.switchover(None).await.err(),
        client.system_id().await.err(),
    ];
    for (call, error) in errors.iter().enumerate() {
        let is_explained = matches!(error, Some(ClientError::Invalid { message }) if message.contains(reason));
        assert!(is_explained, "call {call}: {error:?}");
    }
    let restart = client.restart("a", None).await.expect_err("a refusal").to_string();
    assert!(restart.contains(reason) && !restart.contains("no node answers"), "{restart}");
    assert!(client.ping().await.iter().all(|node| node.answer.is_ok()));
}

#[expect(dead_code, reason = "it need only compile")]
fn calls_can_be_spawned(client: &'static Client) {
    tokio::spawn(async { client.switchover(None).await });
    tokio::spawn(async { client.try_status().await });
    tokio::spawn(async { client.ping().await });
    tokio::spawn(async { client.set_password("ann", "new").await });
}

#[tokio::test]
async fn all_tasks_share_one_login_also_after_a_refusal_and_a_failover() {
    let mut cluster = cluster();
    let client = client(&cluster, password("right")).await;
    let many = || try_join_all((0..20).map(|_| client.put("k", "v")));
    many().await.unwrap();
    assert_eq!(cluster.users().refused_requests, 0);
    assert_eq!(cluster.users().logins, 1);
    cluster.users().tokens.clear();
    cluster.kill(2);
    cluster.promote(0);
    many().await.unwrap();
    assert_eq!((cluster.users().logins, cluster.commit_count()), (2, 40));
}

#[tokio::test]
async fn a_token_is_renewed_before_a_node_refuses_it() {
    let cluster = cluster();
    cluster.users().valid_for = Duration::from_millis(150);
    let client = client(&cluster, password("right")).await;
    while cluster.users().logins < 3 {
        client.get("k").await.unwrap();
    }
    assert_eq!(cluster.users().refused_requests, 0);
}

#[tokio::test]
async fn a_node_that_is_frozen_or_behind_does_not_stop_the_login() {
    let cluster = cluster();
    cluster.freeze(0);
    cluster.users().frozen = Some(0);
    cluster.users().behind = Some(1);
    let client = client(&cluster, password("right")).await;
    client.put("k", "v").await.unwrap();
    client.get_eventual("k").await.unwrap();
}

#[tokio::test]
async fn wrong_credentials_fail_every_call_with_the_reason() {
    let cluster = cluster();
    assert_every_call_is_refused(&client(&cluster, password("wrong")).await, "password is wrong").await;
    assert_every_call_is_refused(&client(&cluster, Security::new()).await, "needs a user").await;
    assert_every_call_is_refused(&client(&cluster, Security::new().token("old")).await, "needs a user").await;
    let refused = client(&cluster, password("right")).await.remove_user("ann").await;
    assert_eq!(refused, Err(ClientError::Invalid { message: "the user lacks the role admin".to_owned() }));
}

#[tokio::test]
async fn tls_to_a_server_without_it_fails_every_call_with_the_reason() {
    let (cluster, dir) = (cluster(), tempfile::tempdir().unwrap());
    let ca = dir.path().join("ca.crt");
    let missing = Client::connect_with(cluster.addresses(), Options::default(), Security::new().ca(&ca)).await;
    assert!(missing.is_err_and(|error| error.to_string().contains("ca.crt")));
    std::fs::write(&ca, Ca::new(Validity::days(1)).unwrap().cert_pem()).unwrap();
    assert_every_call_is_refused(&client(&cluster, password("right").ca(ca)).await, "does not use TLS").await;
    assert_eq!(cluster.users().logins, 0);
}

#[tokio::test]
async fn credentials_may_come_before_the_cluster_knows_them() {
    let cluster = Cluster::start(3, Some(2));
    let client = client(&cluster, password("right")).await;
    client.put("with", "servers without users").await.unwrap();

    cluster.users().is_new = true;
    let later = self::client(&cluster, password("right")).await;
    for _ in 0..10 {
        later.put("without", "the user").await.unwrap();
    }
    assert!(cluster.users().logins <= 3, "at most once at each node");

    cluster.users().password = "right".to_owned();
    cluster.users().valid_for = HOUR;
    cluster.users().enabled = true;
    for client in [client, later] {
        client.put("with", "access control").await.unwrap();
    }
}

#[tokio::test]
async fn a_refusal_after_an_unanswered_attempt_leaves_the_outcome_unknown() {
    let mut cluster = cluster();
    let client = client(&cluster, password("right")).await;
    let denied = || Step::Refuse(RpcError::new(Reason::PermissionDenied, "no longer allowed"));
    cluster.script(2, [denied(), Step::DoThenLose, denied()]);
    assert!(matches!(client.put("k", "v").await, Err(ClientError::Invalid { .. })));
    assert!(matches!(client.put("k", "v").await, Err(ClientError::Unknown { .. })));

    // The password changes and the primary dies during an attempt, so the search for the next primary is refused.
    cluster.script(2, [Step::Hang]);
    let mut requests = cluster.commit_requests();
    let revoke = async {
        drop(requests.wait_for(|count| *count == 4).await.unwrap());
        cluster.users().password = "changed".to_owned();
        cluster.users().tokens.clear();
        cluster.kill(2);
    };
    let (outcome, ()) = tokio::join!(client.put("k", "v"), revoke);
    assert!(
        matches!(&outcome, Err(ClientError::Unknown { why, .. }) if why.contains("password is wrong")),
        "{outcome:?}"
    );
}

#[tokio::test]
async fn a_limited_request_is_sent_again_after_the_pause_that_the_node_names() {
    const PAUSE: Duration = Duration::from_millis(300);
    let cluster = Cluster::start(1, Some(0));
    let client = client(&cluster, Security::new()).await;
    let limited = || RpcError::rate_limited("too fast", PAUSE);
    cluster.script(0, [Step::Refuse(limited())]);
    cluster.refuse_reads(0, [limited()]);
    let began = Instant::now();
    client.put("k", "v").await.unwrap();
    client.get_eventual("k").await.unwrap();
    assert!(began.elapsed() >= 2 * PAUSE);
}

#[tokio::test]
async fn a_password_for_another_user_is_not_sent_without_tls_either() {
    // The address is refused before a connection is made. It is this machine, but not by the name of loopback.
    let client = Client::connect(["0.0.0.0:1"], Options::default()).await.unwrap();
    for error in
        [client.login("ann", "secret").await.unwrap_err(), client.set_password("ann", "secret").await.unwrap_err()]
    {
        assert!(matches!(&error, ClientError::Invalid { message } if message.contains("without TLS")), "{error}");
    }
}

#[tokio::test]
async fn the_password_is_used_where_the_certificate_is_not_admitted() {
    let cluster = cluster();
    cluster.users().refuses_certificate = true;
    client(&cluster, password("right")).await.put("k", "v").await.unwrap();
}

#[tokio::test]
async fn a_change_of_users_with_an_unknown_outcome_is_not_sent_again() {
    let cluster = cluster();
    let client = client(&cluster, password("right")).await;
    let unknown = RpcError::new(Reason::Internal, "the change may have been made: no majority");
    for failure in [unknown.into(), tonic::Status::unavailable("the connection broke")] {
        // The first node is passed over, and the third would refuse.
        cluster.users().failures = vec![failure, RpcError::not_ready("the change", "no leader").into()];
        let outcome = client.remove_user("ann").await;
        assert!(
            matches!(&outcome, Err(ClientError::Unavailable { why }) if why.contains("may have been made")),
            "{outcome:?}"
        );
    }
}

#[tokio::test]
async fn a_client_that_has_added_its_own_user_logs_in_to_turn_access_control_on() {
    let cluster = Cluster::start(1, Some(0));
    cluster.users().is_new = true;
    let client = client(&cluster, password("right")).await;
    client.put("without", "the user").await.unwrap();
    cluster.users().password = "right".to_owned();
    cluster.users().valid_for = HOUR;
    client.enable_access(true).await.expect_err("the fake nodes refuse every change");
    assert_eq!(cluster.users().tokens.len(), 1);
}
