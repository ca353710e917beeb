//! A restore to the moment before a mistake, for the commands that make several commits, on a cluster with TLS and users.

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, Options};
use cluster_tests::process::server_binary;
use tokio::process::Command;
use understudy_client::{Client, Security, Step, Txn};

use crate::backup::archive::Archive;
use crate::backup::recovery::understudy;

/// More than one commit of a deletion takes.
const KEYS: usize = 2_500;

/// The arguments of the printed command that takes an undo back, which may leave keys alone.
fn undo_of(printed: &str) -> Result<String> {
    let command = printed.lines().find_map(|line| line.strip_prefix("to undo this: understudy "));
    Ok(command.context("no undo is printed")?.replace(" --fail-if-incomplete", ""))
}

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

    let exit_code = async |line: &str| {
        let mut command = Command::new(server_binary()?);
        command.args(["--endpoints", cluster.address("n1"), "--timeout", "60s"]).args(line.split(' '));
        command.output().await?.status.code().context("the command was killed")
    };
    assert_eq!(exit_code(&format!("undo {mistake} --apply")).await?, 3);
    assert_eq!(exit_code(&format!("undo {mistake} --series --apply")).await?, 3);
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

    // A prepared transaction keeps a whole commit, and an undo of a transaction is a transaction, too.
    let mistake = commit("txn incr a -30 incr b 30").await?;
    run("prepare held incr b 1").await?;
    assert_eq!(exit_code(&format!("undo {mistake} --apply")).await?, 3);
    assert_eq!(accounts().await?, ["70", "30", "100"]);
    run("prepared rollback held").await?;
    let redo = undo_of(&run(&format!("undo {mistake} --apply")).await?)?;
    run("put b 1").await?;
    assert_eq!(exit_code(&redo).await?, 3);
    assert_eq!(accounts().await?, ["100", "1", "100"]);

    // So does a lease that has ended.
    let client = Client::connect(cluster.endpoints(), Default::default()).await?;
    let lease = client.grant_lease(std::time::Duration::from_secs(3_600)).await?;
    client.txn(Txn::new().then(Step::put("b", "1").lease(lease))).await?;
    let mistake = commit("txn put a 70 put b 31").await?;
    run(&format!("lease revoke {lease}")).await?;
    assert_eq!(exit_code(&format!("undo {mistake} --apply")).await?, 3);
    assert_eq!(accounts().await?, ["70", "31", "100"]);

    // A bulk commit goes back in part, however it is selected, and so does its undo.
    run("txn put b/1 old put b/2 old put b/3 old").await?;
    let mistake = commit("txn incr a -30 incr c 30").await?;
    let deletion = commit("delete --prefix b/").await?;
    run("put b/1 later").await?;
    run("prepare locked put b/2 never").await?;
    assert_eq!(exit_code(&format!("undo {deletion} --key b/2 --apply")).await?, 3);
    run("prepared rollback locked").await?;
    let said = run(&format!("undo --since {mistake} --until {deletion} --apply")).await?;
    ensure!(said.contains("restored 4 keys, deleted 0, left 1 alone"), "{said}");
    assert_eq!(accounts().await?, ["70", "31", "100"]);
    run("put b/2 later").await?;
    let said = run(&undo_of(&said)?).await?;
    ensure!(said.contains("restored 2 keys, deleted 1, left 1 alone"), "{said}");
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
