//! PostgreSQL on this machine, for comparison: groups of a primary and two standbys, of which a commit waits for one.
//!
//! The servers listen only on sockets in a private directory, and are used through `psql`. PostgreSQL does not run as root,
//! so root runs it as the user `nobody`.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use cluster_tests::process::{run, tail};

const NOBODY: u32 = 65_534;
const USER: &str = "bench";
const STANDBYS: [&str; 2] = ["standby1", "standby2"];
/// The data fits into the buffers, and no checkpoint or vacuum disturbs a measurement.
const SETTINGS: &str = "
listen_addresses = ''
wal_level = logical
synchronous_standby_names = 'ANY 1 (standby1, standby2)'
shared_buffers = 512MB
max_wal_size = 8GB
checkpoint_timeout = 1h
autovacuum = off
wal_retrieve_retry_interval = 100ms
statement_timeout = 10min
";

/// Dropping it stops the servers and removes their data.
pub struct Postgres {
    programs: PathBuf,
    is_root: bool,
    /// The data directory of each started server. Its index determines the name of its socket.
    servers: Vec<PathBuf>,
    dir: tempfile::TempDir,
}

/// The primary of a group.
#[derive(Debug, Clone, Copy)]
pub struct Primary(usize);

impl Postgres {
    /// `binary` is the server `postgres`, beside which the other programs are. The data is on the disk of `dir`.
    pub fn new(binary: &Path, dir: &Path) -> Result<Self> {
        let binary = binary.canonicalize().with_context(|| format!("cannot find {}", binary.display()))?;
        let programs = binary.parent().context("the path of PostgreSQL has no directory")?.to_owned();
        let own = fs::metadata(dir)?;
        let is_root = own.uid() == 0;
        let is_usable = |path: &Path| !is_root || is_public(path);
        ensure!(is_usable(&binary), "the user nobody cannot run {}; install PostgreSQL elsewhere", binary.display());
        let base = if is_usable(dir) { dir } else { Path::new("/var/tmp") };
        let is_same_disk = fs::metadata(base).is_ok_and(|base| base.dev() == own.dev());
        ensure!(is_same_disk, "PostgreSQL cannot use {}; give a --dir that the user nobody can enter", dir.display());
        let private = Permissions::from_mode(0o700);
        let dir = tempfile::Builder::new().prefix("postgres-").permissions(private).tempdir_in(base)?;
        if is_root {
            chown(dir.path(), Some(NOBODY), Some(NOBODY)).context("cannot give a directory to the user nobody")?;
        }
        Ok(Self { programs, is_root, servers: Vec::new(), dir })
    }

    /// The working directory of `psql`.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    pub fn start_group(&mut self, name: &str) -> Result<Primary> {
        let (primary, data) = (Primary(self.servers.len()), self.dir().join(name));
        let options = ["--username", USER, "--auth", "trust", "--locale", "C", "--no-sync", "--pgdata"];
        run(self.command("initdb").args(options).arg(&data))?;
        let file = data.join("postgresql.conf");
        let sockets = format!("unix_socket_directories = '{}'\n", self.dir().display());
        fs::write(&file, fs::read_to_string(&file)? + SETTINGS + &sockets)?;
        self.start(data)?;
        for standby in STANDBYS {
            let data = self.dir().join(format!("{name}-{standby}"));
            let from = format!("{} application_name={standby}", self.connection(primary));
            let options = ["--dbname", &from, "--write-recovery-conf", "--checkpoint", "fast", "--pgdata"];
            run(self.command("pg_basebackup").args(options).arg(&data))?;
            self.start(data)?;
        }
        self.wait_for_standbys(primary).map(|()| primary)
    }

    pub fn connection(&self, Primary(index): Primary) -> String {
        format!("host={} port={} user={USER} dbname=postgres", self.dir().display(), port(index))
    }

    /// Runs each statement in its own transaction, and returns a line for each row.
    pub fn sql(&self, primary: Primary, statements: &[&str]) -> Result<String> {
        let mut psql = self.command("psql");
        psql.args(["--no-psqlrc", "--quiet", "--no-align", "--tuples-only", "--set", "ON_ERROR_STOP=on"]);
        psql.args(statements.iter().flat_map(|statement| ["--command", statement]));
        run(psql.arg(self.connection(primary)))
    }

    /// Waits until both standbys have replayed all that the primary has flushed by now.
    pub fn wait_for_standbys(&self, primary: Primary) -> Result<()> {
        let end = self.sql(primary, &["SELECT pg_current_wal_flush_lsn()"])?;
        let standbys = format!("pg_stat_replication WHERE sync_state = 'quorum' AND replay_lsn >= '{}'", end.trim());
        self.sql(primary, &[&until(&format!("(SELECT count(*) FROM {standbys}) = {}", STANDBYS.len()))]).map(drop)
    }

    fn start(&mut self, data: PathBuf) -> Result<()> {
        let (log, port) = (data.with_extension("log"), format!("--options=-p {}", port(self.servers.len())));
        self.servers.push(data.clone());
        let started = run(self.command("pg_ctl").args(["start", &port, "--log"]).arg(&log).arg("--pgdata").arg(data));
        started.map(drop).with_context(|| tail(&log, 5))
    }

    /// The environment is empty, so that variables such as `PGHOSTADDR` cannot lead to another server.
    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(self.programs.join(program));
        command.env_clear().current_dir(self.dir());
        if self.is_root {
            command.uid(NOBODY).gid(NOBODY);
        }
        command
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        for data in &self.servers {
            if let Err(error) = run(self.command("pg_ctl").args(["stop", "--mode", "immediate", "--pgdata"]).arg(data))
            {
                eprintln!("bench: {error:#}");
            }
        }
    }
}

/// A statement that waits in the server until `condition` is true.
pub fn until(condition: &str) -> String {
    format!(
        "DO $$ BEGIN WHILE NOT ({condition}) LOOP PERFORM pg_sleep(0.005), pg_stat_clear_snapshot(); END LOOP; END $$"
    )
}

fn port(index: usize) -> usize {
    5_432 + index
}

/// Whether all users can enter or run `path`.
fn is_public(path: &Path) -> bool {
    path.ancestors().all(|part| fs::metadata(part).is_ok_and(|part| part.mode() & 0o001 != 0))
}
