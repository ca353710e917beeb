//! `cargo xtask compare`: Understudy beside PostgreSQL and etcd, with three nodes each.
//!
//! All systems run at the same time with the same keys, and only one is under load. They take turns within each row, and
//! each round begins with another system, because the speed of a machine changes. The rows that change the primary come
//! first, because a full load raises Understudy's adaptive timeout for minutes.

mod pause;
pub mod rows;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::{Parser, ValueEnum, value_parser};
use cluster_tests::etcd::RealEtcd;
use serde::Serialize;

use self::rows::{CLIENTS, Row, System, Workload};
use crate::dataset::Dataset;
use crate::deployment::Deployment;
use crate::kubernetes;
use crate::meter::{Measurement, Meter};
use crate::probes::Probes;
use crate::report::Report;
use crate::setup::{self, Setup};

const PROBE_WINDOW: Duration = Duration::from_secs(1);
const POSTGRES_BUFFERS_MIB: u64 = 1_024;

#[derive(Debug, Clone, Parser)]
#[command(
    name = "cargo xtask compare",
    bin_name = "cargo xtask compare",
    about = "Measures Understudy beside PostgreSQL and etcd, with three local nodes each; takes about 6 minutes",
    after_help = "Examples:\n  cargo xtask compare\n  cargo xtask compare --rows commits,reads --systems understudy,postgres\n  \
                  cargo xtask compare --baseline /tmp/understudy-before --rows latency,commits,reads --no-probes"
)]
pub struct Options {
    /// The rows to measure, separated by commas [default: all]
    #[arg(long, value_name = "ROW", value_enum, value_delimiter = ',')]
    pub rows: Vec<Row>,
    /// The systems to measure, separated by commas [default: understudy,postgres,etcd; with --baseline understudy,baseline]
    #[arg(long, value_name = "SYSTEM", value_enum, value_delimiter = ',')]
    pub systems: Vec<System>,
    /// Another server binary of Understudy to compare with; without an etcd port, it skips the rows of etcd's API
    #[arg(long, value_name = "FILE", required_if_eq("systems", "baseline"))]
    pub baseline: Option<PathBuf>,
    /// How often each row is measured
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = value_parser!(u16).range(1..=1000))]
    pub rounds: u16,
    /// Duration of each measurement in seconds
    #[arg(long, value_name = "N", default_value_t = 2, value_parser = value_parser!(u64).range(1..=600))]
    pub seconds: u64,
    /// Number of keys
    #[arg(long, value_name = "N", default_value_t = 100_000, value_parser = value_parser!(u64).range(64..=10_000_000))]
    pub keys: u64,
    /// Size of each value
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = value_parser!(u32).range(1..=1_000_000))]
    pub value_bytes: u32,
    /// Concurrent calls of the one client in the rows with a stream
    #[arg(long, value_name = "N", default_value_t = 1_024, value_parser = value_parser!(u16).range(1..))]
    pub in_flight: u16,
    /// Do not measure the raw speed of the machine
    #[arg(long)]
    pub no_probes: bool,
    #[command(flatten)]
    pub setup: Setup,
}

/// The results so far.
#[derive(Debug, Clone, Default, Serialize)]
pub struct Compared {
    pub keys: u64,
    pub value_bytes: u32,
    pub in_flight: u16,
    pub versions: BTreeMap<System, String>,
    /// One measurement for each round.
    pub rows: BTreeMap<Row, BTreeMap<System, Vec<Measurement>>>,
}

impl Options {
    fn rows(&self) -> BTreeSet<Row> {
        if self.rows.is_empty() { Row::value_variants() } else { &self.rows }.iter().copied().collect()
    }

    /// Only the systems that take part in one of the rows.
    fn systems(&self) -> BTreeSet<System> {
        let named: &[System] = match (self.systems.is_empty(), self.baseline.is_some()) {
            (false, _) => &self.systems,
            (true, false) => &[System::Understudy, System::Postgres, System::Etcd],
            (true, true) => &[System::Understudy],
        };
        let all = named.iter().copied().chain(self.baseline.is_some().then_some(System::Baseline));
        all.filter(|system| self.rows().iter().any(|row| row.applies_to(*system))).collect()
    }

    fn dataset(&self) -> Dataset {
        Dataset { keys: self.keys, value_bytes: self.value_bytes as usize }
    }

    fn check(&self) -> Result<()> {
        let systems = self.systems();
        ensure!(!systems.is_empty(), "none of these systems takes part in these rows; change --systems or --rows");
        self.setup.check()?;
        setup::check_binary("--baseline", self.baseline.as_deref())?;
        if systems.contains(&System::Postgres) {
            self.setup.postgres().context("PostgreSQL is compared unless --systems leaves it out")?;
        }
        if systems.contains(&System::Etcd) {
            RealEtcd::probe().context("install etcd (apt install etcd-server), or leave it out with --systems")?;
        }
        Ok(())
    }

    async fn start(&self, system: System, dir: &Path) -> Result<Deployment> {
        let mut servers = self.setup.servers(dir);
        match system {
            System::Understudy => Deployment::understudy(&servers).await,
            System::Baseline => {
                servers.binary.clone_from(&self.baseline);
                Deployment::understudy(&servers).await
            }
            System::Postgres => Deployment::postgres(self.setup.postgres()?, dir, POSTGRES_BUFFERS_MIB),
            System::Etcd => Deployment::etcd(dir).await,
        }
    }
}

/// Runs the measurements and prints the report.
pub async fn main(options: &Options) -> Result<()> {
    options.check()?;
    setup::report(options.setup.json, options.seconds, async |report| measure(options, report).await).await
}

async fn measure(options: &Options, report: &mut Report) -> Result<()> {
    let folder = setup::folder(options.setup.dir.as_deref())?;
    let probes = async || {
        if options.no_probes {
            return Ok(None);
        }
        Probes::measure(folder.path(), &[1, CLIENTS], PROBE_WINDOW).await.map(Some)
    };
    report.first = probes().await?;
    let Options { keys, value_bytes, in_flight, .. } = *options;
    let result = report.compared.insert(Compared { keys, value_bytes, in_flight, ..Compared::default() });
    let mut systems = Vec::new();
    for system in options.systems() {
        eprintln!("bench: starting {system}");
        let deployment = options.start(system, folder.path()).await?;
        deployment.load(options.dataset()).await?;
        result.versions.insert(system, deployment.version()?);
        systems.push((system, deployment));
    }
    let (disruptive, steady): (Vec<Row>, Vec<Row>) = options.rows().iter().partition(|row| row.changes_the_primary());
    for rows in [disruptive, steady] {
        for number in 1..=options.rounds {
            round(options, number, &rows, &mut systems, result).await?;
            systems.rotate_left(1);
        }
    }
    for (_, deployment) in systems {
        deployment.finish().await?;
    }
    report.last = probes().await?;
    Ok(())
}

async fn round(
    options: &Options,
    number: u16,
    rows: &[Row],
    systems: &mut [(System, Deployment)],
    result: &mut Compared,
) -> Result<()> {
    // Rows with the same workload on a system share its measurement.
    let mut measured = BTreeMap::new();
    for row in rows {
        for (system, deployment) in systems.iter_mut() {
            if !row.applies_to(*system) || (row.uses_etcd_api() && deployment.etcd_addresses().is_empty()) {
                continue;
            }
            let workload = row.workload(*system, options.in_flight.into());
            let measurement: &Measurement = match measured.entry((*system, workload)) {
                Entry::Occupied(earlier) => earlier.into_mut(),
                Entry::Vacant(place) => {
                    let uses_etcd_api = row.uses_etcd_api() || *system == System::Etcd;
                    let measurement = run_workload(options, workload, uses_etcd_api, deployment).await;
                    place.insert(measurement.with_context(|| format!("{system}: {}", row.what()))?)
                }
            };
            eprintln!("bench: round {number}: {}: {system}: {:.2}", row.what(), row.figure(measurement));
            result.rows.entry(*row).or_default().entry(*system).or_default().push(measurement.clone());
        }
    }
    Ok(())
}

async fn run_workload(
    options: &Options,
    workload: Workload,
    uses_etcd_api: bool,
    deployment: &mut Deployment,
) -> Result<Measurement> {
    let dataset = options.dataset();
    let meter = Meter { deployment, window: Duration::from_secs(options.seconds), clients: CLIENTS };
    match workload {
        Workload::Commits { connections, clients } => {
            Meter { clients, ..meter }.puts(&deployment.connect(connections).await?, dataset).await
        }
        Workload::Reads { connections, clients } => {
            Meter { clients, ..meter }.gets(&deployment.connect(connections).await?, dataset).await
        }
        Workload::EtcdPuts => meter.puts(&deployment.connect_etcd(CLIENTS).await?, dataset).await,
        Workload::EtcdUpdates => kubernetes::updates(meter, dataset).await,
        Workload::EtcdRanges => meter.gets(&deployment.connect_etcd(CLIENTS).await?, dataset).await,
        Workload::EtcdWatch => kubernetes::watch_latency(meter, dataset).await,
        Workload::EtcdList => kubernetes::list(deployment, dataset).await,
        Workload::Pause(fault) => pause::measure(deployment, fault, uses_etcd_api, dataset).await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn systems(arguments: &str) -> Vec<System> {
        Options::parse_from(["compare"].into_iter().chain(arguments.split_whitespace())).systems().into_iter().collect()
    }

    #[test]
    fn only_systems_that_take_part_are_started() {
        use System::{Baseline, Etcd, Postgres, Understudy};
        assert_eq!(systems(""), [Understudy, Postgres, Etcd]);
        assert_eq!(systems("--rows stream-reads"), [Understudy, Postgres]);
        assert_eq!(systems("--rows freeze,etcd-list"), [Understudy, Etcd]);
        assert_eq!(systems("--baseline old"), [Understudy, Baseline]);
        assert_eq!(systems("--baseline old --systems understudy,etcd"), [Understudy, Baseline, Etcd]);
        assert!(Options::try_parse_from(["compare", "--systems", "etcd,baseline"]).is_err());
    }
}
