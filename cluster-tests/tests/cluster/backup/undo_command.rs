//! `understudy undo` on real servers. `UNDERSTUDY_UNDO_KEYS=100000` sets the size of the mistakes under load.

use std::collections::BTreeMap;
use std::process::{ExitStatus, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use cluster_tests::certificates::Certificates;
use cluster_tests::cluster::{Cluster, Options};
use cluster_tests::process::server_binary;
use cluster_tests::requires::require;
use cluster_tests::wait::eventually;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;
use understudy_client::{Client, ClientError, Commit, Position, Scan, Security};

use crate::backup::archive::Archive;
use crate::backup::recovery::understudy;
use crate::replication::seeding::segments;

/// More than one commit of a deletion takes.
const KEYS: u64 = 6_000;
const WRITERS: u64 = 2;

/// The data as if no mistake had been made; `None` for a deleted key.
type Model = BTreeMap<String, Option<String>>;

struct User {
    flags: String,
    client: Client,
}

impl User {
    async fn new(cluster: &Cluster, certificates: &Certificates, name: &str) -> Result<Self> {
        let ca = certificates.ca_file();
        let (cert, key) = certificates.user(name)?;
        let tls = format!("--tls-ca {} --tls-cert {} --tls-key {}", ca.display(), cert.display(), key.display());
        let flags = format!("--endpoints {} {tls} --timeout 60s -o json", cluster.endpoints().join(","));

        let options = understudy_client::Options { deadline: Duration::from_secs(60), ..Default::default() };
        let client =
            Client::connect_with(cluster.endpoints(), options, Security::new().ca(&ca).certificate(&cert, &key))
                .await?;
        Ok(Self { flags, client })
    }

    fn words<'a>(&'a self, line: &'a str) -> Vec<&'a str> {
        self.flags.split(' ').chain(line.trim_start_matches("understudy ").split(' ')).collect()
    }

    /// The last object that the command prints.
    async fn run(&self, line: &str) -> Result<Value> {
        let printed = understudy(&self.words(line)).await.with_context(|| line.to_owned())?;
        Ok(serde_json::from_str(printed.lines().last().unwrap_or("null"))?)
    }

    /// The totals of a printed undo that may leave keys alone.
    async fn undo(&self, line: &str) -> Result<Value> {
        let output = Command::new(server_binary()?).args(self.words(line)).output().await?;
        let printed = String::from_utf8_lossy(&output.stdout);
        totals_of(printed.lines().last().unwrap_or_default(), output.status).with_context(|| format!("{output:?}"))
    }

    async fn is_refused(&self, line: &str, why: &str) -> Result<()> {
        let outcome = self.run(line).await;
        ensure!(outcome.as_ref().is_err_and(|error| format!("{error:#}").contains(why)), "{outcome:?}");
        Ok(())
    }

    /// Returns the position of the first commit.
    async fn put_all(&self, pairs: Vec<(String, String)>) -> Result<Position> {
        let mut first = None;
        for part in pairs.chunks(1_000) {
            let commit = part.iter().cloned().fold(Commit::new(), |commit, (key, value)| commit.put(key, value));
            first.get_or_insert(self.client.commit(commit).await?.position);
        }
        first.context("no keys")
    }
}

/// A cluster with TLS, its admin, and a user who may read and write `prices/`.
async fn start(names: &[&str]) -> Result<(Cluster, User, User)> {
    let names = names.iter().map(ToString::to_string).collect();
    let (cluster, certificates) =
        Cluster::start_with_tls(&Options { names, segment_size: Some(1 << 20), ..Options::default() }).await?;
    let admin = User::new(&cluster, &certificates, "admin").await?;
    admin.run("user add admin --role admin --no-password").await?;
    admin.run("role add pricing --prefix prices/ --read --write").await?;
    admin.run("user add app --role pricing --no-password").await?;
    admin.run("access enable").await?;
    let app = User::new(&cluster, &certificates, "app").await?;
    Ok((cluster, admin, app))
}

fn totals_of(last_line: &str, status: ExitStatus) -> Result<Value> {
    let totals: Value = serde_json::from_str(last_line)?;
    ensure!(status.code() == Some(if totals["partial"] == true { 3 } else { 0 }), "{status}: {totals}");
    Ok(totals)
}

fn text<'a>(object: &'a Value, field: &str) -> Result<&'a str> {
    object[field].as_str().with_context(|| format!("no {field} in {object}"))
}

/// Returns when no node has the history or the WAL of the commits so far.
async fn forget(cluster: &Cluster, admin: &User) -> Result<()> {
    admin.run("config set history_retention=1s wal_keep_size=0 max_wal_size=2MiB").await?;
    let wal_of = |name: &str| segments(&cluster.data_dir(name).join("wal"));
    let last = wal_of(&cluster.wait_settled().await?)?.pop().context("no segment")?;
    eventually("the WAL to be removed", async || {
        admin.client.put("tick", "").await?;
        admin.run("wal switch").await?;
        for name in cluster.names() {
            ensure!(wal_of(&name)?.first().is_some_and(|first| first.file_name() > last.file_name()), "{name} has it");
        }
        Ok(())
    })
    .await
}

/// Writes, deletes, or writes and deletes random keys that no other writer has.
async fn write_randomly(client: &Client, writer: u64, keys: u64, stops: &AtomicBool) -> Result<Model> {
    let mut model = Model::new();
    while !stops.load(Ordering::Relaxed) {
        let random = getrandom::u64().map_err(|error| anyhow::anyhow!("{error}"))?;
        let folder = if random & 1 == 0 { "orders" } else { "prices" };
        let key = format!("{folder}/{}", (random >> 8) % (keys / WRITERS) * WRITERS + writer);
        if random & 2 == 0 {
            client.put(key.clone(), random.to_string()).await?;
            model.insert(key.clone(), Some(random.to_string()));
        }
        if random & 4 == 0 {
            match client.commit(Commit::new().delete(key.clone()).if_present(key.clone())).await {
                Ok(_) => drop(model.insert(key, None)),
                Err(ClientError::Aborted { .. }) => {}
                // The first attempt went to the killed primary, so it cannot take effect after the refusal.
                Err(ClientError::Unknown { why, .. }) if why.ends_with("does not exist") => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
    Ok(model)
}

/// Kills the primary when the undo reports its first key, and returns the totals.
async fn undo_through_failover(cluster: &mut Cluster, user: &User, line: &str) -> Result<Value> {
    let primary = cluster.wait_settled().await?;
    let mut undo =
        Command::new(server_binary()?).args(user.words(line)).stdout(Stdio::piped()).kill_on_drop(true).spawn()?;
    let mut lines = BufReader::new(undo.stdout.take().context("no output")?).lines();
    let mut last = lines.next_line().await?.context("the undo has printed nothing")?;
    cluster.kill9(&primary)?;
    while let Some(line) = lines.next_line().await? {
        last = line;
    }

    let totals = totals_of(&last, undo.wait().await?)?;
    cluster.start_node(&primary)?;
    Ok(totals)
}

async fn check_equals(client: &Client, model: &Model) -> Result<()> {
    let mut scan = client.scan(Scan::range("orders/", "prices0")).await?;
    for (key, value) in model.iter().filter_map(|(key, value)| Some((key, value.as_ref()?))) {
        let entry = scan.next().await.with_context(|| format!("{key} is missing"))??;
        ensure!(entry.key == *key && entry.value == *value, "expected {key} = {value}, found {entry:?}");
    }
    ensure!(scan.next().await.is_none(), "there are further keys");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn mistakes_are_undone_under_writers_and_a_failover() -> Result<()> {
    let keys = std::env::var("UNDERSTUDY_UNDO_KEYS").map_or(Ok(KEYS), |keys| keys.parse())?;
    let (mut cluster, admin, app) = start(&["n1", "n2", "n3"]).await?;
    Archive::begin(&cluster).await?;

    // Every other price is missing, so the overwrite also creates keys.
    let prices = || (0..keys).map(|number| format!("prices/{number}"));
    let names = (0..keys).map(|number| format!("orders/{number}")).chain(prices().step_by(2));
    let pairs: Vec<_> = names.map(|key| (key.clone(), key)).collect();
    let mut model: Model = pairs.iter().cloned().map(|(key, value)| (key, Some(value))).collect();
    admin.put_all(pairs).await?;

    for (source, undoer) in [("history", &app), ("backup", &admin)] {
        let stops = AtomicBool::new(false);
        let writers = (0..WRITERS).map(|writer| write_randomly(&admin.client, writer, keys, &stops));
        let incident = async {
            if source == "backup" {
                cluster.wait_settled().await?;
                admin.run("backup create").await?;
            }
            let deleted = admin.run("delete --prefix orders/").await?;
            let first = app.put_all(prices().map(|key| (key, "wrong".to_owned())).collect()).await?;
            let overwrite = format!("--since {first} --prefix prices/ --by app");
            if source == "backup" {
                forget(&cluster, &admin).await?;
                app.is_refused(&format!("undo {overwrite} --apply"), "only an admin").await?;
            }
            assert_eq!(undoer.run(&format!("changes {overwrite}")).await?["user"], "app");

            let orders = undo_through_failover(&mut cluster, &admin, text(&deleted, "undo_command")?).await?;
            let preview = undoer.run(&format!("undo {overwrite} --split-commits")).await?;
            for totals in [orders, undoer.undo(text(&preview, "apply_command")?).await?] {
                ensure!(text(&totals, "source")?.starts_with(source), "{totals}");
            }
            stops.store(true, Ordering::Relaxed);
            Ok(())
        };
        let (written, ()) = tokio::try_join!(futures::future::try_join_all(writers), Box::pin(incident))?;
        model.extend(written.into_iter().flatten());
        check_equals(&admin.client, &model).await.context(source)?;
    }
    cluster.wait_settled().await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_undo_can_be_repeated_and_undone_and_needs_all_old_values() -> Result<()> {
    let (cluster, admin, app) = start(&["n1"]).await?;
    let count = async || anyhow::Ok(admin.run("scan --prefix prices/ --count").await?["count"].clone());
    app.run("put prices/z old --ttl 1h").await?;
    let put = app.run("changes --prefix prices/").await?;
    assert_eq!(app.run("delete --prefix prices/ --dry-run").await?["would_delete"], 1);

    let deleted = app.run("delete --prefix prices/").await?;
    assert_eq!(app.run(&format!("get prices/z --at {}", text(&put, "time")?)).await?["value"], "old");
    let undone = app.run(text(&deleted, "undo_command")?).await?;
    assert_eq!(undone["restored"], 1);
    assert_eq!(app.run(text(&deleted, "undo_command")?).await?["already_done"], 1);
    let redone = app.run(text(&undone, "undo_command")?).await?;
    assert_eq!(count().await?, 0);
    app.run(text(&redone, "undo_command")?).await?;
    assert!(app.run("get prices/z").await?["info"]["ttl_ms"].is_number());

    // There is no repository, and the WAL has the old values of all keys but the last one.
    forget(&cluster, &admin).await?;
    admin.is_refused(text(&deleted, "undo_command")?, "no repository").await?;
    admin.run("config set wal_keep_size=256MiB").await?;
    app.put_all((0..1_000).map(|number| (format!("prices/a{number}"), "1".to_owned())).collect()).await?;
    let deleted = app.run("delete --prefix prices/").await?;
    let line = text(&deleted, "undo_command")?;
    let after = admin.client.put("tick", "").await?.position;
    eventually("the history to end", async || {
        admin.client.put("tick", "").await?;
        app.is_refused(&format!("get prices/z --at {after}"), "history_retention").await
    })
    .await?;

    app.is_refused(line, "an admin").await?;
    admin.is_refused(line, "nothing was changed").await?;
    assert_eq!(count().await?, 0);
    let known = admin.undo(&format!("{line} --skip-unknown")).await?;
    assert_eq!(known["source"], "WAL");
    assert_eq!(known["left_alone"], 1);
    assert_eq!(count().await?, 1_000);
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_undo_shows_what_it_leaves_and_takes_back_exactly_a_load() -> Result<()> {
    let (cluster, admin, app) = start(&["n1"]).await?;
    app.run("txn put prices/x 100 put prices/y 100").await?;
    let transfer = app.client.commit(Commit::new().put("prices/x", "70").put("prices/y", "130")).await?.position;
    let later = admin.client.put("prices/y", "131").await?.position;

    app.is_refused(&format!("undo {transfer}"), "--prefix").await?;
    let preview = understudy(&admin.words(&format!("undo {transfer} --values"))).await?;
    let preview: Vec<Value> = preview.lines().map(serde_json::from_str).collect::<Result<_, _>>()?;
    assert_eq!(preview[0]["present"]["value"], "70");
    assert_eq!(preview[0]["old"]["value"], "100");
    assert_eq!(preview[1]["changed_by"]["user"], "admin");
    assert_eq!(preview[2]["partial"], true);

    let whole = format!("undo {transfer} --whole-commits --apply");
    assert_eq!(admin.run(&whole).await?["left_alone"], 2);
    admin.run(&format!("undo {later} --apply")).await?;
    assert_eq!(admin.run(&whole).await?["restored"], 2);
    let newest = app.run("changes --key prices/y").await?;
    assert_eq!(newest["kind"], "undo");
    assert_eq!(newest["writes"][0]["old"]["value"], "130");

    let file = cluster.dir().join("prices.csv");
    std::fs::write(&file, "key,value\nprices/a,1\nprices/b,2\nprices/c,3\n")?;
    let loaded = app.run(&format!("load --batch 1 {}", file.display())).await?;
    app.run("put prices/d 4").await?;
    assert_eq!(app.run(text(&loaded, "undo_command")?).await?["deleted"], 3);

    std::fs::write(&file, "key,value\nprices/a,1\nprices/b,2\n\"prices/c,3\n")?;
    app.is_refused(&format!("load {}", file.display()), "each attempt has its own undo").await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs faketime"]
async fn a_clock_that_was_ahead_does_not_spoil_other_times() -> Result<()> {
    let library = format!("/usr/lib/{}-linux-gnu/faketime/libfaketimeMT.so.1", std::env::consts::ARCH);
    require("libfaketime", || std::fs::metadata(&library).map(drop).context("it is not installed"))?;
    let (mut cluster, admin, _) = start(&["n1"]).await?;
    let launch = cluster.launch_mut("n1");
    let server = std::mem::replace(&mut launch.binary, "env".into()).display().to_string();
    let preload = format!("LD_PRELOAD={library}");
    launch.arguments.splice(0..0, [String::new(), preload, "FAKETIME_DONT_FAKE_MONOTONIC=1".into(), server]);

    let put = async |value: &str| {
        admin.client.put("k", value.to_owned()).await?;
        anyhow::Ok(text(&admin.run("changes --key k").await?, "time")?.to_owned())
    };
    let early = put("early").await?;
    for offset in ["+2h", "+0"] {
        cluster.kill9("n1")?;
        cluster.launch_mut("n1").arguments[0] = format!("FAKETIME={offset}");
        cluster.start_node("n1")?;
        cluster.wait_settled().await?;
        put(offset).await?;
    }
    let late = put("late").await?;
    put("last").await?;

    assert_eq!(admin.run(&format!("get k --at {late}")).await?["value"], "late");
    assert_eq!(admin.run(&format!("undo --since {late}")).await?["commits"], 2);
    assert_eq!(admin.run(&format!("changes --until {late}")).await?["time"], late);
    assert_eq!(admin.run(&format!("undo --since {early}")).await?["commits"], 5);
    cluster.finish().await
}
