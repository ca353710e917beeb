//! Sends the commits of a load in parallel, limited in number and bytes. Two commits with a common key are never in
//! flight together.
//!
//! The records of a commit that was refused are sent again one by one, before any others, so that the load stops at the first
//! one that is refused. Batches whose size the user has chosen stay whole.
//!
//! The pump stops reading input when the input ends or is invalid, when a commit is refused or has an unknown outcome,
//! or at a signal. It then waits for the commits in flight. A second signal ends this wait, and the commits without an
//! answer are counted as unknown.

use std::collections::BTreeMap;
use std::time::Instant;

use tokio::sync::mpsc;
use tokio::task::JoinSet;
use understudy_client::{Client, ClientError, Series};

use super::args::LoadArgs;
use crate::data::load::LoadError;
use crate::data::load::account::LoadSummary;
use crate::data::load::acks::{Acks, unix_us};
use crate::data::load::key_hash::KeySet;
use crate::data::load::pace::Pace;
use crate::data::load::progress::{LoadProgress, REDRAW_INTERVAL};
use crate::data::load::source::{Batch, Record};
use crate::data::load::write::{Mode, Outcome};

/// A batch with the results of its commits: one for all records, or one for each.
struct Answered {
    /// The number of its first record in the whole load.
    first: u64,
    batch: Batch,
    results: Vec<Outcome>,
    at_us: u64,
}

pub struct Pump {
    client: Client,
    mode: Mode,
    in_flight_max: usize,
    may_split: bool,
    acks: Option<Acks>,
    progress: LoadProgress,
    account: LoadSummary,
    in_flight: JoinSet<Answered>,
    keys: KeySet,
    bytes: usize,
    records: u64,
    /// The number of the next record of the input.
    next_number: u64,
    /// The records of refused commits, by their numbers.
    singles: BTreeMap<u64, Record>,
    is_single_in_flight: bool,
    problem: Option<LoadError>,
}

impl Pump {
    pub fn new(client: Client, args: &LoadArgs, acks: Option<Acks>, progress: LoadProgress) -> Self {
        Self {
            client,
            mode: Mode {
                level: args.durability,
                if_absent: args.if_absent,
                series: Series::bulk(),
                pace: Pace::default(),
            },
            in_flight_max: usize::from(args.in_flight),
            may_split: !args.if_absent && args.batch.is_none(),
            acks,
            progress,
            account: LoadSummary::default(),
            in_flight: JoinSet::new(),
            keys: KeySet::default(),
            bytes: 0,
            records: 0,
            next_number: 0,
            singles: BTreeMap::new(),
            is_single_in_flight: false,
            problem: None,
        }
    }

    /// Commits the batches of `input` until its end or the first problem. Returns the summary and the problem.
    pub async fn run(
        mut self,
        mut input: mpsc::Receiver<Result<Batch, LoadError>>,
        mut signals: mpsc::Receiver<()>,
    ) -> (LoadSummary, Option<LoadError>) {
        let began = Instant::now();
        let mut redraw = tokio::time::interval(REDRAW_INTERVAL);
        let mut waiting: Option<Batch> = None;
        let mut open = true;
        loop {
            if self.problem.is_some() && open {
                open = false;
                self.account.not_sent += waiting.take().map_or(0, |batch| batch.records.len() as u64);
            }
            if let Some(batch) = waiting.take_if(|batch| self.admits(batch)) {
                let first = self.next_number;
                self.next_number += batch.records.len() as u64;
                self.send(first, batch);
            }
            self.send_single();
            if self.in_flight.is_empty() && waiting.is_none() && !open {
                break;
            }
            tokio::select! {
                biased;
                Some(joined) = self.in_flight.join_next(), if !self.in_flight.is_empty() => {
                    self.settle(joined.expect("a commit neither panics nor is cancelled"));
                }
                Some(()) = signals.recv() => {
                    if self.problem.is_some() {
                        self.account.unknown += self.records;
                        break;
                    }
                    self.problem = Some(LoadError::Interrupted);
                }
                item = input.recv(), if open && waiting.is_none() => match item {
                    Some(Ok(batch)) => {
                        batch.records.iter().for_each(|record| self.account.note_key(record.key_hash));
                        waiting = Some(batch);
                    }
                    Some(Err(error)) => self.problem = Some(error),
                    None => open = false,
                },
                _ = redraw.tick() => {}
            }
            self.progress.update(self.account.acknowledged, self.in_flight.len());
        }
        self.progress.finish();
        self.account.not_sent += self.singles.len() as u64;
        self.account.close(began.elapsed());
        (self.account, self.problem)
    }

    /// Whether `batch` can be sent now: it is within the limits, and none of its keys is in flight.
    fn admits(&self, batch: &Batch) -> bool {
        let fits = self.in_flight.is_empty() || self.bytes + batch.bytes <= self.mode.pace.window_bytes();
        self.in_flight.len() < self.in_flight_max
            && fits
            && !self.sends_singles()
            && !batch.records.iter().any(|record| self.keys.contains(&record.key_hash))
    }

    fn sends_singles(&self) -> bool {
        self.is_single_in_flight || !self.singles.is_empty()
    }

    /// An invalid line comes after all these records, so it does not stop them.
    fn send_single(&mut self) {
        let may_go_on = matches!(self.problem, None | Some(LoadError::Malformed { .. }));
        if may_go_on
            && self.in_flight.is_empty()
            && let Some((number, record)) = self.singles.pop_first()
        {
            let mut batch = Batch::default();
            batch.push(record);
            self.is_single_in_flight = true;
            self.send(number, batch);
        }
    }

    fn send(&mut self, first: u64, batch: Batch) {
        self.bytes += batch.bytes;
        self.records += batch.records.len() as u64;
        self.keys.extend(batch.records.iter().map(|record| record.key_hash));
        let (client, mode) = (self.client.clone(), self.mode.clone());
        self.in_flight.spawn(async move {
            let results = mode.write(&client, &batch).await;
            Answered { first, batch, results, at_us: unix_us() }
        });
    }

    fn settle(&mut self, answered: Answered) {
        let Answered { first, batch, results, at_us } = answered;
        self.bytes -= batch.bytes;
        self.records -= batch.records.len() as u64;
        for record in &batch.records {
            self.keys.remove(&record.key_hash);
        }

        // A single record also waits for its turn while an earlier one may still be refused.
        let is_first = batch.records.len() == 1 && self.in_flight.is_empty() && self.singles.is_empty();
        let is_single = std::mem::take(&mut self.is_single_in_flight) || is_first;
        if self.may_split
            && !is_single
            && matches!(results[..], [Err(ClientError::Invalid { .. } | ClientError::Aborted { .. })])
        {
            self.singles.extend((first..).zip(batch.records));
            return;
        }

        let commits = batch.records.chunks(batch.records.len() / results.len());
        for (records, result) in commits.zip(results) {
            self.settle_commit(records, result, at_us);
        }
    }

    fn settle_commit(&mut self, records: &[Record], result: Outcome, at_us: u64) {
        if matches!(result, Ok(Some(_)) | Err(ClientError::Unknown { .. })) {
            records.iter().for_each(|record| self.account.note_written(&record.key));
        }

        let count = records.len() as u64;
        match result {
            Ok(Some(outcome)) => {
                self.account.acknowledged += count;
                self.account.already_done += if outcome.already_done { count } else { 0 };
                self.account.note_commit(outcome.position);
                self.account.bytes += records.iter().map(Record::bytes).sum::<usize>() as u64;
                let noted = self.acks.as_mut().map_or(Ok(()), |acks| acks.note(records, &outcome, at_us));
                if let Err(error) = noted {
                    self.problem.get_or_insert(error);
                }
            }
            Ok(None) => self.account.skipped += count,
            Err(error) => {
                match &error {
                    ClientError::Unknown { .. } => self.account.unknown += count,
                    ClientError::Aborted { .. }
                    | ClientError::Unavailable { .. }
                    | ClientError::Invalid { .. }
                    | ClientError::Abandoned { .. } => self.account.failed += count,
                }
                // An error in a later line would claim that these records are loaded.
                self.problem.take_if(|problem| matches!(problem, LoadError::Malformed { .. }));
                let Record { file, line, .. } = &records[0];
                self.problem.get_or_insert(LoadError::NotAcknowledged {
                    file: file.to_string(),
                    line: *line,
                    source: error,
                });
            }
        }
    }
}
