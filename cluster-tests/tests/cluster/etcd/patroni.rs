//! Patroni runs two PostgreSQL servers, with Understudy as its only store.

use std::os::unix::fs::{MetadataExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::Cluster;
use cluster_tests::process::{run, tail};
use cluster_tests::requires::tool;
use cluster_tests::wait::eventually;
use cluster_tests::{etcd, ports};
use serde_json::{Value, json};

use crate::backup::wal::understudy;

/// PostgreSQL does not run as root, so root runs everything as this user.
const NOBODY: u32 = 65_534;
const LEADER_KEY: &str = "/service/test/leader";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Patroni, PostgreSQL"]
async fn patroni_keeps_its_primary_through_our_failovers_and_replaces_a_dead_one() -> Result<()> {
    let patroni = tool("Patroni", "UNDERSTUDY_PATRONI")?;
    let postgres = tool("PostgreSQL", "UNDERSTUDY_POSTGRES")?;
    let mut cluster = etcd::cluster().await?;
    let mut first = Member::start("first", &patroni, &postgres, &cluster)?;
    first.wait_for("CREATE TABLE fruit AS SELECT 'apple' AS name", "SELECT 1").await?;
    let mut second = Member::start("second", &patroni, &postgres, &cluster)?;
    second.wait_for("SELECT name FROM fruit", "apple").await?;
    let leader = understudy(&cluster, &["get", LEADER_KEY])?;
    ensure!(leader["value"] == "first", "{leader}");
    let started = first.sql("SELECT pg_postmaster_start_time()")?;

    // Each node is killed as the primary once, so each Patroni also loses the node that it talks to.
    for (name, megabytes) in cluster.names().iter().zip(5..) {
        if cluster.wait_settled().await? != *name {
            understudy(&cluster, &["switchover", "--to", name])?;
            cluster.wait_settled().await?;
        }
        cluster.kill9(name)?;
        // A setting reaches PostgreSQL only by way of the store and of Patroni's main loop.
        first.patronictl(&["edit-config", "--force", "--quiet", "--pg", &format!("work_mem={megabytes}MB")])?;
        for member in [&first, &second] {
            member.wait_for("SHOW work_mem", &format!("{megabytes}MB")).await?;
        }
        cluster.start_node(name)?;
    }
    cluster.wait_settled().await?;
    let now = understudy(&cluster, &["get", LEADER_KEY])?;
    ensure!(now["version"] == leader["version"] && !now["version"].is_null(), "{now} after {leader}");
    ensure!(first.sql("SELECT pg_postmaster_start_time()")? == started, "PostgreSQL has restarted:\n{}", first.log());
    ensure!(!first.log().to_lowercase().contains("demot"), "{}", first.log());
    first.sql("INSERT INTO fruit VALUES ('pear')")?;
    second.wait_for("SELECT count(*) FROM fruit", "2").await?;

    // Nobody releases the leader key, so its lease must expire.
    first.kill()?;
    second.wait_for("INSERT INTO fruit VALUES ('plum')", "INSERT 0 1").await?;
    ensure!(second.sql("SELECT count(*) FROM fruit")? == "3");
    let members: Value = serde_json::from_str(&second.patronictl(&["list", "--format", "json"])?)?;
    let is_leader = |member: &Value| member["Member"] == "second" && member["Role"] == "Leader";
    ensure!(members.as_array().is_some_and(|members| members.iter().any(is_leader)), "{members}");
    second.kill()?;
    cluster.finish().await
}

/// A Patroni with its PostgreSQL. Dropping it kills both.
struct Member {
    patroni: Option<Child>,
    /// The directories with the binaries of Patroni and PostgreSQL.
    patroni_dir: PathBuf,
    postgres_dir: PathBuf,
    port: u16,
    is_root: bool,
    dir: tempfile::TempDir,
}

impl Member {
    fn start(name: &str, patroni: &Path, postgres: &Path, cluster: &Cluster) -> Result<Self> {
        let dir = tempfile::Builder::new().prefix("patroni-").tempdir()?;
        let is_root = dir.path().metadata()?.uid() == 0;
        if is_root {
            chown(dir.path(), Some(NOBODY), Some(NOBODY))?;
        }
        let parent = |binary: &Path| binary.parent().map(Path::to_owned).context("a directory");
        let (patroni_dir, postgres_dir, ports) = (parent(patroni)?, parent(postgres)?, ports::free(2)?);
        let [sql, rest] = [ports[0], ports[1]].map(|port| format!("127.0.0.1:{port}"));
        let hosts: Vec<String> = cluster.names().iter().map(|name| cluster.etcd_address(name).to_owned()).collect();
        // JSON is valid YAML.
        let config = json!({
            "scope": "test",
            "name": name,
            "etcd3": { "hosts": hosts },
            "restapi": { "listen": rest, "connect_address": rest },
            "watchdog": { "mode": "off" },
            "bootstrap": {
                // Patroni accepts no shorter TTL.
                "dcs": { "ttl": 20, "loop_wait": 1, "retry_timeout": 9 },
                "initdb": ["no-sync", { "locale": "C" }, { "encoding": "UTF8" }, { "auth": "trust" }],
            },
            "postgresql": {
                "listen": sql,
                "connect_address": sql,
                "data_dir": dir.path().join("data"),
                "bin_dir": postgres_dir,
                "authentication": { "superuser": { "username": "postgres" }, "replication": { "username": "copier" } },
                "basebackup": ["no-sync", { "checkpoint": "fast" }],
                "parameters": { "unix_socket_directories": "", "fsync": "off", "shared_buffers": "16MB" },
            },
        });
        std::fs::write(dir.path().join("patroni.yml"), config.to_string())?;
        let log = std::fs::File::create(dir.path().join("log"))?;
        let mut member = Self { patroni: None, patroni_dir, postgres_dir, port: ports[0], is_root, dir };
        let mut command = member.command(patroni);
        command.arg("patroni.yml").stdin(Stdio::null()).stderr(log.try_clone()?).stdout(log);
        member.patroni = Some(command.spawn().with_context(|| format!("cannot start {}", patroni.display()))?);
        Ok(member)
    }

    fn command(&self, binary: &Path) -> Command {
        let mut command = Command::new(binary);
        command.current_dir(self.dir.path()).env_clear().env("HOME", self.dir.path()).env("PATH", "/usr/bin:/bin");
        if self.is_root {
            command.uid(NOBODY).gid(NOBODY);
        }
        command
    }

    fn patronictl(&self, arguments: &[&str]) -> Result<String> {
        run(self.command(&self.patroni_dir.join("patronictl")).args(["--config-file", "patroni.yml"]).args(arguments))
    }

    fn sql(&self, statement: &str) -> Result<String> {
        let connection = format!("host=127.0.0.1 port={} user=postgres", self.port);
        let mut psql = self.command(&self.postgres_dir.join("psql"));
        Ok(run(psql.args(["--no-align", "--tuples-only", "--command", statement, &connection]))?.trim().to_owned())
    }

    async fn wait_for(&self, statement: &str, expected: &str) -> Result<()> {
        let attempt = async || {
            let printed = self.sql(statement)?;
            ensure!(printed == expected, "{printed} instead of {expected}");
            Ok(())
        };
        eventually(statement, attempt).await.with_context(|| self.log())
    }

    fn log(&self) -> String {
        tail(&self.dir.path().join("log"), usize::MAX)
    }

    /// Ends Patroni and PostgreSQL without a shutdown, as the failure of their machine does.
    fn kill(&mut self) -> Result<()> {
        let Some(mut patroni) = self.patroni.take() else { return Ok(()) };
        patroni.kill()?;
        patroni.wait()?;
        let mut pg_ctl = self.command(&self.postgres_dir.join("pg_ctl"));
        run(pg_ctl.args(["stop", "--mode", "immediate", "--pgdata", "data"])).map(drop)
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        if let Err(error) = self.kill() {
            eprintln!("{error:#}");
        }
    }
}
