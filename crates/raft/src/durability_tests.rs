//! Completed writes to the log survive `kill -9`. The test suite of the library does not check this.
//!
//! The test starts itself as a child process, which appends entries, saves votes, and prints each write once it is
//! completed. The parent kills the child at some moment, opens the log and looks for everything that was printed.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use openraft::impls::leader_id_adv::LeaderId;
use openraft::storage::{RaftLogStorage, RaftLogStorageExt};
use openraft::{EntryPayload, RaftLogReader};
use understudy_testkit::isolation::this_test;
use understudy_types::NodeId;

use crate::database::Database;
use crate::log_store::LogStore;
use crate::wire::{Entry, LogId, Vote};

const CHILD_DIRECTORY: &str = "UNDERSTUDY_TEST_RAFT_LOG";
const ROUNDS: u64 = 8;

fn blank(term: u64, index: u64) -> Entry {
    Entry { log_id: LogId { leader_id: LeaderId { term, node_id: 1 }, index }, payload: EntryPayload::Blank }
}

async fn write_until_killed(directory: &Path) {
    let (database, _closed) = Database::open(directory, NodeId::new(1)).expect("opens");
    let mut log = LogStore::open(database).expect("opens");
    let state = log.get_log_state().await.expect("read");
    let vote = log.read_vote().await.expect("read");
    let mut next = state.last_log_id.map_or(0, |log_id| log_id.index + 1);
    let mut term = vote.map_or(1, |vote| vote.leader_id.term + 1);
    let mut out = std::io::stdout();
    loop {
        log.save_vote(&Vote::new(term, 1)).await.expect("saved");
        writeln!(out, "\nvote {term}").expect("printed");
        for _ in 0..5 {
            log.blocking_append([blank(term, next), blank(term, next + 1)]).await.expect("appended");
            writeln!(out, "\nentry {}", next + 1).expect("printed");
            next += 2;
        }
        // A conflict: the last entry is replaced.
        log.truncate_after(Some(blank(term, next - 2).log_id)).await.expect("truncated");
        log.blocking_append([blank(term + 1, next - 1)]).await.expect("appended");
        writeln!(out, "\nreplaced {} {}", next - 1, term + 1).expect("printed");
        term += 2;
    }
}

fn spawn_child(directory: &Path) -> Child {
    this_test().env(CHILD_DIRECTORY, directory).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().expect("a child")
}

#[derive(Default, Debug)]
struct Completed {
    term: u64,
    index: Option<u64>,
    replaced: Vec<(u64, u64)>,
}

impl Completed {
    fn record(&mut self, line: &str) {
        let mut words = line.split(' ');
        let what = words.next().unwrap_or_default();
        let numbers: Vec<u64> = words.filter_map(|word| word.parse().ok()).collect();
        match (what, numbers.as_slice()) {
            ("vote", [term]) => self.term = *term,
            ("entry", [index]) => self.index = Some(*index),
            ("replaced", [index, term]) => self.replaced.push((*index, *term)),
            _ => {}
        }
    }
}

/// Kills the child after it has printed `lines_min` lines and `pause` has passed.
fn run_and_kill(directory: &Path, lines_min: u64, pause: Duration) -> Completed {
    let mut child = spawn_child(directory);
    let mut output = BufReader::new(child.stdout.take().expect("piped")).lines();
    let mut completed = Completed::default();
    let mut kill_at = None;
    let mut lines = 0;
    while kill_at.is_none_or(|at| Instant::now() < at) {
        let line = output.next().expect("the child writes until it is killed").expect("a line");
        completed.record(&line);
        lines += u64::from(line.contains(' '));
        if lines == lines_min && kill_at.is_none() {
            kill_at = Some(Instant::now() + pause);
        }
    }
    child.kill().expect("killed");
    child.wait().expect("reaped");
    // The rest of the output counts, too, except for the last line, which may be incomplete.
    let rest: Vec<String> = output.map_while(Result::ok).collect();
    for line in rest.iter().take(rest.len().saturating_sub(1)) {
        completed.record(line);
    }
    completed
}

#[tokio::test]
async fn completed_writes_survive_kill_9() {
    if let Ok(directory) = std::env::var(CHILD_DIRECTORY) {
        return write_until_killed(Path::new(&directory)).await;
    }

    let dir = tempfile::tempdir().expect("a directory");
    for round in 0..ROUNDS {
        let pause = Duration::from_micros(1_700 * round);
        let completed = run_and_kill(dir.path(), 4 + 3 * round, pause);
        assert!(completed.term > 0, "the child printed too little: {completed:?}");

        let (database, mut closed) = Database::open(dir.path(), NodeId::new(1)).expect("opens");
        let mut log = LogStore::open(database).expect("opens");
        let vote = log.read_vote().await.expect("read").expect("voted");
        assert!(vote.leader_id.term >= completed.term, "{vote} is older than {completed:?}");
        let entries = log.try_get_log_entries(..).await.expect("read");
        let last = entries.last().map(|entry| entry.log_id.index);
        assert!(completed.index.is_none_or(|index| last >= Some(index.saturating_sub(1))), "{last:?}: {completed:?}");
        for (index, term) in &completed.replaced {
            let entry = entries.iter().find(|entry| entry.log_id.index == *index).expect("a completed write");
            assert_eq!(entry.log_id.leader_id.term, *term);
        }
        drop(log);
        closed.changed().await.expect_err("closed");
    }
}
