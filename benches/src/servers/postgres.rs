//! A primary of PostgreSQL with two standbys, of which a commit waits for one.
//!
//! The servers listen on loopback, with a random password. PostgreSQL does not run as root, so root runs it as `nobody`.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, anyhow};
use cluster_tests::ports;
use cluster_tests::process::{run, tail};
use rustix::process::geteuid;

const NOBODY: u32 = 65_534;
const DEFAULT_MEMORY_MIB: u64 = 4_096;
/// Each turn opens new connections, which would take longer with SCRAM.
const INITDB: [&str; 5] = ["--username=bench", "--auth=md5", "--pwfile=password", "--locale=C", "--no-sync"];
/// The free space in each page lets PostgreSQL update a row without changing the index.
const TABLE: &str = "CREATE TABLE kv (key bytea PRIMARY KEY, value bytea NOT NULL) WITH (fillfactor = 90)";
const SETTINGS: &str = "
listen_addresses = '127.0.0.1'
unix_socket_directories = ''
synchronous_standby_names = 'ANY 1 (standby1, standby2)'
max_connections = 400
min_wal_size = 1GB
max_wal_size = 2GB
wal_keep_size = 1GB
checkpoint_timeout = 1h
plan_cache_mode = force_generic_plan
max_parallel_workers_per_gather = 0
random_page_cost = 1.1
jit = off
";

/// Dropping it stops the servers.
pub struct Postgres {
    binary: PathBuf,
    dir: PathBuf,
    password: String,
    primary_port: u16,
    /// The environment of the servers.
    variables: Vec<(&'static str, PathBuf)>,
    /// The names of the data directories in `dir`.
    started: Vec<&'static str>,
}

impl Postgres {
    pub fn start(
        binary: &Path,
        dir: &Path,
        memory_mib: Option<u64>,
        variables: Vec<(&'static str, PathBuf)>,
    ) -> Result<Self> {
        let random =
            getrandom::u64().map_err(|error| anyhow!("the operating system gives no random bytes: {error}"))?;
        let mut postgres = Self {
            binary: binary.to_owned(),
            dir: dir.to_owned(),
            password: format!("{random:016x}"),
            primary_port: ports::free(1)?[0],
            variables,
            started: Vec::new(),
        };

        fs::set_permissions(dir, Permissions::from_mode(0o700))?;
        fs::write(dir.join("password"), &postgres.password)?;
        if geteuid().is_root() {
            chown(dir.join("password"), Some(NOBODY), Some(NOBODY))?;
            chown(dir, Some(NOBODY), Some(NOBODY))?;
        }
        run(postgres.command("initdb").args(INITDB).arg("primary"))
            .context("cannot set up PostgreSQL; under root, the user nobody needs access to --postgres and --dir")?;

        // PostgreSQL's manual recommends a quarter of the memory.
        let buffers_mib = memory_mib.unwrap_or(DEFAULT_MEMORY_MIB) / 4;
        fs::write(dir.join("primary/postgresql.auto.conf"), format!("{SETTINGS}shared_buffers = {buffers_mib}MB\n"))?;
        postgres.start_server("primary", postgres.primary_port)?;

        for standby in ["standby1", "standby2"] {
            let source = format!("--dbname={} application_name={standby}", postgres.primary());
            let flags =
                [source.as_str(), "--write-recovery-conf", "--checkpoint=fast", "--no-sync", "--pgdata", standby];
            run(postgres.command("pg_basebackup").args(flags))?;
            postgres.start_server(standby, ports::free(1)?[0])?;
        }
        postgres.sql(TABLE)?;
        Ok(postgres)
    }

    pub fn connection_string(&self) -> String {
        format!("{} password={}", self.primary(), self.password)
    }

    /// The main process of each server.
    pub fn process_ids(&self) -> Result<Vec<u32>> {
        let read = |name: &&str| -> Result<u32> {
            let text =
                fs::read_to_string(self.dir.join(name).join("postmaster.pid")).context("PostgreSQL has ended")?;
            Ok(text.lines().next().unwrap_or_default().parse()?)
        };
        self.started.iter().map(read).collect()
    }

    pub fn sql(&self, statement: &str) -> Result<()> {
        run(&mut self.sql_command(statement)).map(drop)
    }

    pub fn sql_command(&self, statement: &str) -> Command {
        let mut command = self.command("psql");
        command.args(["--no-psqlrc", "--command", statement]).arg(self.primary());
        command
    }

    /// `target` is a new directory beside those of the servers.
    pub fn backup_command(&self, target: &str) -> Command {
        let mut command = self.command("pg_basebackup");
        command.args(["--dbname", &self.primary(), "--checkpoint=fast", "--pgdata", target]);
        command
    }

    /// Without the password, because other users can read a command line.
    fn primary(&self) -> String {
        format!("host=127.0.0.1 port={} user=bench dbname=postgres", self.primary_port)
    }

    fn start_server(&mut self, name: &'static str, port: u16) -> Result<()> {
        self.started.push(name);
        let log = self.dir.join(name).with_extension("log");
        let mut pg_ctl = self.command("pg_ctl");
        pg_ctl.envs(self.variables.clone());
        pg_ctl.args(["start", "--pgdata", name, &format!("--options=-p {port}"), "--log"]).arg(&log);
        run(&mut pg_ctl).map(drop).with_context(|| tail(&log, 5))
    }

    /// The environment is empty, so that variables such as `PGHOSTADDR` cannot lead to another server.
    fn command(&self, tool: &str) -> Command {
        let mut command = Command::new(self.binary.with_file_name(tool));
        command.env_clear().env("PGPASSWORD", &self.password).current_dir(&self.dir);
        if geteuid().is_root() {
            command.uid(NOBODY).gid(NOBODY);
        }
        command
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        for name in &self.started {
            if let Err(error) = run(self.command("pg_ctl").args(["stop", "--mode=immediate", "--pgdata"]).arg(name)) {
                eprintln!("bench: {error:#}");
            }
        }
    }
}
