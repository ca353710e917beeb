//! Times one task that concerns all keys, while a few clients commit at a fixed rate.
//!
//! Afterwards one thread reads and hashes the data files of the primary, which shows how fast a pass over them can be.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use cluster_tests::etcd::post;
use cluster_tests::view::View;
use futures::future::try_join_all;
use serde_json::json;
use tokio::time::{sleep, timeout};
use understudy_types::data_dir::DAMAGED;
use understudy_workload::{Schedule, key_in};

use crate::connection::Connection;
use crate::dataset::key;
use crate::load::{repeat_calls, warm_up};
use crate::options::Options;
use crate::rows::{Call, Load, Task};
use crate::sample::{Sample, Turn};
use crate::servers::{self, NODES, Servers};
use crate::systems::{Api, System};
use crate::usage;
use crate::worker::{self, PAGE_KEYS};

/// The clients keep the rate while a commit takes up to 320 ms. Beyond that, the latency is mostly their own backlog.
const COMMITS_BESIDE: Load = Load { rate: 200, ..Load::new(Call::Put, 64) };
const TASK_TIME_MAX: Duration = Duration::from_secs(6 * 3_600);
const QUIET_WAIT_MAX: Duration = Duration::from_secs(20);
const ARCHIVE_WAIT_MAX: Duration = Duration::from_secs(180);
const RESEED_POLL: Duration = Duration::from_millis(200);
/// These two are in the directory of the servers.
const BACKUP: &str = "backup";
const FIRST_BACKUP: &str = "first-backup";
const RESTORED: &str = "restored";

pub async fn measure(servers: &mut Servers, system: &System, task: Task, options: &Options) -> Result<Turn> {
    let primary = servers.primary().await?;
    let target = servers.target(system.api);
    let connection = if system.api == Api::RustClient {
        let patient = understudy_client::Options { deadline: TASK_TIME_MAX, ..Default::default() };
        Connection::RustClient(target.rust_client_with(patient).await?)
    } else {
        target.connect(primary.node).await?
    };
    let mut operator = Operator { servers, system, options, connection, primary: primary.node };
    operator.prepare(task).await?;

    let mut workers = worker::connect(&target, primary.node, COMMITS_BESIDE, operator.servers.dataset, 1).await?;
    warm_up(&mut workers, COMMITS_BESIDE).await?;
    let schedule = Arc::new(Schedule::start(TASK_TIME_MAX, COMMITS_BESIDE.rate));
    let timed = async {
        let began = Instant::now();
        let outcome = operator.perform(task).await;
        schedule.stop();
        outcome.map(|()| began.elapsed())
    };
    let both = async { tokio::join!(repeat_calls(&mut workers, &schedule), timed) };
    let (commits, elapsed) = timeout(TASK_TIME_MAX, both).await.context("the task does not end")?;
    let elapsed = elapsed?;
    operator.clean_up(task).await?;

    let began = Instant::now();
    let file_bytes = hash_files(&servers.data_files(primary.node)?).context("cannot read the data files")?;
    let hash_time = began.elapsed();

    let failovers = servers.primary().await?.term.saturating_sub(primary.term);
    let memory_mib = servers.processes()?.iter().map(|node| usage::memory_mib(node)).max().unwrap_or(0);
    Ok(vec![Sample { elapsed, failovers, memory_mib, file_bytes, hash_time, ..commits }])
}

/// Does the tasks with the usual tools of a system.
struct Operator<'a> {
    servers: &'a mut Servers,
    system: &'a System,
    options: &'a Options,
    connection: Connection,
    primary: usize,
}

impl Operator<'_> {
    async fn prepare(&mut self, task: Task) -> Result<()> {
        let backup = self.servers.dir().join(BACKUP);
        if matches!(task, Task::NextBackup | Task::Restore) && !backup.exists() {
            if self.system.api == Api::RustClient {
                fs::create_dir(&backup)?;
                self.understudy(&["config", "set", &format!("archive_url={}", backup.display())]).await?;
                self.understudy(&["wal", "switch"]).await?;
                self.wait_for_archive().await?;
            } else {
                self.perform(Task::Backup).await?;
            }
        }
        if task == Task::NextBackup {
            let new_key = |_| key_in("new", fastrand::u64(..));
            self.servers.write_keys(self.servers.dataset.keys / 100, new_key).await?;
        }

        if task != Task::Load {
            // The Rust client connects at its first call.
            self.connection.get(key(0)).await?;
        }
        Ok(())
    }

    async fn perform(&mut self, task: Task) -> Result<()> {
        let keys = self.servers.dataset.keys;
        let addresses = self.servers.target(self.system.api).addresses;

        match (task, self.system.api) {
            (Task::Load, _) => self.servers.load().await,
            (Task::Nothing, _) => {
                sleep(Duration::from_secs(self.options.seconds)).await;
                Ok(())
            }
            (Task::FirstPage, _) => self.connection.scan(key(0)..key(keys), PAGE_KEYS.min(keys)).await,
            (Task::Count, _) => self.connection.count(key(0)..key(keys), keys).await,
            (Task::Verify, Api::Etcd) => {
                let request = json!({});
                try_join_all(addresses.iter().map(|node| post(node, "/v3/maintenance/hash", &request))).await.map(drop)
            }
            (Task::Verify, _) => self.understudy(&["verify", "--wait=1min"]).await,
            (Task::Backup, Api::Etcd) => {
                self.etcd("etcdctl", &["snapshot", "save", BACKUP, "--endpoints", &addresses[self.standby()]]).await
            }
            (Task::Backup, Api::Postgres) => run(self.servers.postgres()?.backup_command(BACKUP)).await,
            // The repository of the cluster gets its first backup automatically.
            (Task::Backup, _) => self.understudy(&["backup", "create", "--to", FIRST_BACKUP]).await,
            (Task::NextBackup, _) => self.understudy(&["backup", "create"]).await,
            (Task::Restore, Api::Etcd) => {
                self.etcd("etcdutl", &["snapshot", "restore", BACKUP, "--data-dir", RESTORED]).await
            }
            (Task::Restore, _) => {
                self.understudy(&["restore", "--from", BACKUP, "--data-dir", RESTORED, "--copy"]).await
            }
            (Task::Reseed, _) => self.reseed().await,
        }
    }

    async fn clean_up(&mut self, task: Task) -> Result<()> {
        if task == Task::Load {
            return self.servers.fill().await;
        }
        if task == Task::Backup && self.system.api == Api::RustClient {
            fs::remove_dir_all(self.servers.dir().join(FIRST_BACKUP))?;
        }
        if task == Task::Restore {
            fs::remove_dir_all(self.servers.dir().join(RESTORED))?;
        }
        if task == Task::Reseed {
            fs::remove_dir_all(self.servers.data_files(self.standby())?.with_file_name(DAMAGED))?;
        }
        self.servers.wait_until_quiet(QUIET_WAIT_MAX).await
    }

    fn standby(&self) -> usize {
        (self.primary + 1) % NODES
    }

    /// A new repository first gets the WAL that the nodes still have, and a backup. Neither is part of a measurement.
    async fn wait_for_archive(&mut self) -> Result<()> {
        let has_caught_up = |view: &View| {
            let archive = view.primary()?.archive.as_ref()?;
            let has_backup = view.primary()?.repository_health()?.restorable_from.is_some();
            (has_backup && archive.reached_lsn > 0 && archive.waiting_bytes == 0).then_some(())
        };
        self.servers.understudy()?.wait_for("the archive to catch up", ARCHIVE_WAIT_MAX, has_caught_up).await
    }

    async fn reseed(&mut self) -> Result<()> {
        let standby = self.standby();
        let name = self.servers.understudy()?.names().swap_remove(standby);
        self.understudy(&["members", "reseed", &name]).await?;

        let cluster = self.servers.understudy()?;
        loop {
            ensure!(cluster.is_running(&name), "{name} has exited");
            if cluster.data_dir(&name).join(DAMAGED).exists() {
                let view = cluster.view().await;
                if view.has_rejoined(&name) && view.primary().is_some_and(|status| status.reseed.is_empty()) {
                    return Ok(());
                }
            }
            sleep(RESEED_POLL).await;
        }
    }

    async fn understudy(&self, arguments: &[&str]) -> Result<()> {
        let mut command = self.command(&servers::binary(self.system.kind, self.options)?, arguments);
        command.env("UNDERSTUDY_ENDPOINTS", self.servers.target(Api::RustClient).addresses.join(","));
        run(command).await
    }

    async fn etcd(&self, tool: &str, arguments: &[&str]) -> Result<()> {
        run(self.command(&servers::binary(self.system.kind, self.options)?.with_file_name(tool), arguments)).await
    }

    /// The environment is empty, so that no variable leads to another cluster.
    fn command(&self, binary: &Path, arguments: &[&str]) -> Command {
        let mut command = Command::new(binary);
        command.args(arguments).env_clear().current_dir(self.servers.dir());
        command
    }
}

/// Does not block, so that a signal ends the run during a long task.
async fn run(command: Command) -> Result<()> {
    let binary = command.get_program().display().to_string();
    let output = tokio::process::Command::from(command).stdin(Stdio::null()).kill_on_drop(true).output().await;
    let output = output.with_context(|| format!("cannot run {binary}"))?;

    let printed = [output.stdout, output.stderr].concat();
    ensure!(output.status.success(), "{binary} has failed: {}", String::from_utf8_lossy(&printed).trim());
    Ok(())
}

/// Returns the number of bytes. A compaction may remove files meanwhile.
fn hash_files(dir: &Path) -> io::Result<u64> {
    let mut bytes = 0;
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        bytes += match File::open(&path) {
            Ok(_) if path.is_dir() => hash_files(&path)?,
            Ok(file) => std::hint::black_box(blake3::Hasher::new().update_reader(file)?).count(),
            Err(error) if error.kind() == ErrorKind::NotFound => 0,
            Err(error) => return Err(error),
        };
    }
    Ok(bytes)
}
