//! The command line, which selects rows and systems, and overrides what their tables say.

use std::path::PathBuf;

use clap::builder::{ArgPredicate, PossibleValue, PossibleValuesParser};
use clap::{Parser, value_parser};

use crate::dataset::{Dataset, VALUE_BYTES_MAX};
use crate::rows::{ROWS, Row, Work};
use crate::systems::{SYSTEMS, System};

const ALL: &str = "all";
const TASKS: &str = "tasks";
const BATCH_JOBS: &str = "batch-jobs";
const DEFAULT_ROWS: &str =
    "scans,reads,read-latency,reads-p99,latency,commits-p99,commits,queue,large-commits,ycsb-c,ycsb-b,ycsb-e";

/// Measures workloads on Understudy and other systems, with three local nodes each
#[derive(Debug, Parser)]
#[command(args_override_self = true)]
pub struct Options {
    /// The workloads, separated by commas
    #[arg(long, value_delimiter = ',', value_parser = row_names(), default_value = DEFAULT_ROWS)]
    rows: Vec<String>,
    /// The systems, separated by commas; with --baseline, the default is understudy,baseline
    #[arg(
        long,
        value_delimiter = ',',
        value_parser = PossibleValuesParser::new(SYSTEMS.iter().map(|system| system.name)),
        default_value = "understudy,stub,etcd-port,floor,postgres,etcd",
        default_value_if("baseline", ArgPredicate::IsPresent, "understudy,baseline")
    )]
    systems: Vec<String>,
    /// How often each row is measured on each system
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = value_parser!(u16).range(1..))]
    pub turns: u16,
    /// The length of a turn; more than 10 seconds are also reported over time
    #[arg(long, value_name = "N", default_value_t = 2, value_parser = value_parser!(u64).range(1..=86_400))]
    pub seconds: u64,
    /// End a turn early, after the interval in which it reaches this many calls
    #[arg(long, value_name = "N", requires = "seconds", value_parser = value_parser!(u64).range(1..))]
    pub calls: Option<u64>,
    /// The calls in flight [default: depends on the row]
    #[arg(long, value_name = "N", value_parser = value_parser!(u16).range(1..))]
    clients: Option<u16>,
    /// The calls a second of a load, whose figure is then the 99th percentile; 0 means no limit [default: depends on the row]
    #[arg(long, value_name = "N")]
    rate: Option<u32>,
    /// The connections that plain gRPC calls share
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = value_parser!(u16).range(1..))]
    pub connections: u16,
    /// The number of keys [default: depends on the row]
    #[arg(long, value_name = "N", value_parser = value_parser!(u64).range(100..=1 << 40))]
    keys: Option<u64>,
    /// The size of each value [default: depends on the row]
    #[arg(long, value_name = "N", value_parser = value_parser!(u64).range(1..=VALUE_BYTES_MAX as u64))]
    value_bytes: Option<u64>,
    /// How often each key is overwritten before the first turn [default: depends on the row]
    #[arg(long, value_name = "N")]
    overwrites: Option<u32>,
    /// Understudy's setting memory; PostgreSQL gets a quarter as shared buffers [default: depends on the row]
    #[arg(long, value_name = "N")]
    memory_mib: Option<u64>,
    /// Another setting for the servers of Understudy, such as default_durability=off; may be repeated
    #[arg(long = "set", value_name = "NAME=VALUE", value_parser = setting_flag)]
    pub setting_flags: Vec<String>,
    /// Profile the primary with perf during each turn of a load, into DIR/ROW-SYSTEM-TURN.data
    #[arg(long, value_name = "DIR")]
    pub perf: Option<PathBuf>,
    /// Where the servers keep their data until the end of the run; it must be on a disk
    #[arg(long, default_value = "/var/tmp")]
    pub dir: PathBuf,
    /// The binary of Understudy [default: the one that cargo xtask builds]
    #[arg(long, value_name = "FILE")]
    pub server: Option<PathBuf>,
    /// Another binary of Understudy to compare with
    #[arg(long, value_name = "FILE")]
    pub baseline: Option<PathBuf>,
    /// The binary postgres, beside its tools [default: cargo xtask installs version 18 with micromamba]
    #[arg(long, value_name = "FILE")]
    pub postgres: Option<PathBuf>,
    /// The binary etcd, beside its tools [default: cargo xtask unpacks version 3.5 on Debian]
    #[arg(long, value_name = "FILE")]
    pub etcd: Option<PathBuf>,
}

fn row_names() -> PossibleValuesParser {
    let rows = ROWS.iter().map(|row| PossibleValue::new(row.name).help(row.what));
    PossibleValuesParser::new(rows.chain([
        PossibleValue::new(TASKS).help("the rows from load to failover"),
        PossibleValue::new(BATCH_JOBS).help("the rows from overwrites to standby-reads"),
        PossibleValue::new(ALL),
    ]))
}

fn setting_flag(setting: &str) -> Result<String, &'static str> {
    let (name, value) = setting.split_once('=').ok_or("write NAME=VALUE")?;
    Ok(format!("--{}={value}", name.replace('_', "-")))
}

impl Options {
    pub fn rows(&self) -> Vec<Row> {
        let has = |name: &str| self.rows.iter().any(|given| given == name);
        let selected = ROWS.iter().filter(|row| {
            has(row.name)
                || has(ALL)
                || (has(BATCH_JOBS) && row.dataset.has_cold_disk)
                || (has(TASKS) && row.has_much_data())
        });
        selected.map(|row| self.with_overrides(*row)).collect()
    }

    /// The selected systems that take part in at least one of `rows`.
    pub fn systems(&self, rows: &[Row]) -> Vec<&'static System> {
        let selected = SYSTEMS.iter().filter(|system| self.systems.iter().any(|name| name == system.name));
        selected.filter(|system| rows.iter().any(|row| row.applies_to(system))).collect()
    }

    fn with_overrides(&self, mut row: Row) -> Row {
        row.dataset = Dataset {
            keys: self.keys.unwrap_or(row.dataset.keys),
            value_bytes: self.value_bytes.map_or(row.dataset.value_bytes, |bytes| bytes as usize),
            overwrites: self.overwrites.unwrap_or(row.dataset.overwrites),
            memory_mib: self.memory_mib.or(row.dataset.memory_mib),
            ..row.dataset
        };
        if let Work::Load(load) = &mut row.work {
            load.clients = self.clients.map_or(load.clients, usize::from);
            load.rate = self.rate.unwrap_or(load.rate);
        }
        row
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn systems(command: &str) -> Vec<&'static str> {
        let options = Options::parse_from(command.split(' '));
        options.systems(&options.rows()).iter().map(|system| system.name).collect()
    }

    #[test]
    fn only_systems_that_take_part_are_started() {
        assert_eq!(systems("compare"), ["understudy", "stub", "etcd-port", "floor", "postgres", "etcd"]);
        assert_eq!(systems("compare --rows seed,pipeline-reads"), ["understudy"]);
        assert_eq!(systems("compare --rows kill"), ["understudy", "etcd-port", "etcd"]);
        assert_eq!(systems("compare --rows tasks"), ["understudy", "etcd-port", "postgres", "etcd"]);
        assert_eq!(systems("compare --rows batch-jobs"), ["understudy", "stub", "etcd-port", "postgres"]);
        assert_eq!(systems("compare --baseline old"), ["understudy", "baseline"]);
        assert_eq!(systems("compare --rows all --systems etcd,tls"), ["tls", "etcd"]);
    }
}
