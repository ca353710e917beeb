//! The load: runs `understudy load` and follows the acknowledgements that it writes to a file.
//!
//! Each record is one commit at level `on`. The client retries a commit through a failover, with the same request id,
//! until its outcome is known. The ledger of acknowledgements is therefore exact.

use std::collections::{BTreeMap, HashMap};
use std::ffi::OsStr;
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use serde::Deserialize;
use understudy_types::{Lsn, TimelineId};

use super::args::DemoArgs;
use super::cluster::Cluster;
use super::process::Process;
use super::{POLL, WAIT_MAX};

/// A line of the file of acknowledgements.
#[derive(Debug, Deserialize)]
struct Ack {
    #[serde(default)]
    key: String,
    /// Replaces `key` if the key is not text.
    key_base64: Option<String>,
    value_crc32c: u32,
    timeline: TimelineId,
    lsn: Lsn,
    /// The commit was made by an earlier attempt, whose acknowledgement was lost.
    already_done: bool,
    /// Unix time in milliseconds.
    t_ms: f64,
}

/// All acknowledged records.
#[derive(Debug, Default)]
pub struct Ledger {
    /// The CRC-32C of each value, by key.
    pub values: HashMap<Bytes, u32>,
    /// The highest acknowledged LSN.
    pub highest: Lsn,
    /// The times of the first and the last acknowledgement on each timeline, without commits of earlier attempts.
    timelines: BTreeMap<TimelineId, (f64, f64)>,
}

impl Ledger {
    fn add(&mut self, line: &[u8]) -> Result<()> {
        let ack: Ack = serde_json::from_slice(line)?;
        let key = ack.key_base64.map_or(Ok(ack.key.into_bytes()), |key| BASE64_STANDARD.decode(key))?;
        self.values.insert(key.into(), ack.value_crc32c);
        self.highest = self.highest.max(ack.lsn);
        if !ack.already_done {
            let (first, last) = self.timelines.entry(ack.timeline).or_insert((ack.t_ms, ack.t_ms));
            (*first, *last) = (first.min(ack.t_ms), last.max(ack.t_ms));
        }
        Ok(())
    }

    /// The first timeline after `old` with an acknowledgement, and the time from the last acknowledgement before it.
    pub fn gap_after(&self, old: TimelineId) -> Option<(TimelineId, Duration)> {
        let (timeline, (first, _)) = self.timelines.iter().find(|(timeline, _)| **timeline > old)?;
        let (_, (_, last)) = self.timelines.range(..*timeline).next_back()?;
        Some((*timeline, Duration::from_secs_f64((first - last).max(0.0) / 1_000.0)))
    }
}

pub struct Loader {
    process: Process,
    acks: BufReader<File>,
    /// The line that is being read. It may still be incomplete.
    line: Vec<u8>,
    pub ledger: Ledger,
}

impl Loader {
    /// Loads the input again and again, with new keys in each pass.
    pub fn start(cluster: &Cluster, input: &Path, args: &DemoArgs) -> Result<Loader> {
        let path = cluster.dir().join("acks.jsonl");
        File::create(&path).with_context(|| format!("cannot create {}", path.display()))?;
        let acks = BufReader::new(File::open(&path).with_context(|| format!("cannot open {}", path.display()))?);
        let (endpoints, in_flight, rate) =
            (cluster.endpoints().join(","), args.in_flight.to_string(), args.rate.to_string());
        let flags = [
            ["--endpoints", &endpoints],
            ["--timeout", "60s"],
            ["--durability", "on"],
            ["--passes", "0"],
            ["--prefix", "pass/{pass}/{file}/"],
            ["--in-flight", &in_flight],
            ["--rate", &rate],
            ["--batch", "1"],
        ];
        let mut arguments = vec![OsStr::new("load"), input.as_os_str(), OsStr::new("--acks"), path.as_os_str()];
        arguments.extend(flags.concat().into_iter().map(OsStr::new));
        let process = Process::start("load", cluster.binary(), &arguments, cluster.dir(), false)?;
        Ok(Loader { process, acks, line: Vec::new(), ledger: Ledger::default() })
    }

    fn read(&mut self) -> Result<()> {
        let failed = "cannot read the acknowledgements";
        while self.acks.read_until(b'\n', &mut self.line).context(failed)? > 0 && self.line.ends_with(b"\n") {
            self.ledger.add(&self.line).context(failed)?;
            self.line.clear();
        }
        Ok(())
    }

    /// Waits until `ready` returns a value for the ledger. Fails early if the load ends.
    pub async fn wait_for<T>(&mut self, what: &str, ready: impl Fn(&Ledger) -> Option<T>) -> Result<T> {
        let deadline = Instant::now() + WAIT_MAX;
        loop {
            self.read()?;
            if let Some(found) = ready(&self.ledger) {
                return Ok(found);
            }
            let running = self.process.check_running();
            match self.ledger.values.is_empty() {
                true => running.context("no record of the input was written")?,
                false => running?,
            }
            ensure!(Instant::now() < deadline, "timed out waiting for {what}");
            tokio::time::sleep(POLL).await;
        }
    }

    /// Waits until `records` more records are acknowledged, however low the rate is.
    pub async fn wait_more(&mut self, records: usize) -> Result<()> {
        self.read()?;
        let until = self.ledger.values.len() + records;
        while self.ledger.values.len() < until {
            let count = self.ledger.values.len();
            self.wait_for("the next acknowledgement", |ledger| (ledger.values.len() > count).then_some(())).await?;
        }
        Ok(())
    }

    /// Waits for the commits in flight and returns the ledger.
    pub async fn stop(mut self) -> Result<Ledger> {
        self.process.stop().await?;
        self.read()?;
        Ok(self.ledger)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_gap_is_from_the_last_acknowledgement_on_the_old_timeline_to_the_first_on_the_new() {
        let mut ledger = Ledger::default();
        for (timeline, already_done, t_ms) in
            [(1, false, 0), (1, false, 40), (1, true, 240), (2, false, 250), (2, false, 260)]
        {
            let line = format!(
                r#"{{"key":"{t_ms}","request_id":"00","timeline":{timeline},"lsn":{t_ms},"already_done":{already_done},"value_crc32c":7,"t_ms":{t_ms}.0}}"#
            );
            ledger.add(line.as_bytes()).expect("an acknowledgement");
        }
        assert_eq!(ledger.gap_after(TimelineId::FIRST), Some((TimelineId::new(2), Duration::from_millis(210))));
        assert_eq!(ledger.gap_after(TimelineId::new(2)), None);
        assert_eq!((ledger.values.len(), ledger.highest), (5, Lsn::new(260)));
    }

    #[test]
    fn a_key_need_not_be_text() {
        let mut ledger = Ledger::default();
        let line = r#"{"key_base64":"/w==","timeline":1,"lsn":9,"already_done":false,"value_crc32c":7,"t_ms":1.0}"#;
        ledger.add(line.as_bytes()).expect("an acknowledgement");
        assert_eq!(ledger.values.get(&b"\xff"[..]), Some(&7));
    }
}
