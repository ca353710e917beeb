//! The table of workloads. Each is one row of the report.

use crate::dataset::Dataset;
use crate::systems::{Api, ServerKind, System};

const CACHED: Dataset = Dataset { overwrites: 3, ..Dataset::new(20_000, 100) };
/// YCSB's size of a record. The data is more than three times as large as the block cache.
const UNCACHED: Dataset = Dataset { memory_mib: Some(512), ..Dataset::new(300_000, 1_000) };
/// No key is popular, so most reads miss the block cache.
const UNIFORM: Dataset = Dataset { keys: 1_000_000, ..UNCACHED };
const LARGE_VALUES: Dataset = Dataset::new(1_000, 100_000);
const FILE: Dataset = Dataset::new(100_000, 100);
/// Failovers get their own clusters, because a full load raises the adaptive timeout for minutes.
const TINY: Dataset = Dataset::new(100, 100);
const BULK: Dataset = Dataset::new(100_000, 1_000);
const LARGE: Dataset = Dataset { memory_mib: Some(1_024), is_shuffled: true, ..Dataset::new(500_000, 1_000) };
const HUGE: Dataset = Dataset { keys: 1_500_000, has_cold_disk: true, ..LARGE };
/// A quiet application beside a batch job.
const BESIDE_LOAD: Load = Load { rate: 100, job: Some((Call::NewBatch, 16)), ..Load::new(Call::SmallPut, 16) };
/// In calls a second. Every system sustains it on two cores.
const MODERATE_RATE: u32 = 1_000;

/// Rows run in this order, and neighbours with the same dataset share their clusters. Reads therefore come before the writes
/// that would change what they find.
#[rustfmt::skip]
pub static ROWS: &[Row] = &[
    load("scans", CACHED, Call::Scan, 64, "scans of 50 keys"),
    load("reads", CACHED, Call::Get, 64, "linearizable reads"),
    load("read-latency", CACHED, Call::Get, 1, "a linearizable read"),
    paced("reads-p99", CACHED, Call::Get, "linearizable reads"),
    pipeline("pipeline-reads", CACHED, Call::Get, 1_024, "linearizable reads of one Rust client"),
    load("list", CACHED, Call::List, 1, "a list of all keys in pages of 500"),
    load("latency", CACHED, Call::Put, 1, "a commit"),
    load("watch", CACHED, Call::WatchedPut, 1, "from a put to its event on every node"),
    paced("commits-p99", CACHED, Call::Put, "commits"),
    load("commits", CACHED, Call::Put, 64, "commits"),
    pipeline("pipeline-commits", CACHED, Call::Put, 1_024, "commits of one Rust client"),
    load("updates", CACHED, Call::Update, 64, "Kubernetes' conditional updates"),
    load("queue", CACHED, Call::Job, 16, "jobs of a queue (put, read the first, delete)"),
    pipeline("pipeline-queue", CACHED, Call::Job, 256, "jobs of a queue through one Rust client"),
    load("large-commits", CACHED, Call::LargePut, 16, "commits of 100 kB"),
    load("scans-mixed", CACHED, Call::ScanOrPut, 64, "90 % scans of 50 keys, 10 % overwrites of these keys"),
    load("scans-1", Dataset { overwrites: 0, ..CACHED }, Call::Scan, 64, "scans of 50 keys with one version each"),
    load("scans-16", Dataset { overwrites: 15, ..CACHED }, Call::Scan, 64, "scans of 50 keys with 16 versions each"),
    load("large-reads", LARGE_VALUES, Call::Get, 16, "linearizable reads of 100 kB"),
    load("large-scans", LARGE_VALUES, Call::Scan, 4, "scans of 50 values of 100 kB"),
    load("lease-latency", Dataset { has_read_leases: true, ..CACHED }, Call::Get, 1, "a linearizable read with read leases"),
    load("ycsb-c", UNCACHED, Call::YcsbGet { update_percent: 0 }, 64, "YCSB C (reads)"),
    load("ycsb-b", UNCACHED, Call::YcsbGet { update_percent: 5 }, 64, "YCSB B (95 % reads, 5 % updates)"),
    load("ycsb-e", UNCACHED, Call::YcsbScan { insert_percent: 5 }, 64, "YCSB E (95 % scans, 5 % inserts)"),
    load("uniform-reads", UNIFORM, Call::Get, 64, "reads beyond the block cache"),
    load("uniform-scans", UNIFORM, Call::Scan, 64, "scans of 50 keys beyond the block cache"),
    command("csv-load", Bulk::Load, "the command load, of a CSV"),
    command("scan-to-file", Bulk::Scan, "the command scan, into a file"),
    command("delete-prefix", Bulk::Delete, "the command delete --prefix"),
    command("undo", Bulk::Undo, "the command undo of that deletion; for PostgreSQL, a new load"),
    huge("overwrites", Load::new(Call::Put, 64), "overwrites beyond the cache"),
    huge("cold-overwrites", Load::new(Call::Put, 64).cold(), "overwrites on a simulated cold disk"),
    huge("cold-batches", Load::new(Call::Batch, 4).cold(), "keys that batches overwrite on a simulated cold disk"),
    huge("beside-cold", Load { job: Some((Call::Batch, 4)), ..BESIDE_LOAD }.cold(), "small commits beside cold-batches"),
    huge("batches", Load::new(Call::NewBatch, 16), "new keys in batches"),
    huge("beside-batches", BESIDE_LOAD, "small commits beside batches"),
    huge("standby-reads", Load { call: Call::StandbyGet, ..BESIDE_LOAD }, "linearizable reads at a standby beside batches"),
    event("freeze", TINY, Event::Freeze, "pause in writes after SIGSTOP of the primary"),
    event("kill", TINY, Event::Kill, "pause in writes after SIGKILL of the primary"),
    event("switchover", TINY, Event::Switchover, "pause in writes during a switchover"),
    event("subscribe", BULK, Event::Subscribe, "the first copy of a subscription"),
    event("catch-up", BULK, Event::CatchUp, "restart of a standby that missed a write of every key"),
    // It comes last in its group, because it leaves a cluster that keeps no WAL.
    event("seed", BULK, Event::Seed, "from the start of a new member until it votes"),
    task("load", Task::Load, "the load, in commits of scattered keys"),
    task("no-task", Task::Nothing, "only the commits that run beside each task"),
    task("first-page", Task::FirstPage, "the first 500 keys of a list of all keys"),
    task("count", Task::Count, "a count of all keys"),
    task("verify", Task::Verify, "a hash of the data on every node"),
    task("backup", Task::Backup, "the first backup"),
    task("next-backup", Task::NextBackup, "the next backup, with 1 % new keys"),
    task("restore", Task::Restore, "a restore of the backup into a directory"),
    task("reseed", Task::Reseed, "from the order to seed a standby again until it has rejoined"),
    event("restart", LARGE, Event::Restart, "from the start of a killed standby until it has rejoined"),
    event("failover", LARGE, Event::Kill, "pause in writes after SIGKILL of the primary, with much data"),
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
    Task(Task),
    Command(Bulk),
}

/// A command for all keys of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bulk {
    Load,
    Scan,
    Delete,
    Undo,
}

/// Clients that repeat a call. Each client has one call in flight.
#[derive(Debug, Clone, Copy)]
pub struct Load {
    pub call: Call,
    pub clients: usize,
    /// The calls a second of all clients together; 0 means no limit.
    pub rate: u32,
    /// Only the Rust client takes part, because PostgreSQL would need a process for each of so many calls.
    pub is_client_only: bool,
    pub is_cold: bool,
    /// The call and the clients of a batch job that runs meanwhile, on connections of its own.
    pub job: Option<(Call, usize)>,
    /// PostgreSQL's driver pipelines the calls on a few connections, instead of using one for each client.
    pub pipelines_sql: bool,
}

impl Load {
    pub const fn new(call: Call, clients: usize) -> Self {
        Self { call, clients, rate: 0, is_client_only: false, is_cold: false, job: None, pipelines_sql: false }
    }

    const fn cold(self) -> Self {
        Self { is_cold: true, ..self }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Call {
    Get,
    Scan,
    /// One call in ten is a put.
    ScanOrPut,
    List,
    Put,
    /// Of a few keys outside the dataset.
    SmallPut,
    /// Overwrites scattered keys in one commit of about a megabyte.
    Batch,
    /// The same with new keys.
    NewBatch,
    StandbyGet,
    LargePut,
    WatchedPut,
    Update,
    Job,
    YcsbGet {
        update_percent: u8,
    },
    YcsbScan {
        insert_percent: u8,
    },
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
    Restart,
}

/// Concerns all keys, and is timed beside commits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Task {
    Load,
    Nothing,
    FirstPage,
    Count,
    Verify,
    Backup,
    NextBackup,
    Restore,
    Reseed,
}

const fn load(name: &'static str, dataset: Dataset, call: Call, clients: usize, what: &'static str) -> Row {
    Row { name, what, dataset, work: Work::Load(Load::new(call, clients)) }
}

const fn pipeline(name: &'static str, dataset: Dataset, call: Call, clients: usize, what: &'static str) -> Row {
    Row { name, what, dataset, work: Work::Load(Load { is_client_only: true, ..Load::new(call, clients) }) }
}

const fn event(name: &'static str, dataset: Dataset, event: Event, what: &'static str) -> Row {
    Row { name, what, dataset, work: Work::Event(event) }
}

const fn paced(name: &'static str, dataset: Dataset, call: Call, what: &'static str) -> Row {
    Row { name, what, dataset, work: Work::Load(Load { rate: MODERATE_RATE, ..Load::new(call, 16) }) }
}

const fn huge(name: &'static str, load: Load, what: &'static str) -> Row {
    Row { name, what, dataset: HUGE, work: Work::Load(load) }
}

const fn task(name: &'static str, task: Task, what: &'static str) -> Row {
    Row { name, what, dataset: LARGE, work: Work::Task(task) }
}

const fn command(name: &'static str, bulk: Bulk, what: &'static str) -> Row {
    Row { name, what, dataset: FILE, work: Work::Command(bulk) }
}

impl Row {
    /// The tasks, and the events that share their cluster.
    pub fn has_much_data(&self) -> bool {
        self.dataset == LARGE
    }

    /// A cluster has only one load and one first backup.
    pub fn is_repeatable(&self) -> bool {
        !matches!(self.work, Work::Task(Task::Load | Task::Backup))
    }

    pub fn applies_to(&self, system: &System) -> bool {
        let has_rust_client = system.api == Api::RustClient && system.kind != ServerKind::UnderstudyWithTls;
        let is_peer = matches!(system.kind, ServerKind::Postgres | ServerKind::Etcd);
        match self.work {
            Work::Load(_) if self.dataset.has_read_leases => !is_peer && system.api != Api::Floor,
            // The floor answers with small values.
            Work::Load(_) if self.dataset == LARGE_VALUES => system.api != Api::Floor,
            // etcd maps its file into memory, which the cold disk cannot slow down.
            Work::Load(_)
                if self.dataset.has_cold_disk
                    && matches!(system.kind, ServerKind::Etcd | ServerKind::Floor | ServerKind::UnderstudyWithTls) =>
            {
                false
            }
            Work::Load(load) if load.is_client_only => system.api == Api::RustClient,
            Work::Load(load) => match load.call {
                Call::Get
                | Call::Scan
                | Call::ScanOrPut
                | Call::Put
                | Call::SmallPut
                | Call::LargePut
                | Call::Batch
                | Call::NewBatch => true,
                Call::List | Call::Job | Call::YcsbGet { .. } | Call::YcsbScan { .. } => system.api != Api::Floor,
                Call::WatchedPut => matches!(system.api, Api::RustClient | Api::Stub | Api::Etcd),
                Call::Update | Call::StandbyGet => system.api == Api::Etcd,
            },
            Work::Event(Event::Freeze | Event::Kill | Event::Switchover) => has_rust_client || system.api == Api::Etcd,
            Work::Event(Event::Seed | Event::Subscribe | Event::CatchUp | Event::Restart) => has_rust_client,
            Work::Task(Task::FirstPage | Task::Count) => has_rust_client || is_peer || system.api == Api::Etcd,
            Work::Task(Task::Load | Task::Nothing | Task::Backup) => has_rust_client || is_peer,
            Work::Task(Task::Verify | Task::Restore) => has_rust_client || system.kind == ServerKind::Etcd,
            Work::Task(Task::NextBackup | Task::Reseed) => has_rust_client,
            Work::Command(_) => has_rust_client || system.api == Api::Postgres,
        }
    }
}
