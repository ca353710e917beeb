//! `understudy dump`: writes keys and values to standard output as JSON lines that `understudy load` reads.
//!
//! All records are read at one position. The scan keeps the history of this position on every node while it runs, and
//! continues at another node after a failure.

pub mod args;
pub mod format;

use std::io::{IsTerminal, stdout};
use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use chrono::{SecondsFormat, Utc};
use indicatif::{HumanCount, ProgressBar, ProgressDrawTarget, ProgressStyle};
use serde::Serialize;
use understudy_backup::ownership::DataDirGuard;
use understudy_backup::restore::RestoredKeys;
use understudy_backup::salvage::Salvage;
use understudy_client::{Client, ScanStream};
use understudy_types::{Position, SystemId};

use self::args::DumpArgs;
use crate::args::{Moment, RangeArgs, ReadArgs, ReadFrom};
use crate::cluster::verify::is_suspect;
use crate::data::dump::format::{ExpiringRecord, FORMAT, Header, Record, Trailer};
use crate::data::kv::range_of;
use crate::exit::Exit;
use crate::output::{one_line, print_bytes, print_note};

/// The size of the parts that are written, in bytes; a record may exceed it.
const PART_BYTES: usize = 1 << 20;

pub async fn run(client: Client, args: DumpArgs) -> anyhow::Result<Exit> {
    let range = range_of(args.range)?;
    let mut read = ReadArgs { read_from: args.read.read_from.or(Some(ReadFrom::PreferStandby)), ..args.read };
    if read.is_linearizable() {
        // Only the primary knows the latest position. Other nodes can read there, too.
        let first = client.scan(range.clone().limit(1).read(read.options())).await?;
        read = ReadArgs { at: Some(Moment::Position(first.position())), token: None, ..read };
    }
    let scan = client.scan(range.read(read.options())).await?;
    let (written, status) = tokio::join!(write(scan), client.preferred_status());
    written.context("the dump is incomplete")?;

    for name in status.iter().flat_map(is_suspect) {
        print_note(format!(
            "warning: the data of {name} is suspect; it was read only if no other node answered, or if you chose it"
        ));
    }
    Ok(Exit::Done)
}

async fn write(mut scan: ScanStream) -> anyhow::Result<()> {
    let mut output = Output::begin(scan.token().map(|token| token.system_id), scan.position())?;
    while let Some(item) = scan.next_item().await.transpose()? {
        output.record(&item.key, &item.value, item.info.and_then(|info| info.ttl))?;
    }
    output.finish()
}

/// Dumps the directory that a restore has written. Blocks on IO.
pub fn restored(dir: &Path, range: RangeArgs) -> anyhow::Result<Exit> {
    let range = range_of(range)?;
    let mut keys = open_for_owner(dir, || RestoredKeys::open(dir, range.start().clone(), range.end().clone()))?;

    let mut output = Output::begin(Some(keys.system_id), keys.position)?;
    while let Some(items) = keys.next_page().context("the dump is incomplete")? {
        for item in items {
            output.record(&item.key, &item.value, item.ttl)?;
        }
    }
    output.finish()?;

    keys.close()?;
    Ok(Exit::Done)
}

/// Dumps what can be read in the directory of a member. After a loss it fails, but the dump can be loaded. Blocks on IO.
pub fn salvage(dir: &Path, range: RangeArgs) -> anyhow::Result<Exit> {
    let range = range_of(range)?;
    let mut keys = open_for_owner(dir, || Salvage::open(dir, range.start().clone(), range.end().clone()))?;
    keys.losses.extend(understudy_server::recover::given_up_wal(dir));
    if let Some(fault) = &keys.rebuilt {
        print_note(format!("all keys are read from the WAL, which is complete: {}", one_line(fault)));
    }

    let system_id = (keys.system_id != SystemId::default()).then_some(keys.system_id);
    let mut output = Output::begin(system_id, keys.position)?;
    let mut is_complete = true;
    while let Some(items) = keys.next_page().context("the dump is incomplete")? {
        for loss in keys.losses.drain(..) {
            output.bar.suspend(|| print_note(format!("warning: {}", one_line(&loss))));
            is_complete = false;
        }
        for item in items {
            output.record(&item.key, &item.value, item.ttl)?;
        }
    }
    output.finish()?;

    anyhow::ensure!(
        is_complete,
        "the dump can be loaded, but lacks what the warnings name; for the rest, use another member or restore a backup"
    );
    Ok(Exit::Done)
}

/// Gives what `open` creates to the owner of `dir` at once, because `head` or Ctrl-C ends a dump without any cleanup.
fn open_for_owner<T>(dir: &Path, open: impl FnOnce() -> T) -> T {
    let _guard = DataDirGuard::new(dir);
    open()
}

struct Output {
    /// The lines that are not written yet.
    part: Vec<u8>,
    records_in_part: u64,
    /// Covers what is written.
    sum: Trailer,
    bar: ProgressBar,
}

impl Output {
    fn begin(system_id: Option<SystemId>, position: Position) -> anyhow::Result<Self> {
        let part = Vec::with_capacity(2 * PART_BYTES);
        let mut output = Self { part, records_in_part: 0, sum: Trailer::default(), bar: progress_bar() };
        output.line(&Header {
            dump_format: FORMAT,
            system_id: system_id.map(|id| id.to_string()),
            position: position.into(),
            time: Utc::now().to_rfc3339_opts(SecondsFormat::Millis, true),
        })?;
        Ok(output)
    }

    fn record(&mut self, key: &[u8], value: &[u8], ttl: Option<Duration>) -> anyhow::Result<()> {
        let record = Record::new(key, value);
        match ttl {
            Some(remaining) => self.line(&ExpiringRecord::new(record, remaining))?,
            None => self.line(&record)?,
        }
        self.records_in_part += 1;
        if self.part.len() >= PART_BYTES { self.flush() } else { Ok(()) }
    }

    fn finish(mut self) -> anyhow::Result<()> {
        self.flush()?;
        let trailer = self.sum;
        self.line(&trailer)?;
        self.flush()
    }

    fn line(&mut self, line: &impl Serialize) -> anyhow::Result<()> {
        serde_json::to_writer(&mut self.part, line)?;
        self.part.push(b'\n');
        Ok(())
    }

    fn flush(&mut self) -> anyhow::Result<()> {
        self.sum.add(std::mem::take(&mut self.records_in_part), &self.part);
        print_bytes(&self.part).context("cannot write to standard output")?;
        self.bar.inc(self.part.len() as u64);
        self.bar.set_message(format!("{} records", HumanCount(self.sum.records)));
        self.part.clear();
        Ok(())
    }
}

/// Shows the progress on standard error if that is a terminal, and not the one to which the dump goes.
fn progress_bar() -> ProgressBar {
    let bar = ProgressBar::new_spinner();
    if stdout().is_terminal() {
        bar.set_draw_target(ProgressDrawTarget::hidden());
    }
    let template = "{spinner}  {bytes} written, {bytes_per_sec}  {elapsed_precise}  {msg}";
    bar.with_style(ProgressStyle::with_template(template).expect("the template is well-formed"))
}
