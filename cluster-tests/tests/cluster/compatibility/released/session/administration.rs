//! A session with users, certificates, changes of members, and the commands that need no cluster.

use anyhow::{Context, Result};
use cluster_tests::cluster::{Options, WAIT_MAX};
use cluster_tests::ports;
use cluster_tests::view::View;

use super::Session;
use crate::storage::verify::wait_for_reseed;

pub const LIST: &str = "session-administration.txt";

#[tokio::test(flavor = "multi_thread")]
async fn the_commands_of_administrators_stay_the_same() -> Result<()> {
    let names = ["n1", "n2", "n3", "n4"].map(str::to_owned).to_vec();
    let options = Options { names, joining: vec!["n4".to_owned()], ..Options::default() };
    let mut session = Session::start(LIST, &options).await?;

    work_offline(&mut session).await?;
    manage_users(&mut session).await?;
    control_access(&mut session).await?;
    apply_files(&mut session).await?;
    measure(&mut session).await?;
    operate(&mut session).await?;
    change_members(&mut session).await?;
    monitor_optional_features(&mut session).await?;
    session.run(&["members remove n4"]).await?;
    session.cluster.exclude("n4");
    session.cluster.kill9("n4")?;
    leave_a_commit_unconfirmed(&mut session).await?;

    session.cluster.kill9_all()?;
    session.write("keys.jsonl", "{\"key\": \"loaded\", \"value\": \"1\"}\n")?;
    session.run(&["ping", "demo --input keys.jsonl --rate 100 --dir demo"]).await?;
    session.finish().await
}

async fn work_offline(session: &mut Session) -> Result<()> {
    // This command prints no JSON.
    let (code, _) = session.output("completion bash").await?;
    session.facts.insert(format!("completion bash | exit {code}"));

    session
        .run(&[
            "version",
            "man .",
            "cert ca",
            "cert ca --days 1",
            "cert node n4",
            "cert user shop",
            "cert revoke certs/user-shop.crt",
        ])
        .await
}

async fn manage_users(session: &mut Session) -> Result<()> {
    session.write("password", "only-for-this-test\n")?;
    session.write("hosts", "host all 127.0.0.0/8 password\n")?;

    session
        .run(&[
            "role add shop --prefix shop/ --read",
            "role grant shop --prefix shop/ --write",
            "role revoke shop --key shop/secret",
            "role remove missing",
            "role list",
            "user add admin --role admin --new-password-file password",
            "user add admin --no-password",
            "user add shop --no-password",
            "user passwd shop --new-password-file password",
            "user grant shop shop monitor",
            "user revoke shop monitor",
            "user limit shop --requests 1000 --bytes 1MB",
            "user durability shop remote_apply",
            "user remove missing",
            "user list",
            "access set-hosts hosts",
            "access show",
            "whoami",
        ])
        .await
}

async fn control_access(session: &mut Session) -> Result<()> {
    let (primary, _) = session.find_roles().await?;
    session
        .run(&[
            "access enable",
            "access enable --user admin --password-file password",
            "login --user shop --password-file password",
            "login --user shop --password-file hosts",
            "whoami --user shop --password-file password",
            "put shop/apple red --user shop --password-file password",
            "put shop/secret 1 --user shop --password-file password",
            "get shop/apple",
        ])
        .await?;

    for path in ["/metrics", "/primary"] {
        let (code, _) = session.request(&primary, "GET", path).await?;
        session.facts.insert(format!("{path} without a user | GET {code}"));
    }

    session
        .run(&[
            "access regain --data-dir PRIMARY --user rescue --new-password-file password",
            "access disable --user admin --password-file password",
            "user remove shop",
            "role remove shop",
        ])
        .await
}

async fn measure(session: &mut Session) -> Result<()> {
    session
        .run(&[
            "bench reads --keys 100 --rate 20 --duration 1s",
            "bench commits --keys 100 --rate 20 --duration 1s",
            "bench scans --keys 100 --rate 20 --duration 1s",
        ])
        .await
}

async fn apply_files(session: &mut Session) -> Result<()> {
    // `--prepare` resets only the second setting, because the first belongs to the archive.
    let good = "cluster = { backup_keep = 3, max_wal_senders = 9 }\n\
                roles.mail.grants = [{ prefix = 'mail/', read = true }]\n";
    session.write("good.toml", good)?;
    session.write("empty.toml", "[cluster]\n")?;
    session.write("invalid.toml", "cluster.backup_keep = 'many'\n")?;

    session
        .run(&[
            "apply good.toml --dry-run",
            "apply good.toml",
            "apply good.toml --dry-run --timeout 60s",
            "apply empty.toml --prepare",
            "apply invalid.toml",
            "apply invalid.toml --prepare --best-effort",
        ])
        .await
}

async fn operate(session: &mut Session) -> Result<()> {
    session.words.insert("LATER", "in 2 hours".to_owned());
    session.words.insert("ADDRESS", session.cluster.address("n1").to_owned());

    session
        .run(&[
            "ping --endpoints ADDRESS",
            "config set checkpoint_timeout=1s",
            "config get sync_mode",
            "config get nonsense",
            "switchover --at LATER",
            "switchover --cancel",
            "restart --rolling",
        ])
        .await
}

/// Adds the node n4, replaces its data directory, moves the node to another address, seeds it again, and moves its vote.
async fn change_members(session: &mut Session) -> Result<()> {
    session.cluster.wait_settled().await?;
    session.cluster.launch_mut("n4").remove_flag("--join");
    start_n4(session).await?;
    session.run(&["members add PEER"]).await?;
    session.cluster.wait_settled().await?;

    session.cluster.stop_node("n4").await?;
    std::fs::remove_dir_all(session.cluster.data_dir("n4"))?;
    start_n4(session).await?;
    session.run(&["members replace n4 --timeout 60s"]).await?;
    session.cluster.wait_settled().await?;

    session.cluster.stop_node("n4").await?;
    session.cluster.set_peer_address("n4", format!("127.0.0.1:{}", ports::free(1)?[0]));
    start_n4(session).await?;
    session.run(&["members set-address n4 PEER"]).await?;
    session.cluster.wait_settled().await?;

    session.run(&["members reseed n4 --timeout 60s", "members admit n4"]).await?;
    wait_for_reseed(&session.cluster, "n4").await?;
    session.cluster.wait_settled().await?;

    session
        .run(&[
            "members set-vote n4 no --timeout 60s",
            "members set-vote n4 yes --timeout 60s",
            "members set-vote nobody yes",
        ])
        .await?;
    session.cluster.wait_settled().await?;
    Ok(())
}

/// Turns on the features that add fields to the status, and metrics: TLS, a delayed standby, and `max_async_lag`.
async fn monitor_optional_features(session: &mut Session) -> Result<()> {
    session.cluster.stop_node("n4").await?;
    let certs = session.cluster.dir().join("certs");
    let launch = session.cluster.launch_mut("n4");
    for (flag, file) in [("--tls-ca", "ca.crt"), ("--tls-cert", "node-n4.crt"), ("--tls-key", "node-n4.key")] {
        launch.set_flag(flag, &certs.join(file).to_string_lossy());
    }
    launch.set_flag("--tls-mode", "allow");
    launch.set_flag("--recovery-min-apply-delay", "1h");
    start_n4(session).await?;
    let (primary, _) = session.find_roles().await?;

    session.run(&["config set sync_mode=async max_async_lag=1MB", "put delayed 1"]).await?;
    let has_limit = |view: &View| view.primary()?.async_lag.as_ref().map(drop);
    session.cluster.wait_for("the limit of the lag", WAIT_MAX, has_limit).await?;
    let lists_nobody = |view: &View| view.primary()?.sync.as_ref()?.members.is_empty().then_some(());
    session.cluster.wait_for("an empty sync list", WAIT_MAX, lists_nobody).await?;

    session.observe(&["status"]).await?;
    session.scrape("/metrics", &primary).await?;
    session.scrape("/metrics of a delayed standby with TLS", "n4").await
}

/// The commit waits for a frozen standby, which the primary still counts as connected.
async fn leave_a_commit_unconfirmed(session: &mut Session) -> Result<()> {
    session.words.insert("ALL_STANDBYS", "synchronous_standby_names=ANY 2 (*)".to_owned());
    session.run(&["config set sync_mode=required ALL_STANDBYS max_async_lag= primary_timeout=1min"]).await?;
    let waits_for_both = |view: &View| (view.primary()?.sync.as_ref()?.acks == 2).then_some(());
    session.cluster.wait_for("commits to need both standbys", WAIT_MAX, waits_for_both).await?;

    let (primary, _) = session.find_roles().await?;
    let find_leader = |view: &View| Some(view.primary()?.raft.as_ref()?.leader.clone());
    let leader = session.cluster.wait_for("a Raft leader", WAIT_MAX, find_leader).await?;
    let follower = session.cluster.expected().into_iter().find(|name| *name != primary && *name != leader);

    session.cluster.freeze(&follower.context("a Raft follower")?)?;
    session.run(&["put unconfirmed 1 --timeout 5s"]).await
}

async fn start_n4(session: &mut Session) -> Result<()> {
    session.words.insert("PEER", session.cluster.peer_address("n4").to_owned());
    session.cluster.start_node("n4")?;
    session.cluster.wait_for("n4 to answer", WAIT_MAX, |view| view.answer("n4").map(drop)).await
}
