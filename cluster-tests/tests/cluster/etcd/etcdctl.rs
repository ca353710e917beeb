//! The commands of etcdctl. Those that only work on etcd's files are left out, and so is `check perf`, which judges speed.

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, Options};
use cluster_tests::requires;
use cluster_tests::wait::eventually;
use serde_json::Value;
use tokio::process::Command;

use super::program::{Running, ensure_failed, run};

struct Etcdctl {
    endpoints: String,
}

impl Etcdctl {
    async fn with_cluster(names: &[&str]) -> Result<(Self, Cluster)> {
        requires::program("etcdctl", "version")?;
        let names = names.iter().map(|name| (*name).to_owned()).collect();
        // `check datascale` deletes its keys in one commit of 5 MB, which must fit into a segment.
        let options = Options { names, segment_size: Some(16 << 20), ..Options::default() };
        let cluster = Cluster::start(&options.etcd()?).await?;
        cluster.wait_for_etcd_urls().await?;
        // Without a scheme: for calls to a single node, etcdctl 3.4 sends the whole endpoint as HTTP/2's authority.
        let endpoints = cluster.etcd_urls().join(",").replace("http://", "");
        Ok((Self { endpoints }, cluster))
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new("etcdctl");
        command.args(["--dial-timeout=30s", "--command-timeout=30s", "--endpoints", &self.endpoints]);
        command.args(line.split_whitespace());
        command
    }

    async fn run(&self, line: &str) -> Result<String> {
        run(self.command(line), "").await
    }

    async fn json(&self, line: &str) -> Result<Value> {
        Ok(serde_json::from_str(&self.run(&format!("{line} --write-out json")).await?)?)
    }

    async fn revision(&self) -> Result<u64> {
        self.json("get any").await?["header"]["revision"].as_u64().context("a revision")
    }

    /// Checks the whole output of each command. Line breaks count as spaces.
    async fn expect(&self, script: &[(&str, &str)]) -> Result<()> {
        for (line, expected) in script {
            let printed = self.run(line).await?.split_whitespace().collect::<Vec<_>>().join(" ");
            ensure!(printed == *expected, "{line}: {printed:?} instead of {expected:?}");
        }
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd"]
async fn etcdctl_works_with_keys_leases_and_locks() -> Result<()> {
    let (etcdctl, cluster) = Etcdctl::with_cluster(&["n1", "n2", "n3"]).await?;
    keys(&etcdctl).await?;
    leases(&etcdctl).await?;
    locks(&etcdctl).await?;
    mirror(&etcdctl).await?;
    cluster.finish().await
}

async fn keys(etcdctl: &Etcdctl) -> Result<()> {
    etcdctl.expect(&[("put fruit/a pear", "OK")]).await?;
    let first = etcdctl.revision().await?;
    let script = [
        ("put fruit/b fig", "OK"),
        ("put fruit/a plum --prev-kv", "OK fruit/a pear"),
        ("get fruit/a", "fruit/a plum"),
        (&format!("get fruit/ --prefix --rev {first}"), "fruit/a pear"),
        ("get fruit/ --prefix --sort-by VALUE --print-value-only", "fig plum"),
        ("get fruit/a --from-key --order DESCEND --limit 1 --keys-only", "fruit/b"),
        ("del fruit/b --prev-kv", "1 fruit/b fig"),
        ("del fruit/b", "0"),
    ];
    etcdctl.expect(&script).await?;
    let txn = "value(\"fruit/a\") = \"plum\"\nversion(\"fruit/a\") = \"2\"\n\nput fruit/a lime\n\nget fruit/a\n\n";
    for expected in ["SUCCESS\n\nOK\n", "FAILURE\n\nfruit/a\nlime\n"] {
        let printed = run(etcdctl.command("txn"), txn).await?;
        ensure!(printed == expected, "{printed}");
    }
    let mut watch = Running::start(etcdctl.command(&format!("watch fruit/ --prefix --rev {}", first + 1)))?;
    for expected in "PUT fruit/b fig PUT fruit/a plum DELETE fruit/b  PUT fruit/a lime".split(' ') {
        let line = watch.line().await?;
        ensure!(line == expected, "{line} instead of {expected}");
    }
    let last = etcdctl.revision().await?;
    etcdctl.expect(&[(&format!("compaction {last}"), &format!("compacted revision {last}"))]).await?;
    ensure_failed(etcdctl.run(&format!("get fruit/a --rev {first}")).await, "required revision has been compacted")?;
    ensure_failed(etcdctl.run(&format!("get fruit/a --rev {}", last << 20)).await, "is a future revision")
}

async fn leases(etcdctl: &Etcdctl) -> Result<()> {
    let granted = etcdctl.run("lease grant 600").await?;
    let id = granted.split(' ').nth(1).context("an id")?;
    etcdctl.expect(&[(&format!("put brief 1 --lease {id}"), "OK")]).await?;
    let described = etcdctl.run(&format!("lease timetolive {id} --keys")).await?;
    ensure!(described.contains("granted with TTL(600s)") && described.contains("keys([brief])"), "{described}");
    let script = [
        ("lease list", &*format!("found 1 leases {id}")),
        (&format!("lease keep-alive {id} --once"), &format!("lease {id} keepalived with TTL(600)")),
        (&format!("lease revoke {id}"), &format!("lease {id} revoked")),
        (&format!("lease timetolive {id}"), &format!("lease {id} already expired")),
        ("get brief", ""),
    ];
    etcdctl.expect(&script).await?;
    ensure_failed(etcdctl.run(&format!("put brief 1 --lease {id}")).await, "requested lease not found")
}

async fn locks(etcdctl: &Etcdctl) -> Result<()> {
    etcdctl.expect(&[("lock door echo inside", "inside"), ("get door --prefix", "")]).await?;
    let mut observer = Running::start(etcdctl.command("elect --listen chair"))?;
    let mut ann = Running::start(etcdctl.command("elect chair ann"))?;
    let key = ann.line().await?;
    ensure!([observer.line().await?, observer.line().await?] == [&*key, "ann"]);
    let mut bob = Running::start(etcdctl.command("elect chair bob"))?;
    etcdctl.run(&format!("lease revoke {}", key.trim_start_matches("chair/"))).await?;
    ensure!([observer.line().await?, observer.line().await?] == [&*bob.line().await?, "bob"]);
    Ok(())
}

async fn mirror(etcdctl: &Etcdctl) -> Result<()> {
    let to = etcdctl.endpoints.split(',').next().context("an endpoint")?;
    let _mirror = Running::start(etcdctl.command(&format!("make-mirror --prefix fruit/ --dest-prefix copy/ {to}")))?;
    eventually("the first copy", async || etcdctl.expect(&[("get copy/a", "copy/a lime")]).await).await?;
    etcdctl.run("put fruit/a kiwi").await?;
    eventually("the change", async || etcdctl.expect(&[("get copy/a", "copy/a kiwi")]).await).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd"]
async fn etcdctl_inspects_the_cluster_and_moves_the_primary() -> Result<()> {
    let (etcdctl, cluster) = Etcdctl::with_cluster(&["n1", "n2", "n3"]).await?;
    etcdctl.expect(&[("put a 1", "OK"), ("alarm list", ""), ("alarm disarm", "")]).await?;
    ensure!(etcdctl.run("defrag").await?.matches("Finished defragmenting").count() == 3);
    etcdctl.run("endpoint health --cluster").await?;
    let hashes = etcdctl.json(&format!("endpoint hashkv --rev {}", etcdctl.revision().await?)).await?;
    let hash = |index: usize| hashes[index]["HashKV"]["hash"].as_u64();
    ensure!(hash(0).is_some() && hash(0) == hash(1) && hash(1) == hash(2), "{hashes}");

    let primary = cluster.wait_settled().await?;
    let standby = cluster.names().into_iter().find(|name| *name != primary).context("a standby")?;
    let members = etcdctl.run("member list").await?;
    let line = members.lines().find(|line| line.contains(&format!(", started, {standby}, ")));
    let line = line.filter(|line| line.contains(&cluster.etcd_url(&standby))).with_context(|| members.clone())?;
    let id = line.split(',').next().context("an id")?;
    etcdctl.run(&format!("move-leader {id}")).await?;
    ensure!(cluster.wait_settled().await? == standby);
    let status = etcdctl.run("endpoint status").await?;
    let leaders: Vec<&str> = status.lines().filter(|line| line.contains(", true, ")).collect();
    ensure!(
        leaders.len() == 1 && leaders[0].starts_with(&format!("{}, {id}", cluster.etcd_address(&standby))),
        "{status}"
    );

    let peer = format!("--peer-urls http://{}", cluster.peer_address(&standby));
    for line in
        [format!("add n4 {peer}"), format!("update {id} {peer}"), format!("promote {id}"), format!("remove {id}")]
    {
        ensure_failed(etcdctl.run(&format!("member {line}")).await, "understudy members")?;
    }
    let one = Etcdctl { endpoints: cluster.etcd_url(&standby) };
    let save = format!("snapshot save {}", cluster.dir().join("snapshot").display());
    let revision = one.revision().await?;
    one.run(&save).await?;
    let status = one.json(&save.replacen("save", "status", 1)).await?;
    ensure!(status["revision"].as_u64() >= Some(revision), "{status}");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd"]
async fn etcdctl_measures_the_memory_of_its_keys() -> Result<()> {
    let (etcdctl, cluster) = Etcdctl::with_cluster(&["n1"]).await?;
    let printed = etcdctl.run("check datascale --load s").await?;
    ensure!(printed.contains("PASS: Approximate system memory used"), "{printed}");
    etcdctl.expect(&[("get / --prefix --keys-only", "")]).await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd"]
async fn etcdctl_manages_users_and_roles() -> Result<()> {
    let (etcdctl, cluster) = Etcdctl::with_cluster(&["n1"]).await?;
    let script = [
        ("user add root:root-password", "User root created"),
        ("user add ann:first-password", "User ann created"),
        ("role add cook", "Role cook created"),
        ("role grant-permission cook readwrite fruit/ --prefix", "Role cook updated"),
        (
            "role get cook",
            "Role cook KV Read: [fruit/, fruit0) (prefix fruit/) KV Write: [fruit/, fruit0) (prefix fruit/)",
        ),
        ("user grant-role ann cook", "Role cook is granted to user ann"),
        ("user get ann", "User: ann Roles: cook"),
        ("user list", "ann root"),
        ("auth enable", "Authentication Enabled"),
        ("--user ann:first-password put fruit/a pear", "OK"),
    ];
    etcdctl.expect(&script).await?;
    ensure_failed(etcdctl.run("get fruit/a").await, "etcdserver: user name is empty")?;
    ensure_failed(etcdctl.run("--user ann:first-password put other 1").await, "etcdserver: permission denied")?;
    let as_root = |line: &str| format!("--user root:root-password {line}");
    run(etcdctl.command(&as_root("user passwd ann --interactive=false")), "second-password\n").await?;
    ensure_failed(etcdctl.run("--user ann:first-password get fruit/a").await, "authentication failed")?;
    etcdctl.expect(&[("--user ann:second-password get fruit/a", "fruit/a pear")]).await?;
    etcdctl.run(&as_root("role revoke-permission cook fruit/ --prefix")).await?;
    ensure_failed(etcdctl.run("--user ann:second-password get fruit/a").await, "etcdserver: permission denied")?;
    ensure!(etcdctl.run(&as_root("role list")).await?.lines().any(|role| role == "cook"));
    let script = [
        (&*as_root("user revoke-role ann cook"), "Role cook is revoked from user ann"),
        (&as_root("role delete cook"), "Role cook deleted"),
        (&as_root("user delete ann"), "User ann deleted"),
        (&as_root("auth disable"), "Authentication Disabled"),
        ("get fruit/a", "fruit/a pear"),
    ];
    etcdctl.expect(&script).await?;
    cluster.finish().await
}
