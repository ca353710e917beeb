//! The command line options of the bench, and the order of its measurements.
//!
//! The probes run at the beginning and at the end, in the directory of the servers, so that the other results can be
//! compared with the raw speed at the same time. The recovery is the last measurement with servers, because it changes
//! settings.
//!
//! Each result is added to the report immediately, so that a later error does not discard it. The timeline is compared
//! before and after each measurement: a failover in between makes the result invalid.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use clap::{Parser, ValueEnum};
use cluster_tests::cluster::{self, Cluster, WAIT_MAX};
use cluster_tests::ports;
use understudy_types::DurabilityLevel;

use crate::applications::{self, ApplicationsOptions};
use crate::figures::Figures;
use crate::lasting::{self, LastingOptions};
use crate::logical::{self, LogicalOptions};
use crate::probes::Probes;
use crate::recovery;
use crate::report::Report;
use crate::setup::{check_binary, folder, report};
use crate::turns::Turns;
use crate::workloads::{self, Case, Clients, ReadKind};
use crate::{archive, null_server, planned, profile, scrape, security};

const CLIENTS: [usize; 4] = [1, 16, 64, 256];
const QUICK_CLIENTS: [usize; 2] = [1, 64];
const BATCH_CLIENTS: [usize; 2] = [1, 16];
const QUICK_RECOVERY_MIB: u64 = 48;
const PROBE_SECONDS_MAX: u64 = 2;
pub(crate) const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(20);

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Part {
    /// Commits at every durability level
    Puts,
    /// Reads at different consistency levels
    Reads,
    /// Batches of commits
    Batches,
    /// Latency by stage and CPU time by thread
    Profile,
    /// Commits without and with an archive
    Archive,
    /// Catch-up and seeding of a standby
    Recovery,
    /// Pauses during switchovers and rolling restarts, compared with etcd's leader changes, and new members
    Planned,
    /// Commits and failovers without and with TLS and tokens
    Security,
    /// Transactions, watches, expiry and forwarding; takes about 4 minutes
    Applications,
    /// Subscriptions, compared with PostgreSQL and with `load`, and what slots cost; takes up to 4 minutes
    Logical,
    /// Whether the rates hold under minutes of load and with many keys; takes about 20 minutes and 15 GB of disk
    Lasting,
}

#[derive(Debug, Clone, Parser)]
#[command(
    name = "cargo xtask bench",
    bin_name = "cargo xtask bench",
    about = "Measures commits, reads, batches and recovery on three local servers, and compares them with the raw speed of the machine",
    after_help = "Examples:\n  cargo xtask bench\n  cargo xtask bench --quick\n  cargo xtask bench --seconds 10 --json"
)]
pub struct Options {
    /// Duration of each measurement in seconds
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=600))]
    pub seconds: u64,
    /// Take fewer measurements of one second each, as a quick test of the bench
    #[arg(long)]
    pub quick: bool,
    /// Amount of data that a standby misses before it catches up or is seeded
    #[arg(long, value_name = "MIB", default_value_t = 128, value_parser = clap::value_parser!(u64).range(48..=200))]
    pub recovery_mib: u64,
    /// How often the parts `planned` and `security` repeat their measurements
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u16).range(1..=1000))]
    pub runs: u16,
    /// Amount of data that new members get
    #[arg(long, value_name = "MIB", default_value_t = 1024, value_parser = clap::value_parser!(u64).range(1..=100_000))]
    pub member_mib: u64,
    /// Measure only this part and the probes; can be repeated [default: all parts]
    #[arg(long, value_name = "PART", value_enum)]
    pub only: Vec<Part>,
    /// Print the results as one line of JSON instead of tables
    #[arg(long)]
    pub json: bool,
    /// Directory for the servers' data, which is removed at the end [default: in the user's cache]
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// Server binary [default: UNDERSTUDY_BIN, or the binary next to this program]
    #[arg(long, value_name = "FILE")]
    pub server: Option<PathBuf>,
    /// Run as the null server of the probes
    #[arg(long, value_name = "ADDRESS", hide = true)]
    pub null_server: Option<SocketAddr>,
    #[command(flatten)]
    pub applications: ApplicationsOptions,
    #[command(flatten)]
    pub logical: LogicalOptions,
    #[command(flatten)]
    pub lasting: LastingOptions,
}

impl Options {
    /// The parts that take long are measured only on request.
    fn wants(&self, part: Part) -> bool {
        let is_long = [Part::Planned, Part::Security, Part::Applications, Part::Logical, Part::Lasting].contains(&part);
        (self.only.is_empty() && !is_long) || self.only.contains(&part)
    }

    fn window(&self) -> Duration {
        Duration::from_secs(if self.quick { 1 } else { self.seconds })
    }

    fn probe_window(&self) -> Duration {
        self.window().min(Duration::from_secs(PROBE_SECONDS_MAX))
    }

    fn clients(&self) -> &'static [usize] {
        if self.quick { &QUICK_CLIENTS } else { &CLIENTS }
    }

    fn recovery_mib(&self) -> u64 {
        if self.quick { QUICK_RECOVERY_MIB } else { self.recovery_mib }
    }
}

/// Runs the measurements and prints the report, or runs the null server.
pub async fn main(options: &Options) -> Result<()> {
    if let Some(address) = options.null_server {
        return null_server::serve(address).await;
    }
    report(options.json, options.window().as_secs(), async |report| measure(options, report).await).await
}

async fn measure(options: &Options, report: &mut Report) -> Result<()> {
    let LastingOptions { keys, many_keys, .. } = options.lasting;
    anyhow::ensure!(keys <= many_keys, "--keys {keys} is more than --many-keys {many_keys}; give both options");
    check_binary("--baseline", options.applications.baseline.as_deref())?;
    check_binary("--postgres", options.logical.postgres.as_deref())?;
    let folder = folder(options.dir.as_deref())?;
    let most = options.clients().iter().copied().max().unwrap_or(1);
    eprintln!("bench: probes");
    report.first = Some(Probes::measure(folder.path(), options.clients(), options.probe_window()).await?);

    let (cluster_options, http) = cluster_options(options, folder.path())?;
    let mut cluster = Cluster::start(&cluster_options).await?;
    let clients = Clients::connect(&cluster, most).await?;
    if options.wants(Part::Puts) {
        puts(options, &cluster, &clients, &mut report.puts).await?;
    }
    if options.wants(Part::Reads) {
        reads(options, &cluster, &clients, &http, &mut report.reads).await?;
    }
    if options.wants(Part::Batches) {
        for count in BATCH_CLIENTS {
            let figures = workloads::batches(&clients, count, options.window());
            report.batches.push(case(&cluster, &DurabilityLevel::On.to_string(), count, figures).await?);
        }
    }
    if options.wants(Part::Profile) {
        report.profile = Some(profile::measure(&cluster, &clients, &http, options.window()).await?);
    }
    if options.wants(Part::Archive) {
        report.archiving = Some(archive::measure(&cluster, &clients, options.window()).await?);
    }
    if options.wants(Part::Recovery) {
        report.catch_up = Some(recovery::catch_up(&mut cluster, &clients, options.recovery_mib()).await?);
        report.seeding = Some(recovery::seeding(&mut cluster, &clients, options.recovery_mib()).await?);
    }
    drop(clients);
    cluster.finish().await?;
    if options.wants(Part::Planned) {
        let dir = folder.path().join("planned");
        std::fs::create_dir(&dir).context("cannot create a directory")?;
        let cluster_options = cluster::Options { dir: Some(dir.clone()), ..cluster_options };
        let (runs, mib) = (usize::from(options.runs), options.member_mib);
        report.planned = Some(planned::measure(&cluster_options, &dir, runs, mib).await?);
    }
    if options.wants(Part::Security) {
        let servers =
            cluster::Options { segment_size: None, binary: options.server.clone(), ..cluster::Options::default() };
        report.security =
            Some(security::measure(&servers, folder.path(), options.runs.into(), options.window()).await?);
    }
    let (binary, dir) = (options.server.clone(), Some(folder.path().to_owned()));
    let mut servers = cluster::Options { segment_size: None, binary, dir, ..cluster::Options::default() };
    let count = if options.quick { 1 } else { options.applications.turns.into() };
    let turns = Turns { count, window: options.window() };
    if options.wants(Part::Applications) {
        let result = report.applications.insert(Default::default());
        applications::measure(&options.applications, options.quick, turns, &servers, result).await?;
    }
    servers.arguments.extend(options.lasting.memory.iter().map(|memory| format!("--memory={memory}")));
    if options.wants(Part::Logical) {
        let result = report.logical.insert(Default::default());
        logical::measure(&options.logical, options.quick, turns, &servers, result).await?;
    }
    if options.wants(Part::Lasting) {
        lasting::measure(&options.lasting, options.quick, &servers, report.lasting.insert(Default::default())).await?;
    }

    eprintln!("bench: probes");
    report.last = Some(Probes::measure(folder.path(), options.clients(), options.probe_window()).await?);
    Ok(())
}

/// Returns the latest timeline that any node reports.
pub async fn timeline(cluster: &Cluster) -> Result<u32> {
    let mut latest = None;
    for name in cluster.names() {
        if let Ok(status) = cluster.client(&name, ANSWER_TIMEOUT).status().await {
            latest = latest.max(Some(status.timeline));
        }
    }
    latest.context("no node answers")
}

/// Runs a workload and records the timelines before and after it.
async fn case(
    cluster: &Cluster,
    name: &str,
    clients: usize,
    workload: impl Future<Output = Result<Figures>>,
) -> Result<Case> {
    let before = timeline(cluster).await?;
    let figures = workload.await?;
    let case = Case { name: name.to_owned(), clients, figures, timelines: (before, timeline(cluster).await?) };
    if case.had_failover() {
        eprintln!("bench: there was a failover during this measurement");
    }
    Ok(case)
}

async fn puts(options: &Options, cluster: &Cluster, clients: &Clients, cases: &mut Vec<Case>) -> Result<()> {
    for level in DurabilityLevel::ALL {
        for count in options.clients() {
            let figures = workloads::puts(clients, level, *count, options.window());
            cases.push(case(cluster, &level.to_string(), *count, figures).await?);
        }
    }
    Ok(())
}

async fn reads(
    options: &Options,
    cluster: &Cluster,
    clients: &Clients,
    http: &BTreeMap<String, String>,
    cases: &mut Vec<Case>,
) -> Result<()> {
    let token = workloads::write_keys(clients).await?;
    for kind in [ReadKind::Linearizable, ReadKind::Leased, ReadKind::Session(token), ReadKind::Eventual] {
        let leased = matches!(kind, ReadKind::Leased);
        if leased {
            lease_reads(cluster, http).await?;
        }
        let measured = reads_of(options, cluster, clients, kind, cases).await;
        if leased {
            set(cluster, "quorum").await?;
        }
        measured?;
    }
    Ok(())
}

async fn reads_of(
    options: &Options,
    cluster: &Cluster,
    clients: &Clients,
    kind: ReadKind,
    cases: &mut Vec<Case>,
) -> Result<()> {
    for count in options.clients() {
        let figures = workloads::reads(clients, kind, *count, options.window());
        cases.push(case(cluster, kind.name(), *count, figures).await?);
    }
    Ok(())
}

async fn set(cluster: &Cluster, linearizable_reads: &str) -> Result<()> {
    let primary = cluster.wait_settled().await?;
    let client = cluster.client(&primary, ANSWER_TIMEOUT);
    client
        .set_settings(&[("linearizable_reads", linearizable_reads)])
        .await
        .context("cannot change linearizable_reads")?;
    Ok(())
}

/// Enables reads by lease and waits until the primary holds a lease.
async fn lease_reads(cluster: &Cluster, http: &BTreeMap<String, String>) -> Result<()> {
    set(cluster, "lease").await?;
    let holds = async {
        loop {
            for address in http.values() {
                let text = scrape::metrics(address).await?;
                if text.lines().any(|line| line == "understudy_read_lease 1") {
                    return Ok(());
                }
            }
            tokio::time::sleep(POLL).await;
        }
    };
    tokio::time::timeout(WAIT_MAX, holds).await.context("the primary did not get a lease")?
}

/// Returns the options of the cluster and the metrics address of each node.
fn cluster_options(options: &Options, dir: &Path) -> Result<(cluster::Options, BTreeMap<String, String>)> {
    let mut made = cluster::Options {
        segment_size: None,
        binary: options.server.clone(),
        dir: Some(dir.to_owned()),
        ..cluster::Options::default()
    };
    let ports = ports::free(made.names.len())?;
    let address = |port: &u16| format!("127.0.0.1:{port}");
    let http: BTreeMap<String, String> = made.names.iter().cloned().zip(ports.iter().map(address)).collect();
    for (name, address) in &http {
        made = made.node(name, &["--http-listen", address]);
    }
    Ok((made, http))
}
