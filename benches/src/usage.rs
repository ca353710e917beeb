//! Reads the CPU time and the memory of processes from `/proc`. Processes that have ended count as zero.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

/// Counts the CPU time of some processes. It adds up the nanoseconds of their threads, because the hundredths of a second
/// that Linux reports for a process are too coarse for the many processes of PostgreSQL.
pub struct CpuMeter {
    processes: Vec<u32>,
    thread_ns: BTreeMap<PathBuf, u64>,
}

impl CpuMeter {
    pub fn start(processes: Vec<u32>) -> Self {
        let mut meter = Self { processes, thread_ns: BTreeMap::new() };
        meter.lap();
        meter
    }

    /// The CPU time since the previous lap.
    pub fn lap(&mut self) -> Duration {
        let read = |thread: PathBuf| {
            let ns = fs::read_to_string(thread.join("schedstat")).ok()?.split(' ').next()?.parse::<u64>().ok()?;
            Some((thread, ns))
        };
        let threads = self.processes.iter().flat_map(|process| entries(format!("/proc/{process}/task")));
        let before = std::mem::replace(&mut self.thread_ns, threads.filter_map(read).collect());

        let spent = self.thread_ns.iter().map(|(thread, ns)| ns.saturating_sub(*before.get(thread).unwrap_or(&0)));
        Duration::from_nanos(spent.sum())
    }
}

pub fn with_children(parent: u32) -> Vec<u32> {
    let all = entries("/proc".to_owned()).filter_map(|path| path.file_name()?.to_str()?.parse::<u32>().ok());
    all.filter(|process| *process == parent || field(*process, "status", "PPid:") == u64::from(parent)).collect()
}

/// The peak resident memory of a server since its start. Several processes share pages, so their peaks do not add up: they
/// are counted by their present proportional set size.
pub fn memory_mib(processes: &[u32]) -> u64 {
    let kib = match processes {
        [process] => field(*process, "status", "VmHWM:"),
        _ => processes.iter().map(|process| field(*process, "smaps_rollup", "Pss:")).sum(),
    };
    kib >> 10
}

fn entries(dir: String) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
}

fn field(process: u32, file: &str, name: &str) -> u64 {
    let text = fs::read_to_string(format!("/proc/{process}/{file}")).unwrap_or_default();
    text.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next()?.parse().ok()).unwrap_or(0)
}
