//! A session with transactions, leases, locks, watches, slots and subscriptions, and a restore of them.

use anyhow::{Context, Result};
use cluster_tests::cluster::{Cluster, Options};
use cluster_tests::ports;
use cluster_tests::process::server_binary;
use cluster_tests::wait::until;
use rustix::process::{Pid, Signal, kill_process};

use super::Session;

pub const LIST: &str = "session-applications.txt";

#[tokio::test(flavor = "multi_thread")]
async fn the_commands_of_applications_stay_the_same() -> Result<()> {
    let names = ["n1", "restored"].map(str::to_owned).to_vec();
    let options = Options { names, joining: vec!["restored".to_owned()], ..Options::default() };
    let mut session = Session::start(LIST, &options.adaptive_timeout()).await?;

    let etcd = format!("127.0.0.1:{}", ports::free(1)?[0]);
    let options = Options { names: vec!["source".to_owned()], ..Options::default() };
    let source = Cluster::start(&options.node("source", &["--etcd-listen", &etcd])).await?;
    session.words.insert("SOURCE", source.address("source").to_owned());
    session.words.insert("ETCD", etcd);

    transact(&mut session).await?;
    use_leases(&mut session).await?;
    lock(&mut session).await?;
    watch(&mut session).await?;
    copy_from_the_source(&mut session).await?;
    prepare(&mut session).await?;
    receive_wal(&mut session).await?;

    session.observe(&["status", "slot list", "subscription list", "doctor"]).await?;
    session.scrape("/metrics", "n1").await?;
    restore(&mut session).await?;
    session
        .run(&["subscription drop shop", "subscription drop missing", "slot drop idle", "slot drop missing"])
        .await?;

    source.finish().await?;
    session.finish().await
}

async fn transact(session: &mut Session) -> Result<()> {
    session
        .run(&[
            "txn put item/a 1 put item/b 2 put item/c 3 put item/d 4 put text words",
            "txn get item/a get missing",
            "txn get-prefix item/ limit 1 reverse",
            "txn count-prefix item/",
            "txn put item/a 5 previous",
            "txn if number item/a gt 0 then incr item/a -1 else get item/a",
            "txn if missing item/a then put item/a 1 else get item/a",
            "txn get text if exists text then delete item/a previous end",
            "txn delete-prefix item/ limit 1 previous",
            "txn nonsense",
            "incr counter 2",
            "incr counter 9223372036854775807",
            "incr text",
            "scan --prefix item/ --count",
            "scan --prefix item/ --keys-only --reverse --limit 1",
            "delete --prefix item/",
        ])
        .await
}

async fn use_leases(session: &mut Session) -> Result<()> {
    let granted = session.json("lease grant 1h").await?;
    session.words.insert("LEASE", granted["lease"].as_str().context("a lease id")?.to_owned());

    session
        .run(&[
            "put expiring/ttl 1 --ttl 1h",
            "put expiring/leased 1 --lease LEASE",
            "get expiring/ttl",
            "get expiring/leased",
            "scan --prefix expiring/",
            "dump --prefix expiring/",
            "lease grant 1h",
            "lease keep-alive LEASE --once",
            "lease show LEASE",
            "lease list",
            "lease revoke LEASE",
            "lease show 0000000000000001",
            "lease keep-alive 0000000000000001 --once",
            "lease revoke 0000000000000001",
            "put too/late 1 --lease LEASE",
        ])
        .await
}

async fn lock(session: &mut Session) -> Result<()> {
    session.words.insert("UNDERSTUDY", server_binary()?.display().to_string());
    session.write("not-executable", "")?;

    session
        .run(&[
            "lock report -- UNDERSTUDY incr reports -o json",
            "lock report -- UNDERSTUDY nonsense",
            "lock report -- UNDERSTUDY lock report --try -- UNDERSTUDY version",
            "lock report -- ./not-executable",
            "lock report -- ./missing",
        ])
        .await
}

async fn watch(session: &mut Session) -> Result<()> {
    let put = session.json("put watched/a 1").await?;
    session.words.insert("POSITION", put["position"].to_string());

    session
        .run(&[
            "slot create search --prefix watched/",
            "slot create search",
            "slot create idle --logical",
            "put watched/a 2",
            "delete watched/a",
            "watch watched/ --from POSITION --previous --limit 2",
            "watch --slot search --limit 2",
            "watch --slot missing",
            "slot advance idle",
            "slot advance missing",
        ])
        .await
}

async fn copy_from_the_source(session: &mut Session) -> Result<()> {
    session
        .run(&[
            "txn put imported/a 1 put shop/apple green --endpoints SOURCE",
            "import etcd ETCD --once --prefix imported/",
            "import etcd ETCD --once",
            "put shop/apple red",
            "subscription create shop --from SOURCE --prefix shop/ --wait",
            "subscription create shop --from SOURCE --prefix other/",
            "subscription wait --name shop",
            "subscription pause shop",
            "subscription pause missing",
            "subscription resume shop",
            "subscription wait",
            "subscription conflicts",
            "subscription resync shop --wait",
        ])
        .await
}

/// One transaction stays prepared, for the status, the metrics and the restore.
async fn prepare(session: &mut Session) -> Result<()> {
    session
        .run(&[
            "prepare first put account/a 1",
            "prepare first put account/b 1",
            "prepare second incr account/b",
            "prepare third put account/c 1",
            "prepare fourth if exists missing then put account/d 1",
            "prepared list",
            "prepared commit first",
            "prepared rollback second",
            "prepared commit missing",
            "put account/c 2 --timeout 5s",
        ])
        .await
}

async fn receive_wal(session: &mut Session) -> Result<()> {
    session.run(&["slot create vault", "wal receive --to received --slot missing"]).await?;

    let command = "wal receive --to received --slot vault";
    let mut receiver = session.process(command)?.spawn()?;
    until("a consumer of the slot", async || {
        let slots = session.json("slot list").await?;
        let mut slots = slots.as_array().context("a list of slots")?.iter();
        Ok(slots.any(|slot| slot["name"] == "vault" && slot["active"] == true).then_some(()))
    })
    .await?;

    let id = receiver.id().context("wal receive has ended")?;
    kill_process(Pid::from_raw(id.try_into()?).context("a process id")?, Signal::TERM)?;
    let code = receiver.wait().await?.code().context("ended by a signal")?;
    session.facts.insert(format!("{command} | exit {code}"));
    Ok(())
}

async fn restore(session: &mut Session) -> Result<()> {
    session
        .run(&[
            "wal dump n1 --kind commit --values --prefix expiring/",
            "wal dump n1 --kind commit --values --prefix account/",
            "backup create --to copy",
            "restore --from copy --dry-run",
            "restore --from copy --data-dir restored --then pause",
        ])
        .await?;

    session.words.insert("RESTORED", session.cluster.address("restored").to_owned());
    session.cluster.launch_mut("restored").remove_flag("--join");
    session.cluster.start_node("restored")?;
    session.run(&["get counter --eventual --endpoints RESTORED --timeout 60s"]).await?;
    session.observe(&["status --endpoints RESTORED"]).await?;
    session.scrape("/metrics of a paused restore", "restored").await?;

    session.run(&["promote --copy --endpoints RESTORED", "slot list --endpoints RESTORED --timeout 60s"]).await?;
    session.cluster.stop_node("restored").await?;
    Ok(())
}
