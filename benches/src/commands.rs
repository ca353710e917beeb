//! Times a command that concerns all keys of a file, as an operator runs it: with `understudy`, or with `psql`.
//!
//! Each turn has a new prefix, and prepares the keys that its command needs. So it meets no old versions of an earlier turn.

use std::fmt::Write as _;
use std::fs::{self, File};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use understudy_types::run_blocking;

use crate::options::Options;
use crate::rows::Bulk;
use crate::sample::{Sample, Turn};
use crate::servers::{self, Servers};
use crate::systems::{Api, System};

const QUIET_WAIT_MAX: Duration = Duration::from_secs(20);
/// These two are in the directory of the servers.
const INPUT: &str = "input.csv";
const OUTPUT: &str = "output.txt";

pub async fn measure(servers: &Servers, system: &System, bulk: Bulk, options: &Options) -> Result<Turn> {
    static FOLDERS: AtomicU32 = AtomicU32::new(0);

    let folder = format!("bulk{:04}", FOLDERS.fetch_add(1, Ordering::Relaxed));
    let operator = Operator { servers, system, options, folder };
    operator.write_input()?;
    if bulk != Bulk::Load {
        operator.run(Bulk::Load).await?;
    }
    if bulk == Bulk::Undo {
        operator.run(Bulk::Delete).await?;
    }
    servers.wait_until_quiet(QUIET_WAIT_MAX).await?;

    let elapsed = operator.run(bulk).await?;
    let keys = servers.dataset.keys;
    if bulk != Bulk::Scan {
        operator.run(Bulk::Scan).await?;
    }
    let lines =
        fs::read_to_string(servers.dir().join(OUTPUT))?.lines().filter(|line| line.contains(&operator.folder)).count();
    let expected = if bulk == Bulk::Delete { 0 } else { keys };
    ensure!(lines as u64 == expected, "the command has left {lines} keys instead of {expected}");
    Ok(vec![Sample { elapsed, ..Sample::default() }])
}

struct Operator<'a> {
    servers: &'a Servers,
    system: &'a System,
    options: &'a Options,
    /// The prefix of the keys, without its slash.
    folder: String,
}

impl Operator<'_> {
    fn write_input(&self) -> Result<()> {
        let mut text = "key,value\n".to_owned();
        for number in 0..self.servers.dataset.keys {
            write!(text, "{}/{number:08},", self.folder)?;
            text.extend(std::iter::repeat_with(fastrand::alphanumeric).take(self.servers.dataset.value_bytes));
            text.push('\n');
        }
        Ok(fs::write(self.servers.dir().join(INPUT), text)?)
    }

    async fn run(&self, bulk: Bulk) -> Result<Duration> {
        let mut command = if self.system.api == Api::Postgres { self.psql(bulk)? } else { self.understudy(bulk)? };
        command.stdin(Stdio::null()).stdout(File::create(self.servers.dir().join(OUTPUT))?);

        let began = Instant::now();
        let output = run_blocking(move || command.output()).await?;
        ensure!(output.status.success(), "the command has failed: {}", String::from_utf8_lossy(&output.stderr).trim());
        Ok(began.elapsed())
    }

    /// PostgreSQL has no undo, so it loads the file again.
    fn psql(&self, bulk: Bulk) -> Result<Command> {
        let keys = format!("kv WHERE key >= '{0}/' AND key < '{0}0'", self.folder);
        let statement = match bulk {
            Bulk::Load | Bulk::Undo => format!("\\copy kv FROM {INPUT} CSV HEADER"),
            Bulk::Scan => {
                format!(
                    "\\copy (SELECT encode(key, 'escape'), encode(value, 'escape') FROM {keys} ORDER BY key) TO STDOUT"
                )
            }
            Bulk::Delete => format!("DELETE FROM {keys}"),
        };
        Ok(self.servers.postgres()?.sql_command(&statement))
    }

    /// The environment is empty, so that no variable leads to another cluster.
    fn understudy(&self, bulk: Bulk) -> Result<Command> {
        let mut command = Command::new(servers::binary(self.system.kind, self.options)?);
        command.env_clear().current_dir(self.servers.dir());
        command.env("UNDERSTUDY_ENDPOINTS", self.servers.target(Api::RustClient).addresses.join(","));
        let prefix = &format!("{}/", self.folder);
        match bulk {
            Bulk::Load => command.args(["load", INPUT]),
            Bulk::Scan => command.args(["scan", prefix]),
            Bulk::Delete => command.args(["delete", "--prefix", prefix]),
            Bulk::Undo => command.args(["undo", &self.first_deletion()?, "--series", "--prefix", prefix, "--apply"]),
        };
        Ok(command)
    }

    /// Reads the output of the deletion that has just ended.
    fn first_deletion(&self) -> Result<String> {
        let output = fs::read_to_string(self.servers.dir().join(OUTPUT))?;
        let position = output.split_whitespace().find(|word| word.contains('@'));
        position.map(str::to_owned).context("the deletion has printed no position")
    }
}
