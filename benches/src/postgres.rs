//! PostgreSQL on this machine, for comparison: groups of a primary and two standbys, of which a commit waits for one.
//!
//! The servers listen on sockets in a private directory, or on loopback with a random password. PostgreSQL does not run as
//! root, so root runs it as the user `nobody`.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, anyhow, ensure};
use cluster_tests::ports;
use cluster_tests::process::{run, tail};

const NOBODY: u32 = 65_534;
const USER: &str = "bench";
const LOOPBACK: &str = "127.0.0.1";
/// In the private directory.
const PASSWORD_FILE: &str = "password";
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
    /// The data directory and the port of each started server. The port is also part of the name of its socket.
    servers: Vec<(PathBuf, u16)>,
    settings: String,
    /// `None` unless clients and standbys use TCP.
    password: Option<String>,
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
        let settings = format!("{SETTINGS}unix_socket_directories = '{}'\n", dir.path().display());
        Ok(Self { programs, is_root, servers: Vec::new(), settings, password: None, dir })
    }

    /// Lets clients and standbys connect as they would from other machines. `settings` override the usual ones.
    pub fn over_tcp(mut self, settings: &str) -> Result<Self> {
        let mut random = [0; 16];
        getrandom::fill(&mut random).map_err(|error| anyhow!("the operating system gives no random bytes: {error}"))?;
        let (password, file) = (format!("{:032x}", u128::from_le_bytes(random)), self.dir().join(PASSWORD_FILE));
        fs::write(&file, &password)?;
        fs::set_permissions(file, Permissions::from_mode(0o644))?;
        self.password = Some(password);
        self.settings += &format!("listen_addresses = '{LOOPBACK}'\n{settings}");
        Ok(self)
    }

    /// The working directory of `psql`.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    pub fn start_group(&mut self, name: &str) -> Result<Primary> {
        let (primary, data) = (Primary(self.servers.len()), self.dir().join(name));
        let access: &[&str] = match self.password {
            Some(_) => &["--auth", "scram-sha-256", "--pwfile", PASSWORD_FILE],
            None => &["--auth", "trust"],
        };
        let options = ["--username", USER, "--locale", "C", "--no-sync", "--pgdata"];
        run(self.command("initdb").args(access).args(options).arg(&data))?;
        let file = data.join("postgresql.conf");
        fs::write(&file, fs::read_to_string(&file)? + &self.settings)?;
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
        format!("host={} port={} user={USER} dbname=postgres", self.host(), self.servers[index].1)
    }

    /// The same as [`Self::connection`] for a client in this process.
    pub fn config(&self, Primary(index): Primary) -> tokio_postgres::Config {
        let mut config = tokio_postgres::Config::new();
        config.host(self.host()).port(self.servers[index].1).user(USER).dbname("postgres");
        config.password(self.password.as_deref().unwrap_or_default());
        config
    }

    fn host(&self) -> String {
        if self.password.is_some() { LOOPBACK.to_owned() } else { self.dir().display().to_string() }
    }

    /// The main process of each server, in the order in which they were started.
    pub fn process_ids(&self) -> Result<Vec<u32>> {
        let of = |(data, _): &(PathBuf, u16)| -> Result<u32> {
            let text = fs::read_to_string(data.join("postmaster.pid")).context("a server of PostgreSQL has ended")?;
            Ok(text.lines().next().unwrap_or_default().parse()?)
        };
        self.servers.iter().map(of).collect()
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
        let port = ports::free(1)?[0];
        self.servers.push((data.clone(), port));
        let (log, port) = (data.with_extension("log"), format!("--options=-p {port}"));
        let started = run(self.command("pg_ctl").args(["start", &port, "--log"]).arg(&log).arg("--pgdata").arg(data));
        started.map(drop).with_context(|| tail(&log, 5))
    }

    /// The environment is empty, so that variables such as `PGHOSTADDR` cannot lead to another server.
    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(self.programs.join(program));
        command.env_clear().current_dir(self.dir());
        command.envs(self.password.iter().map(|password| ("PGPASSWORD", password)));
        if self.is_root {
            command.uid(NOBODY).gid(NOBODY);
        }
        command
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        for (data, _) in &self.servers {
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

/// Whether all users can enter or run `path`.
fn is_public(path: &Path) -> bool {
    path.ancestors().all(|part| fs::metadata(part).is_ok_and(|part| part.mode() & 0o001 != 0))
}
