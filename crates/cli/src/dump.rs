//! `understudy dump`: writes keys and values to standard output as JSON lines that `understudy load` reads.
//!
//! All records are read at one position. The scan keeps the history of this position on every node while it runs, and
//! continues at another node after a failure.

pub mod format;

use std::io::{IsTerminal, stdout};

use anyhow::Context;
use chrono::{SecondsFormat, Utc};
use indicatif::{HumanCount, ProgressBar, ProgressDrawTarget, ProgressStyle};
use serde::Serialize;
use understudy_client::{Client, ScanStream};

use crate::args::{DumpArgs, ReadArgs, ReadFrom};
use crate::dump::format::{Expiring, FORMAT, Header, Record, Trailer};
use crate::exit::Exit;
use crate::kv::range_of;
use crate::output::print_bytes;

/// The size of the parts that are written, in bytes; a record may exceed it.
const PART_BYTES: usize = 1 << 20;

pub async fn run(client: Client, args: DumpArgs) -> anyhow::Result<Exit> {
    let range = range_of(args.range)?;
    let mut read = ReadArgs { read_from: args.read.read_from.or(Some(ReadFrom::PreferStandby)), ..args.read };
    if read.is_linearizable() {
        // Only the primary knows the latest position. Other nodes can read there, too.
        let first = client.scan(range.clone().limit(1).read(read.options())).await?;
        read = ReadArgs { at: Some(first.position()), token: None, ..read };
    }
    let scan = client.scan(range.read(read.options())).await?;
    write(scan).await.context("the dump is incomplete")?;
    Ok(Exit::Done)
}

async fn write(mut scan: ScanStream) -> anyhow::Result<()> {
    let mut output = Output { part: Vec::with_capacity(2 * PART_BYTES), sum: Trailer::default(), bar: progress_bar() };
    output.line(&Header {
        dump_format: FORMAT,
        system_id: scan.token().map(|token| token.system_id.to_string()),
        position: scan.position().into(),
        time: Utc::now().to_rfc3339_opts(SecondsFormat::Millis, true),
    })?;
    let mut records = 0;
    while let Some(entry) = scan.next_item().await {
        let entry = entry?;
        let record = Record::new(&entry.key, &entry.value);
        match entry.info.and_then(|info| info.ttl) {
            Some(remaining) => output.line(&Expiring::new(record, remaining))?,
            None => output.line(&record)?,
        }
        records += 1;
        if output.part.len() >= PART_BYTES {
            output.flush(std::mem::take(&mut records))?;
        }
    }
    output.flush(records)?;
    let trailer = output.sum;
    output.line(&trailer)?;
    output.flush(0)
}

struct Output {
    /// The lines that are not written yet.
    part: Vec<u8>,
    /// Covers what is written.
    sum: Trailer,
    bar: ProgressBar,
}

impl Output {
    fn line(&mut self, line: &impl Serialize) -> anyhow::Result<()> {
        serde_json::to_writer(&mut self.part, line)?;
        self.part.push(b'\n');
        Ok(())
    }

    /// Writes the part, which has `records` records.
    fn flush(&mut self, records: u64) -> anyhow::Result<()> {
        self.sum.add(records, &self.part);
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
