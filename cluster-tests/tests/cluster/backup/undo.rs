//! A restore to the moment before a mistake, for the commands that make several commits, on a cluster with TLS and users.

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, Options};
use understudy_client::{Client, Security, Step, Txn};

use crate::backup::archive::Archive;
use crate::backup::recovery::understudy;

/// More than one commit of a deletion takes.
const KEYS: usize = 2_500;

#[tokio::test(flavor = "multi_thread")]
async fn an_undo_splits_a_transaction_only_if_the_user_chooses_that() -> Result<()> {
    let cluster = Cluster::start(&Options { names: vec!["n1".to_owned()], ..Options::default() }).await?;
    let run = async |line: &str| {
        let line = format!("--endpoints {} --timeout 60s {line}", cluster.address("n1"));
        understudy(&line.split(' ').collect::<Vec<_>>()).await
    };
    let accounts = async || anyhow::Ok([run("get a").await?, run("get b").await?, run("get c").await?]);
    let commit = async |line: &str| {
        let said = run(line).await?;
        said.split_whitespace().find(|word| word.contains('@')).map(str::to_owned).context("no position is printed")
    };
    run("txn put a 100 put b 100 put c 100").await?;
    let mistake = commit("txn incr a -30 incr b 30").await?;
    let later = commit("txn incr b -10 incr c 10").await?;

    let refusal = run(&format!("undo {mistake} --apply")).await.err().context("the commit was split")?;
    ensure!(format!("{refusal:#}").contains("--split-commits"), "{refusal:#}");
    run(&format!("undo {mistake}")).await?;
    run(&format!("undo {mistake} --whole-commits --apply")).await?;
    assert_eq!(accounts().await?, ["70", "120", "110"]);

    // No key is kept once the later commit is taken back, and a key that is not selected is the user's choice.
    run(&format!("undo {later} --apply")).await?;
    run(&format!("undo {mistake} --key a --apply")).await?;
    assert_eq!(accounts().await?, ["100", "130", "100"]);

    let mistake = commit("txn incr a -30 incr b 30").await?;
    run("put b 0").await?;
    run(&format!("undo {mistake} --split-commits --apply")).await?;
    assert_eq!(accounts().await?, ["100", "0", "100"]);
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_to_the_first_printed_position_undoes_a_whole_command() -> Result<()> {
    let alone = Options { names: vec!["n1".to_owned()], ..Options::default() };
    let (cluster, certificates) = Cluster::start_with_tls(&alone).await?;
    let ca = certificates.ca_file();
    let (cert, key) = certificates.user("admin")?;
    let tls = format!("--tls-ca {} --tls-cert {} --tls-key {}", ca.display(), cert.display(), key.display());
    let admin = async |line: &str| {
        let line = format!("--endpoints {} {tls} --timeout 60s {line}", cluster.address("n1"));
        understudy(&line.split(' ').collect::<Vec<_>>()).await
    };
    admin("user add admin --role admin --no-password").await?;
    admin("access enable").await?;
    let archive = Archive::begin(&cluster).await?;
    admin("backup create").await?;

    let security = Security::new().ca(&ca).certificate(&cert, &key);
    let client = Client::connect_with(cluster.endpoints(), Default::default(), security).await?;
    let lease = client.grant_lease(std::time::Duration::from_secs(3_600)).await?;
    let keys: Vec<_> = (0..KEYS).map(|number| format!("orders/{number}")).collect();
    for chunk in keys.chunks(100) {
        let puts = chunk.iter().map(|key| Step::put(key.clone(), "paid").lease(lease));
        client.txn(puts.fold(Txn::new(), Txn::then)).await?;
    }
    client.put("other", "paid").await?;

    let dir = cluster.dir().display().to_string();
    std::fs::write(format!("{dir}/wrong"), format!("key,value\n{},wrong\n", keys.join(",wrong\n")))?;
    for (name, mistake, then) in [
        ("revoke", format!("lease revoke {lease}"), "promote"),
        ("delete", "delete --prefix orders/".to_owned(), "pause"),
        ("load", format!("load --batch 100 {dir}/wrong"), "promote"),
    ] {
        let said = admin(&mistake).await?;
        let first = said.split_whitespace().find(|word| word.contains('@')).context("no position is printed")?;
        archive.wait_complete(&cluster).await?;

        let target = format!("--to-lsn {first} --exclusive --then {then}");
        admin(&format!("restore --from {} --data-dir {dir}/{name} --no-archive {target}", archive.url())).await?;
        let lost = admin(&format!("dump --data-dir {dir}/{name} --prefix orders/")).await?;
        assert_eq!(lost.matches(r#""value":"paid","ttl_ms""#).count(), KEYS, "{said}");
        assert!(!lost.contains("other"));

        std::fs::write(format!("{dir}/lost"), lost)?;
        admin(&format!("load {dir}/lost")).await?;
        assert_eq!(admin("dump --prefix orders/").await?.matches("paid").count(), KEYS);
    }

    let refusal = admin(&format!("dump --data-dir {dir}/n1")).await.err().context("a member's data was opened")?;
    ensure!(refusal.to_string().contains("--endpoints"), "{refusal}");
    cluster.finish().await
}
