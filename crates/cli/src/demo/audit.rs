//! Compares the WAL files of the nodes, and searches them for commits that were made twice.
//!
//! The servers may be running: WAL that all of them have applied does not change. It may be removed when it is old.

use std::collections::HashSet;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result};
use understudy_types::Lsn;
use understudy_wal::segment::segment_file_name_at;
use understudy_wal::{OfflineLog, ReadOnlyFiles, Record};

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Findings {
    /// The number of commit records.
    pub commits: u64,
    /// The number of commit records whose request id is also in an earlier one.
    pub duplicated: u64,
    /// The number of segments that all nodes have and that were compared.
    pub segments: u64,
    /// Descriptions of the differences between nodes.
    pub differences: Vec<String>,
}

impl Findings {
    /// Whether at least one segment was compared and there are no differences.
    pub fn identical(&self) -> bool {
        self.segments > 0 && self.differences.is_empty()
    }
}

struct Log<'a> {
    name: &'a str,
    dir: &'a Path,
    log: OfflineLog,
}

/// Audits the WAL directories, by the name of their node, up to an LSN that all nodes have applied. Blocks on IO.
pub fn audit(dirs: &[(&str, PathBuf)], upto: Lsn) -> Result<Findings> {
    let firsts = |logs: &[Log<'_>]| logs.iter().map(|node| node.log.first()).collect::<Vec<_>>();
    loop {
        let logs = open(dirs)?;
        let mut findings = Findings::default();
        let audited = compare(&logs, upto, &mut findings).and_then(|()| count(&logs, upto, &mut findings));
        // The audit starts over if a node has removed old WAL in the meantime.
        if firsts(&open(dirs)?) == firsts(&logs) {
            return audited.map(|()| findings);
        }
    }
}

fn open<'a>(dirs: &'a [(&str, PathBuf)]) -> Result<Vec<Log<'a>>> {
    let one = |(name, dir): &'a (&str, PathBuf)| {
        let log = OfflineLog::find(Arc::new(ReadOnlyFiles), dir.clone())?;
        Ok(Log { name, dir, log: log.with_context(|| format!("{} contains no WAL", dir.display()))? })
    };
    dirs.iter().map(one).collect()
}

fn compare(logs: &[Log<'_>], upto: Lsn, findings: &mut Findings) -> Result<()> {
    let Some((first, others)) = logs.split_first() else { return Ok(()) };
    let size = first.log.segment_size();
    let mut segment = size.segment_of(logs.iter().map(|node| node.log.first()).max().unwrap_or(upto));
    while size.start_of(segment) < upto {
        let start = size.start_of(segment);
        let file = segment_file_name_at(first.log.history(), start, size);
        let read = |node: &Log<'_>| -> Result<Vec<u8>> {
            let path = node.dir.join(&file);
            let mut bytes = std::fs::read(&path).with_context(|| format!("cannot read {}", path.display()))?;
            bytes.truncate(usize::try_from(upto.saturating_since(start))?);
            Ok(bytes)
        };
        let expected = read(first)?;
        for other in others {
            if read(other)? != expected {
                findings.differences.push(format!("{file} differs between {} and {}", first.name, other.name));
            }
        }
        findings.segments += 1;
        segment = segment.next();
    }
    Ok(())
}

/// Reads the log that reaches back furthest.
fn count(logs: &[Log<'_>], upto: Lsn, findings: &mut Findings) -> Result<()> {
    let Some(log) = logs.iter().map(|node| &node.log).min_by_key(|log| log.first()) else { return Ok(()) };
    let mut seen = HashSet::new();
    log.visit(log.first(), |record| {
        if let Record::Commit(commit) = &record.record {
            findings.commits += 1;
            findings.duplicated += u64::from(commit.request_id.is_some_and(|id| !seen.insert(id)));
        }
        if record.end < upto { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    })?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use understudy_types::{RequestId, SegmentNo, SegmentSize, SystemId, TimelineId};
    use understudy_wal::segment::segment_file_name;
    use understudy_wal::{Appender, CommitRecord, Op};

    use super::*;

    const SIZE: SegmentSize = SegmentSize::MIN;

    /// Writes a WAL with a commit of 400 kB for each number, which is its request id. Returns its end.
    fn write(dir: &Path, commits: &[u8]) -> Lsn {
        let mut appender = Appender::new(SystemId::new(7), SIZE, TimelineId::FIRST, SIZE.log_start());
        let (mut bytes, mut end) = (BytesMut::new(), SIZE.log_start());
        for number in commits {
            let ops = vec![Op::put("k".into(), vec![*number; 400_000].into())];
            let commit = Record::Commit(CommitRecord::new(Some(RequestId::new([*number; 16])), ops));
            end = appender.append(&mut bytes, &commit, 0).expect("fits");
        }
        std::fs::create_dir(dir).expect("made");
        let history = format!("0\t{}\tbegins\n1\t-\tpresent\n", SIZE.log_start());
        std::fs::write(dir.join("00000001.history"), history).expect("written");
        for (number, chunk) in (SegmentNo::FIRST.get()..).zip(bytes.chunks(SIZE.get() as usize)) {
            let mut file = chunk.to_vec();
            file.resize(SIZE.get() as usize, 0);
            let name = segment_file_name(TimelineId::FIRST, SegmentNo::new(number), SIZE);
            std::fs::write(dir.join(name), file).expect("written");
        }
        end
    }

    /// Audits up to the end of the first log.
    fn findings(first: &[u8], second: &[u8]) -> Findings {
        let dir = tempfile::tempdir().expect("a directory");
        let dirs = ["n1", "n2"].map(|name| (name, dir.path().join(name)));
        let upto = write(&dirs[0].1, first);
        write(&dirs[1].1, second);
        audit(&dirs, upto).expect("readable")
    }

    #[test]
    fn logs_that_are_equal_up_to_the_end_are_identical() {
        let found = findings(&[1, 2, 3], &[1, 2, 3, 4]);
        assert_eq!(found, Findings { commits: 3, duplicated: 0, segments: 2, differences: Vec::new() });
        assert!(found.identical() && !Findings::default().identical());
    }

    #[test]
    fn a_segment_that_differs_is_named() {
        let found = findings(&[1, 2, 3], &[1, 2, 4]);
        assert_eq!(found.differences, ["000000010000000000000002 differs between n1 and n2"]);
        assert!(!found.identical());
    }

    #[test]
    fn a_request_id_in_two_commits_is_counted() {
        assert_eq!(findings(&[1, 2, 1], &[1, 2, 1]).duplicated, 1);
    }
}
