//! The steps of the tests of an import, which write to etcd with the crate `etcd-client`.

#![cfg(feature = "etcd-client")]

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use cluster_tests::certificates::Certificates;
use cluster_tests::cluster::{Cluster, Options, WAIT_MAX};
use cluster_tests::etcd::{self, RealEtcd};
use cluster_tests::process::{Server, server_binary};
use cluster_tests::wait::{eventually, until};
use cluster_tests::{ports, requires};
use etcd_client::{Client as Etcd, GetOptions, LeaseGrantOptions, Permission, PutOptions, Txn, TxnOp};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;
use tokio::time::timeout;
use understudy_client::{Client, LeaseId};

fn import(cluster: &Cluster, arguments: &[&str]) -> Result<Command> {
    let mut command = Command::new(server_binary()?);
    command.args(["--endpoints", &cluster.endpoints().join(","), "-o", "json", "import", "etcd"]).args(arguments);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    Ok(command)
}

/// The exit code, and all that the command has printed.
async fn outcome(mut command: Command) -> Result<(Option<i32>, String)> {
    let output = timeout(WAIT_MAX, command.output()).await??;
    Ok((output.status.code(), String::from_utf8([output.stderr, output.stdout].concat())?))
}

/// Every key with its value and its lease, and the lowest revision at which one was written.
async fn contents(etcd: &mut Etcd) -> Result<(Vec<(Vec<u8>, Vec<u8>, i64)>, Option<i64>)> {
    let all = etcd.get("", Some(GetOptions::new().with_all_keys())).await?;
    let entries = all.kvs().iter().map(|kv| (kv.key().to_vec(), kv.value().to_vec(), kv.lease())).collect();
    Ok((entries, all.kvs().iter().map(|kv| kv.mod_revision()).min()))
}

pub async fn follow() -> Result<()> {
    requires::require("etcd", RealEtcd::probe)?;
    let mut cluster = etcd::cluster().await?;
    let mut source = RealEtcd::start(&cluster.dir().join("etcd"), 3, &[]).await?;
    let mut etcd = Etcd::connect([&source.urls()[2]], None).await?;
    for batch in 0..5 {
        let puts: Vec<_> = (0..100).map(|index| TxnOp::put(format!("key/{batch}/{index}"), "old", None)).collect();
        etcd.txn(Txn::new().and_then(puts)).await?;
    }
    etcd.put(&b"\0\xff"[..], vec![7; 700_000], None).await?;
    for (id, key) in [(11, Some("held")), (-12, Some("ends")), (13, None)] {
        etcd.lease_grant(600, Some(LeaseGrantOptions::new().with_id(id))).await?;
        if let Some(key) = key {
            etcd.put(key, "", Some(PutOptions::new().with_lease(id))).await?;
        }
    }

    let mut running = import(&cluster, &[&source.urls().join(",")])?.spawn()?;
    let process = Pid::from_raw(running.id().context("it has ended")?.try_into()?).context("a process id")?;
    let mut notes = BufReader::new(running.stderr.take().context("a pipe")?).lines();
    let mut wait_for_note = async |wanted: &str| {
        let mut seen = Vec::new();
        while !seen.last().is_some_and(|line: &String| line.contains(wanted)) {
            let line = timeout(WAIT_MAX, notes.next_line()).await.ok().transpose()?.flatten();
            seen.push(line.with_context(|| format!("no {wanted:?} after {seen:?}"))?);
        }
        anyhow::Ok(())
    };
    wait_for_note("copied 503 keys").await?;
    let client = Client::connect(cluster.endpoints(), understudy_client::Options::default()).await?;
    let arrives = async |key: &'static str| until(key, async || Ok(client.get(key).await?.found.map(drop))).await;
    etcd.lease_revoke(-12).await?;
    etcd.put("followed", "", None).await?;
    arrives("followed").await?;
    ensure!(client.get("ends").await?.found.is_none());

    // The import loses its watch and its primary, and the changes that it misses are compacted.
    kill_process(process, Signal::STOP)?;
    source.servers[0].kill9()?;
    let primary = cluster.wait_settled().await?;
    cluster.kill9(&primary)?;
    // etcd loses a write that it has passed to a dead leader, and would report that only after seconds.
    let mut write = async || Ok(timeout(Duration::from_secs(1), etcd.put("key/1/1", "new", None)).await?.map(drop)?);
    eventually("a leader of etcd", &mut write).await?;
    etcd.delete("key/4/99", None).await?;
    let compacted = etcd.put("missed", "", None).await?.header().context("a header")?.revision();
    etcd.compact(compacted, None).await?;
    kill_process(process, Signal::CONT)?;
    wait_for_note("etcd has compacted changes").await?;
    arrives("missed").await?;
    let last = etcd.put("last", "", None).await?.header().context("a header")?.revision();
    kill_process(process, Signal::TERM)?;
    let ended = timeout(WAIT_MAX, running.wait_with_output()).await??;
    if !ended.status.success() {
        wait_for_note("a reason for the failure").await?;
    }

    let result: Value = serde_json::from_slice(&ended.stdout)?;
    let figures = ["keys", "leases", "repaired", "source_revision"].map(|name| result[name].as_i64());
    let lowest_key = client.get(&b"\0\xff"[..]).await?.found.context("the key that is copied first")?;
    ensure!(result["first_position"]["lsn"] == lowest_key.version.lsn.get(), "{result}");
    ensure!(figures == [504, 2, 0, last].map(Some), "{result}");
    let survivor = cluster.names().into_iter().find(|name| *name != primary).context("a survivor")?;
    let mut ours = Etcd::connect([cluster.etcd_url(&survivor)], None).await?;
    let (entries, oldest) = contents(&mut ours).await?;
    ensure!(entries == contents(&mut etcd).await?.0, "the keys differ");
    ensure!(oldest > Some(last), "{oldest:?} is not above {last}");
    // Earlier revisions count as compacted, so a client of etcd cannot continue a watch or a list.
    ensure!(ours.get("last", Some(GetOptions::new().with_revision(last))).await.is_err());
    let leases: Vec<_> = client.leases().await?.iter().map(|lease| (lease.id, lease.ttl.as_secs())).collect();
    ensure!(leases == [11, 13].map(|id| (LeaseId::new(id), 600)), "{leases:?}");
    cluster.finish().await
}

pub async fn import_prefix() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut source = RealEtcd::for_test(dir.path()).await?;
    let mut etcd = Etcd::connect(source.urls(), None).await?;
    for key in ["app/a", "app/b", "other"] {
        etcd.put(key, "etcd", None).await?;
    }
    for name in ["root", "reader"] {
        etcd.role_add(name).await?;
        etcd.user_add(name, "right", None).await?;
        etcd.user_grant_role(name, name).await?;
    }
    etcd.role_grant_permission("reader", Permission::read("app/").with_prefix()).await?;
    etcd.auth_enable().await?;

    let certificates = Certificates::create(dir.path().join("certificates"))?;
    certificates.issue_node("etcd")?;
    let (cert, key) = certificates.user("nobody")?;
    let files = [certificates.ca_file(), certificates.node_file("etcd"), cert, key, dir.path().join("password")];
    let [ca, node, cert, key, password] = files.each_ref().map(|file| file.to_str().unwrap_or_default());
    let (plain, secure) = (source.urls().remove(0), format!("https://127.0.0.1:{}", ports::free(1)?[0]));
    let urls = format!("{plain},{secure}");
    for (flag, value) in
        [("--listen-client-urls", &*urls), ("--cert-file", node), ("--key-file", node), ("--trusted-ca-file", ca)]
    {
        source.launches[0].set_flag(flag, value);
    }
    source.servers[0].stop(WAIT_MAX).await?;
    source.servers[0] = Server::start(&source.launches[0])?;

    let cluster = Cluster::start(&Options { names: vec!["n1".to_owned()], ..Options::default() }).await?;
    let client = Client::connect(cluster.endpoints(), understudy_client::Options::default()).await?;
    for key in ["app/a", "app/c\n", "mine"] {
        client.put(key, "ours").await?;
    }
    let tls = ["--from-tls-ca", ca, "--from-tls-cert", cert, "--from-tls-key", key];
    let reader = [&[&*secure, "--once", "--from-user", "reader", "--from-password-file", password], &tls[..]].concat();
    let expect = async |arguments: &[&[&str]], code: i32, text: &str| {
        let (ended, printed) = outcome(import(&cluster, &arguments.concat())?).await?;
        ensure!(ended == Some(code) && printed.contains(text), "{arguments:?}: {ended:?}: {printed}");
        Ok(())
    };
    eventually("etcd to restart", async || expect(&[&[&plain]], 1, "give --from-user").await).await?;
    std::fs::write(password, "wrong")?;
    expect(&[&reader], 1, "invalid user ID or password").await?;
    std::fs::write(password, "right\n")?;
    expect(&[&[&secure]], 1, "the TLS handshake failed").await?;
    expect(&[&reader], 1, "must be allowed to read all imported keys").await?;
    expect(&[&reader, &["--prefix", "app/"]], 3, "already has keys, such as \"app/a\"").await?;
    expect(&[&reader, &["--prefix", "app/", "--replace"]], 0, "\"keys\":2").await?;
    expect(&[&reader, &["--prefix", "app/", "--replace"]], 0, "\"first_position\":null").await?;

    let mut values = Vec::new();
    for key in ["app/a", "app/b", "app/c\n", "mine", "other"] {
        values.push(client.get(key).await?.found.map(|found| found.value));
    }
    ensure!(values == [Some("etcd".into()), Some("etcd".into()), None, Some("ours".into()), None], "{values:?}");
    cluster.finish().await
}
