//! The table of workloads. Each is one row of the report.

use crate::dataset::Dataset;
use crate::systems::{Api, ServerKind, System};

const CACHED: Dataset = Dataset { keys: 20_000, value_bytes: 100, overwrites: 3, memory_mib: None };
/// YCSB's size of a record. The data is more than three times as large as the block cache.
const UNCACHED: Dataset = Dataset { keys: 300_000, value_bytes: 1_000, overwrites: 0, memory_mib: Some(512) };
/// Failovers get their own clusters, because a full load raises the adaptive timeout for minutes.
const TINY: Dataset = Dataset { keys: 100, value_bytes: 100, overwrites: 0, memory_mib: None };
const BULK: Dataset = Dataset { keys: 100_000, value_bytes: 1_000, overwrites: 0, memory_mib: None };

/// Rows run in this order, and neighbours with the same dataset share their clusters. Reads therefore come before the writes
/// that would change what they find.
#[rustfmt::skip]
pub static ROWS: &[Row] = &[
    load("scans", CACHED, Call::Scan, 64, "scans of 50 keys"),
    load("reads", CACHED, Call::Get, 64, "linearizable reads"),
    pipeline("pipeline-reads", CACHED, Call::Get, 1_024, "linearizable reads of one Rust client"),
    load("list", CACHED, Call::List, 1, "a list of all keys in pages of 500"),
    load("latency", CACHED, Call::Put, 1, "a commit"),
    load("watch", CACHED, Call::WatchedPut, 1, "from a put to its event on every node"),
    load("commits", CACHED, Call::Put, 64, "commits"),
    pipeline("pipeline-commits", CACHED, Call::Put, 1_024, "commits of one Rust client"),
    load("updates", CACHED, Call::Update, 64, "Kubernetes' conditional updates"),
    load("queue", CACHED, Call::Job, 16, "jobs of a queue (put, read the first, delete)"),
    pipeline("pipeline-queue", CACHED, Call::Job, 256, "jobs of a queue through one Rust client"),
    load("large-commits", CACHED, Call::LargePut, 16, "commits of 100 kB"),
    load("ycsb-c", UNCACHED, Call::YcsbGet { update_percent: 0 }, 64, "YCSB C (reads)"),
    load("ycsb-b", UNCACHED, Call::YcsbGet { update_percent: 5 }, 64, "YCSB B (95 % reads, 5 % updates)"),
    load("ycsb-e", UNCACHED, Call::YcsbScan { insert_percent: 5 }, 64, "YCSB E (95 % scans, 5 % inserts)"),
    event("freeze", TINY, Event::Freeze, "pause in writes after SIGSTOP of the primary"),
    event("kill", TINY, Event::Kill, "pause in writes after SIGKILL of the primary"),
    event("switchover", TINY, Event::Switchover, "pause in writes during a switchover"),
    event("subscribe", BULK, Event::Subscribe, "the first copy of a subscription"),
    event("catch-up", BULK, Event::CatchUp, "restart of a standby that missed a write of every key"),
    // It comes last, because it leaves a cluster that keeps no WAL.
    event("seed", BULK, Event::Seed, "from the start of a new member until it votes"),
];

#[derive(Debug, Clone, Copy)]
pub struct Row {
    pub name: &'static str,
    pub what: &'static str,
    pub dataset: Dataset,
    pub work: Work,
}

#[derive(Debug, Clone, Copy)]
pub enum Work {
    Load(Load),
    Event(Event),
}

/// Clients that repeat a call. Each client has one call in flight.
#[derive(Debug, Clone, Copy)]
pub struct Load {
    pub call: Call,
    pub clients: usize,
    /// All clients share one `understudy_client::Client`, instead of making plain gRPC calls.
    pub is_pipelined: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Call {
    Get,
    Scan,
    List,
    Put,
    LargePut,
    WatchedPut,
    Update,
    Job,
    YcsbGet { update_percent: u8 },
    YcsbScan { insert_percent: u8 },
}

/// Happens once in each turn, and is timed.
#[derive(Debug, Clone, Copy)]
pub enum Event {
    Freeze,
    Kill,
    Switchover,
    Seed,
    Subscribe,
    CatchUp,
}

const fn load(name: &'static str, dataset: Dataset, call: Call, clients: usize, what: &'static str) -> Row {
    Row { name, what, dataset, work: Work::Load(Load { call, clients, is_pipelined: false }) }
}

const fn pipeline(name: &'static str, dataset: Dataset, call: Call, clients: usize, what: &'static str) -> Row {
    Row { name, what, dataset, work: Work::Load(Load { call, clients, is_pipelined: true }) }
}

const fn event(name: &'static str, dataset: Dataset, event: Event, what: &'static str) -> Row {
    Row { name, what, dataset, work: Work::Event(event) }
}

impl Row {
    pub fn applies_to(&self, system: &System) -> bool {
        let has_rust_client = system.api == Api::Understudy && system.kind != ServerKind::UnderstudyWithTls;
        match self.work {
            Work::Load(load) if load.is_pipelined => has_rust_client,
            Work::Load(load) => match load.call {
                Call::Get | Call::Scan | Call::Put | Call::LargePut => true,
                Call::List | Call::Job | Call::YcsbGet { .. } | Call::YcsbScan { .. } => system.api != Api::Floor,
                Call::WatchedPut => matches!(system.api, Api::Understudy | Api::Etcd),
                Call::Update => system.api == Api::Etcd,
            },
            Work::Event(Event::Freeze | Event::Kill | Event::Switchover) => has_rust_client || system.api == Api::Etcd,
            Work::Event(Event::Seed | Event::Subscribe | Event::CatchUp) => has_rust_client,
        }
    }
}
