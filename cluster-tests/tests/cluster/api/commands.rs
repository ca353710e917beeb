//! Runs the commands for transactions, watches, slots, expiry and two-phase commit, and their examples in the manual.

use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, Options, WAIT_MAX};
use cluster_tests::lines::blocks;
use cluster_tests::process::server_binary;
use cluster_tests::requires::tool;
use cluster_tests::wait::until;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;
use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};
use tokio::time::timeout;

use crate::backup::wal::understudy;
use crate::manual::languages::{page, shell};

/// Checks that the texts occur in this order, whatever the blanks and line breaks.
pub fn check_printed(printed: &str, expected: &[&str]) -> Result<()> {
    let printed = printed.split_whitespace().collect::<Vec<_>>().join(" ");
    let mut rest = printed.as_str();
    for text in expected {
        rest = rest.split_once(text).with_context(|| format!("no {text:?} at its place in:\n{printed}"))?.1;
    }
    Ok(())
}

/// A command in the background.
struct Running {
    child: Child,
    output: Lines<BufReader<ChildStdout>>,
}

impl Running {
    fn start(cluster: &Cluster, arguments: &[&str]) -> Result<Self> {
        let mut command = Command::new(server_binary()?);
        command.args(arguments).env("UNDERSTUDY_ENDPOINTS", cluster.endpoints().join(","));
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true).spawn()?;
        let output = BufReader::new(child.stdout.take().context("a pipe")?).lines();
        Ok(Self { child, output })
    }

    /// `None` when every process that shares the output has ended.
    async fn line(&mut self) -> Result<Option<String>> {
        Ok(timeout(WAIT_MAX, self.output.next_line()).await??)
    }

    fn signal(&self, signal: Signal) -> Result<()> {
        let pid = Pid::from_raw(self.child.id().context("it has ended")?.try_into()?);
        Ok(kill_process(pid.context("a process id")?, signal)?)
    }

    /// Closes the output, and returns the exit code and the errors.
    async fn end(self) -> Result<(Option<i32>, String)> {
        drop(self.output);
        let ended = timeout(WAIT_MAX, self.child.wait_with_output()).await??;
        Ok((ended.status.code(), String::from_utf8(ended.stderr)?))
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs grpcurl"]
async fn the_examples_for_transactions_expiry_and_two_phase_commit_work() -> Result<()> {
    let cluster = Cluster::start(&Options::default()).await?;
    let primary = cluster.address(&cluster.wait_settled().await?);
    let printed = |name| shell(&blocks(&page(name)?, None).concat(), cluster.dir(), &server_binary()?, &cluster);
    check_printed(
        &printed("guide/transactions.md")?,
        &[
            "1 11 7 1 committed",
            "incr stock 0 put order/17 written committed at",
            "get stock \"0\" a compare did not hold",
            "sold out",
            "count-prefix job/ 2 keys",
            "deleted 1 key, and there are more job/1 \"new\"",
            "\"value\":100",
            "deleted 1 key, committed at",
            " 1 1",
        ],
    )?;
    ensure!(understudy(&cluster, &["get", "logo"])?["value_base64"] == "iVBORw==");
    check_printed(
        &printed("guide/expiry.md")?,
        &[
            "expires in ",
            "lasts another 1min",
            "keys 1 service/web-1",
            "revoked at",
            "the key is gone only one at a time my token is ",
            "it is taken",
            "put report/text written",
        ],
    )?;
    ensure!(understudy(&cluster, &["get", "session/ada"])?["info"]["ttl_ms"].is_null());
    check_printed(
        &printed("guide/two-phase.md")?,
        &["prepared \"transfer-1\"", "100GLOBAL ID", "transfer-1", "70STEP", "rolled back at", "not enough"],
    )?;
    assert_eq!(understudy(&cluster, &["prepared", "list"])?, json!([]));
    assert_eq!(understudy(&cluster, &["lease", "list"])?, json!([]));

    let grpcurl = tool("grpcurl", "UNDERSTUDY_GRPCURL")?;
    let text = page("guide/grpcurl.md")?.replace("127.0.0.1:7402", "$PRIMARY");
    let sections = ["Transactions", "Watches", "Leases", "Two-phase commit", "Slots"];
    let lines = sections.map(|heading| blocks(&text, Some(heading)).concat()).concat();
    let printed = shell(&format!("PRIMARY={primary}\n{lines}"), cluster.dir(), &grpcurl, &cluster)?;
    check_printed(&printed, &["\"value\": \"8\"", "\"changes\"", "\"d2ViLTE=\"", "\"t1\"", "\"t2\"", "bG9nLzE="])?;
    ensure!(understudy(&cluster, &["get", "ada"])?["value"] == "30");

    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn scripts_can_rely_on_watches_and_refusals() -> Result<()> {
    let cluster = Cluster::start(&Options::default()).await?;
    let before = understudy(&cluster, &["put", "k/a", "1"])?["position"].to_string();
    understudy(&cluster, &["txn", "put", "k/a", "two\nlines", "put", "other", "x"])?;
    understudy(&cluster, &["put", "k/b", "3", "--ttl", "1ms", "--if-absent"])?;
    let mut watch = Running::start(&cluster, &["watch", "k/", "--from", &before, "--previous"])?;
    let line = watch.line().await?.context("a change")?;
    let (position, change) = line.split_once(' ').context("a position")?;
    assert_eq!(change, r#"put "k/a" "two\nlines" was "1""#);
    let mut rest = Running::start(&cluster, &["watch", "k/", "--from", position, "--limit", "2"])?;
    for expected in [r#" put "k/b" "3""#, r#" delete "k/b""#] {
        let line = rest.line().await?.context("a change")?;
        ensure!(line.ends_with(expected), "{line}");
    }
    assert_eq!(rest.line().await?, None);
    let (code, errors) = watch.end().await?;
    ensure!(code == Some(0) && errors.lines().count() == 1, "after the pipe was closed: {code:?}, {errors}");

    for (line, code, error) in [
        ("put other y --ttl 1h --if-absent", 3, "already exists (version "),
        ("incr other", 3, "not an integer"),
        ("delete --prefix ", 2, "--yes"),
        ("lease show 00000000000000ff", 3, "never existed"),
        ("lock l -- /no/such/command", 127, "cannot run"),
    ] {
        let ended = Running::start(&cluster, &line.split(' ').collect::<Vec<_>>())?.end().await?;
        ensure!(ended.0 == Some(code) && ended.1.contains(error), "{line}: {ended:?}");
    }
    assert_eq!(understudy(&cluster, &["scan", "--count"])?["count"], 2);
    assert_eq!(understudy(&cluster, &["scan", "--reverse", "--keys-only", "--limit", "1"])?["key"], "other");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_of_a_slot_confirms_exactly_what_it_has_printed() -> Result<()> {
    let cluster = Cluster::start(&Options::default()).await?;
    let start = |line: &str| Running::start(&cluster, &line.split(' ').collect::<Vec<_>>());
    let put = |key| understudy(&cluster, &["put", key, "v"]).map(|done| done["position"].clone());
    let slot = || understudy(&cluster, &["slot", "list"]).map(|slots| slots[0].clone());
    let released = async || until("a free slot", async || Ok(Some(slot()?).filter(|it| it["active"] == false))).await;
    let expect = async |watch: &mut Running, key: &str| {
        let line = watch.line().await?.context("a change")?;
        ensure!(line.ends_with(&format!(" put \"{key}\" \"v\"")), "{line}");
        Ok(())
    };
    understudy(&cluster, &["slot", "create", "keys", "--prefix", "k/"])?;
    understudy(&cluster, &["slot", "create", "wal"])?;
    let [first, _, second] = [put("k/1")?, put("other")?, put("k/2")?];

    // Both commits arrive in one message.
    let mut limited = start("watch --slot keys --limit 1")?;
    expect(&mut limited, "k/1").await?;
    assert_eq!((limited.line().await?, limited.end().await?.0), (None, Some(0)));
    assert_eq!(released().await?["confirmed"], first);

    let mut watch = start("watch --slot keys")?;
    expect(&mut watch, "k/2").await?;
    let is_confirmed = async || Ok((slot()?["confirmed"]["lsn"].as_u64() >= second["lsn"].as_u64()).then_some(()));
    until("a confirmation", is_confirmed).await?;
    for (line, code, error) in [
        ("watch --slot keys", 3, "is in use"),
        ("slot drop keys", 3, "is in use"),
        ("slot create keys", 3, "exists already"),
        ("watch --slot none", 3, "no slot none"),
        ("watch --slot wal", 2, "is physical"),
        ("slot advance wal 7/0@1", 1, "does not have"),
        ("subscription pause none", 3, "no subscription none"),
    ] {
        let ended = start(line)?.end().await?;
        ensure!(ended.0 == Some(code) && ended.1.contains(error), "{line}: {ended:?}");
    }
    let third = put("k/3")?;
    expect(&mut watch, "k/3").await?;
    watch.signal(Signal::TERM)?;
    assert_eq!((watch.line().await?, watch.end().await?.0), (None, Some(0)));
    let confirmed = released().await?["confirmed"]["lsn"].as_u64();
    ensure!(confirmed >= third["lsn"].as_u64());

    // Nobody reads the second line, which is longer than a pipe holds.
    let value = "\u{1}".repeat(100_000);
    understudy(&cluster, &["txn", "put", "k/4", "v", "put", "k/5", &value])?;
    let mut blocked = start("watch --slot keys")?;
    expect(&mut blocked, "k/4").await?;
    blocked.signal(Signal::INT)?;
    ensure!(timeout(WAIT_MAX, blocked.child.wait()).await??.success());
    released().await?;
    expect(&mut start("watch --slot keys")?, "k/4").await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_runs_only_while_its_lock_is_held() -> Result<()> {
    const SCRIPT: &str = "trap 'kill $!; exit 42' USR1; sleep 600 & echo $UNDERSTUDY_FENCING_TOKEN; wait";
    let mut cluster = Cluster::start(&Options::default()).await?;
    let hold = async |cluster: &Cluster, ttl, script| {
        let mut holder = Running::start(cluster, &["lock", "l", "--ttl", ttl, "--", "sh", "-c", script])?;
        let token: u64 = holder.line().await?.context("a token")?.parse()?;
        anyhow::Ok((holder, token))
    };

    let (first, first_token) = hold(&cluster, "1h", SCRIPT).await?;
    let impatient = Running::start(&cluster, &["lock", "l", "--ttl", "1h", "--wait", "1ms", "--", "true"])?;
    assert_eq!(impatient.end().await?.0, Some(3));
    first.signal(Signal::USR1)?;
    assert_eq!(first.end().await?, (Some(42), String::new()));

    // Neither of the two has left a key behind, or this would wait for an hour.
    let (mut second, second_token) = hold(&cluster, "1h", SCRIPT).await?;
    ensure!(second_token > first_token);
    understudy(&cluster, &["delete", "--prefix", "l/"])?;
    assert_eq!(second.line().await?, None);
    let (code, errors) = second.end().await?;
    ensure!(code == Some(1) && errors.contains("may be lost"), "{code:?}: {errors}");

    // The output ends only when the orphan has ended, too.
    let (mut parent, _) = hold(&cluster, "5s", "trap '' TERM; (sleep 600 &); echo 0").await?;
    assert_eq!((parent.line().await?, parent.end().await?.0), (None, Some(0)));

    // Nothing outlives a killed `lock`: no grandchild, no daemon, and no orphan that has only got SIGTERM so far.
    for script in [
        "trap '' TERM; (setsid sleep 600 &); sh -c 'echo 0; sleep 600'; true",
        "trap '' TERM; (while kill -0 $$; do :; done; echo 0; sleep 600) &",
    ] {
        let (mut killed, _) = hold(&cluster, "1h", script).await?;
        killed.signal(Signal::KILL)?;
        assert_eq!(killed.line().await?, None);
        understudy(&cluster, &["delete", "--prefix", "l/"])?;
    }

    let (mut unsupervised, _) = hold(&cluster, "1h", "sleep 600 & echo 0; kill -KILL $PPID; wait").await?;
    assert_eq!(unsupervised.line().await?, None);
    assert_eq!(unsupervised.end().await?.0, Some(137));
    let missing = Running::start(&cluster, &["lock", "l", "--", "/no/such/command"])?;
    assert_eq!(missing.end().await?.0, Some(127));

    let (mut cut_off, _) = hold(&cluster, "3s", SCRIPT).await?;
    let names = cluster.names();
    names.iter().try_for_each(|name| cluster.freeze(name))?;
    assert_eq!(cut_off.line().await?, None);
    names.iter().try_for_each(|name| cluster.thaw(name))?;
    assert_eq!(cut_off.end().await?.0, Some(1));
    cluster.wait_settled().await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_commands_of_a_job_can_be_repeated() -> Result<()> {
    let mut cluster = Cluster::start(&Options::default()).await?;
    let primary = cluster.wait_settled().await?;
    let standby = cluster.names().into_iter().find(|name| *name != primary).context("a standby")?;
    let run = |line: &str| understudy(&cluster, &line.split(' ').collect::<Vec<_>>());
    let unchanged = json!({ "unchanged": true });

    a_benchmark_leaves_the_keys_as_they_were(&cluster).await?;

    assert_eq!(run(&format!("switchover --to {primary} --if-needed"))?, unchanged);
    assert_eq!(run(&format!("members add {} --if-not-exists", cluster.peer_address(&standby)))?, unchanged);
    assert_eq!(run("subscription drop none --if-exists")?, unchanged);
    ensure!(run("user add ann --no-password --role none --if-not-exists").is_err(), "other errors remain");
    ensure!(run("role remove admin --if-exists").is_err(), "other errors remain");

    for (line, flag) in [
        ("role add shop", "--if-not-exists"),
        ("user add ann --no-password", "--if-not-exists"),
        ("slot create copy", "--if-not-exists"),
        (&format!("cert node a b --dir {}/certs", cluster.dir().display()), "--if-not-exists"),
        ("role remove shop", "--if-exists"),
        ("user remove ann", "--if-exists"),
        ("slot drop copy", "--if-exists"),
        (&format!("members remove {standby}"), "--if-exists"),
    ] {
        assert_ne!(run(&format!("{line} {flag}"))?, unchanged, "{line}");
        assert_eq!(run(&format!("{line} {flag}"))?, unchanged, "{line}");
        ensure!(run(line).is_err(), "{line}");
    }
    cluster.exclude(&standby);
    cluster.finish().await
}

async fn a_benchmark_leaves_the_keys_as_they_were(cluster: &Cluster) -> Result<()> {
    let count = || anyhow::Ok(understudy(cluster, &["scan", "--count"])?["count"].clone());
    understudy(cluster, &["put", "bench/mine", "1"])?;

    for kind in ["reads", "commits", "scans"] {
        let report = understudy(cluster, &["bench", kind, "--keys=60", "--duration=10ms", "--rate=1"])?;
        assert_eq!(report[kind]["calls"], 1, "{report}");
        assert_eq!(report[kind]["failed"], 0, "{report}");
        assert!(report[kind]["p99_ms"].as_f64() > Some(0.0), "{report}");
    }
    assert_eq!(count()?, 1);

    let bench = Running::start(cluster, &["bench", "commits", "--keys=60", "--duration=1h"])?;
    until("the keys of the benchmark", async || Ok((count()? == 61).then_some(()))).await?;
    bench.signal(Signal::INT)?;
    let ended = timeout(WAIT_MAX, bench.child.wait_with_output()).await??;
    assert_eq!(ended.status.code(), Some(1), "{ended:?}");
    assert_eq!(count()?, 1);
    assert_eq!(understudy(cluster, &["get", "bench/mine"])?["value"], "1");
    Ok(())
}
