//! What the tasks share: where the servers and their data are, and how a run ends with its report.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use clap::Args;
use cluster_tests::cluster;

use crate::report::Report;

/// The options that `compare` and `growth` share.
#[derive(Debug, Clone, Args)]
pub struct Setup {
    /// Print the results as one line of JSON instead of tables
    #[arg(long)]
    pub json: bool,
    /// Directory for the servers' data, which is removed at the end [default: in the user's cache]
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// Server binary [default: UNDERSTUDY_BIN, or the binary next to this program]
    #[arg(long, value_name = "FILE", overrides_with = "server")]
    pub server: Option<PathBuf>,
    /// The server binary of PostgreSQL, beside which its other programs are [default: cargo xtask installs one if it finds
    /// micromamba]
    #[arg(long, value_name = "FILE")]
    pub postgres: Option<PathBuf>,
}

impl Setup {
    pub fn check(&self) -> Result<()> {
        check_binary("--server", self.server.as_deref())?;
        check_binary("--postgres", self.postgres.as_deref())
    }

    pub fn postgres(&self) -> Result<&Path> {
        self.postgres.as_deref().context("name its server binary with --postgres, or install micromamba")
    }

    /// Three nodes with default settings.
    pub fn servers(&self, dir: &Path) -> cluster::Options {
        let (binary, dir) = (self.server.clone(), Some(dir.to_owned()));
        cluster::Options { segment_size: None, binary, dir, ..cluster::Options::default() }
    }
}

pub fn check_binary(flag: &str, binary: Option<&Path>) -> Result<()> {
    match binary.filter(|binary| !binary.is_file()) {
        Some(binary) => anyhow::bail!("{flag} {} is not a file; name a server binary", binary.display()),
        None => Ok(()),
    }
}

/// Prints what `measure` has added to the report, also after an error or Ctrl-C.
pub async fn report(json: bool, seconds: u64, measure: impl AsyncFnOnce(&mut Report) -> Result<()>) -> Result<()> {
    let mut report = Report {
        processors: std::thread::available_parallelism().map_or(0, usize::from),
        seconds,
        ..Report::default()
    };
    let measured = tokio::select! {
        measured = measure(&mut report) => measured,
        signal = tokio::signal::ctrl_c() => {
            signal.context("cannot wait for Ctrl-C").and_then(|()| Err(anyhow::anyhow!("interrupted")))
        }
    };
    report.error = measured.as_ref().err().map(|error| format!("{error:#}"));
    if json {
        println!("{}", serde_json::to_string(&report).context("cannot write JSON")?);
    } else {
        print!("{report}");
    }
    measured
}

/// Creates the directory for the servers' data. It is not in the system's temporary directory, which may be in memory.
pub fn folder(asked: Option<&Path>) -> Result<tempfile::TempDir> {
    let set = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let cache =
        || set("XDG_CACHE_HOME").or_else(|| Some(set("HOME")?.join(".cache"))).map(|dir| dir.join("understudy"));
    let base = asked.map(Path::to_owned).or_else(cache).unwrap_or_else(std::env::temp_dir);
    std::fs::create_dir_all(&base).with_context(|| format!("cannot create {}", base.display()))?;
    let base = std::path::absolute(&base).context("the working directory is gone")?;
    tempfile::Builder::new()
        .prefix("bench-")
        .tempdir_in(&base)
        .with_context(|| format!("cannot create a directory in {}", base.display()))
}
