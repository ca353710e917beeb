//! Compares the WAL files of all nodes and searches them for duplicate commits.
//!
//! Below the safe LSN, the segments of all nodes must be byte-identical (INV-BYTES), and no request id may appear in
//! two commits of the timeline history. A node must have every segment from its first one to the end (INV-RETAIN).
//! Nodes may start at different segments, because old WAL is removed and the WAL of a seeded node starts later. The
//! servers may be running: WAL below the safe LSN does not change.

use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use understudy_types::{Lsn, RequestId, SegmentNo, SegmentSize, SystemId, TimelineHistory, TimelineId};

use crate::decoder::Decoder;
use crate::error::WalError;
use crate::files::{Files, ReadOnlyFiles, read_full_at};
use crate::record::Record;
use crate::segment::{SEGMENT_HEADER_BYTES, parse_segment_file_name};

/// The WAL to audit.
#[derive(Debug, Clone)]
pub struct Audit {
    pub system_id: SystemId,
    pub segment_size: SegmentSize,
    /// The final timeline history.
    pub timelines: TimelineHistory,
    /// The end of the audited WAL. All nodes have applied up to here, and a record ends here.
    pub upto: Lsn,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Findings {
    /// The number of commit records with a request id. The others come from expiry and the cluster clock.
    pub commits: u64,
    /// Request ids with two commit records, and the end positions of these records.
    pub duplicated: Vec<(RequestId, Lsn, Lsn)>,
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

/// One node's copy of a segment, up to the end of the audited WAL.
struct SegmentCopy<'a> {
    node: &'a str,
    path: PathBuf,
    bytes: Bytes,
}

impl Audit {
    /// Audits WAL directories, each with the name of its node. Blocks on IO.
    pub fn run(&self, dirs: &[(String, PathBuf)]) -> Result<Findings, WalError> {
        let firsts = dirs.iter().map(|(_, dir)| self.first_kept(dir)).collect::<Result<Vec<_>, _>>()?;
        let mut segment = firsts.into_iter().min().unwrap_or(SegmentNo::FIRST);
        let mut findings = Findings::default();
        let mut seen = HashMap::new();

        while self.segment_size.start_of(segment) < self.upto {
            let copies = self.copies(dirs, segment)?;
            if let Some((first, others)) = copies.split_first() {
                findings.differences.extend(others.iter().filter_map(|other| self.difference(segment, first, other)));
                findings.segments += u64::from(copies.len() == dirs.len());
                self.count_commits(segment, first, &mut seen, &mut findings)?;
            }
            segment = segment.next();
        }
        Ok(findings)
    }

    fn copies<'a>(&self, dirs: &'a [(String, PathBuf)], segment: SegmentNo) -> Result<Vec<SegmentCopy<'a>>, WalError> {
        let length = self.upto.saturating_since(self.segment_size.start_of(segment)).min(self.segment_size.get());

        let mut copies = Vec::new();
        for (node, dir) in dirs {
            let path = dir.join(self.file_name(segment));
            let read = read_start(&path, length as usize).map_err(WalError::io("read", &path));
            // This check follows the read, because a running node may remove or recycle the file at any time.
            if self.first_kept(dir)? <= segment {
                copies.push(SegmentCopy { node, path, bytes: read? });
            }
        }
        Ok(copies)
    }

    fn difference(&self, segment: SegmentNo, one: &SegmentCopy<'_>, other: &SegmentCopy<'_>) -> Option<String> {
        let offset = one.bytes.iter().zip(&other.bytes).position(|(left, right)| left != right)?;
        let lsn = self.segment_size.start_of(segment).advance(offset as u64);
        Some(format!("{} differs between {} and {} at {lsn}", self.file_name(segment), one.node, other.node))
    }

    fn count_commits(
        &self,
        segment: SegmentNo,
        copy: &SegmentCopy<'_>,
        seen: &mut HashMap<RequestId, Lsn>,
        findings: &mut Findings,
    ) -> Result<(), WalError> {
        // The first segment of a new timeline starts with the header of that timeline, followed by records of the old
        // one. The decoder does not expect this, so the header is skipped.
        let header = copy.bytes.len().min(SEGMENT_HEADER_BYTES as usize);
        let start = self.segment_size.start_of(segment).advance(header as u64);
        let decoder = Decoder::new(self.system_id, self.segment_size, &self.timelines);

        for record in decoder.decode(start, &copy.bytes.slice(header..)) {
            let record = record.map_err(|error| WalError::CorruptFile {
                path: copy.path.clone(),
                expected: "valid records".to_owned(),
                found: error.to_string(),
            })?;
            let Record::Commit(commit) = record.record else { continue };
            let Some(request_id) = commit.request_id else { continue };

            findings.commits += 1;
            if let Some(before) = seen.insert(request_id, record.end) {
                findings.duplicated.push((request_id, before, record.end));
            }
        }
        Ok(())
    }

    /// The first segment that a node has, on any timeline.
    fn first_kept(&self, dir: &Path) -> Result<SegmentNo, WalError> {
        let names = ReadOnlyFiles.list(dir).map_err(WalError::io("list", dir))?;
        let segments = names.iter().filter_map(|name| parse_segment_file_name(name, self.segment_size));
        let first = segments.map(|(_, segment)| segment).min();
        first.ok_or_else(|| WalError::io("find a WAL segment in", dir)(io::ErrorKind::NotFound.into()))
    }

    /// The name of the segment's file, as in PostgreSQL. It contains the last timeline that has WAL in the segment.
    /// The code of the writer is not used here, so that the audit also checks the names.
    fn file_name(&self, segment: SegmentNo) -> String {
        let end = self.segment_size.start_of(segment.next()).min(self.upto);
        let spans = self.timelines.spans();
        let timeline = spans.iter().rev().find(|span| span.begin < end).map_or(TimelineId::NONE, |span| span.timeline);
        let per_high = (1_u64 << 32) / self.segment_size.get();
        format!("{:08X}{:08X}{:08X}", timeline.get(), segment.get() / per_high, segment.get() % per_high)
    }
}

fn read_start(path: &Path, length: usize) -> io::Result<Bytes> {
    let file = ReadOnlyFiles.open(path)?;
    let mut bytes = vec![0; length];
    if read_full_at(&*file, 0, &mut bytes)? < length {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(bytes.into())
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use understudy_types::TimelineSwitch;

    use super::*;
    use crate::{Appender, CommitRecord, Op};

    const SIZE: SegmentSize = SegmentSize::MIN;

    /// Number 0 has no request id.
    fn commit(number: u8, value_bytes: usize) -> Record {
        let op = Op::put(Bytes::from_static(b"k"), vec![number; value_bytes].into());
        Record::Commit(CommitRecord::new((number > 0).then_some(RequestId::new([number; 16])), vec![op]))
    }

    /// Writes a WAL with these commits to `folder`.
    fn write(folder: &Path, commits: &[u8]) -> Audit {
        let system_id = SystemId::new(7);
        let mut timelines = TimelineHistory::new();
        let first =
            TimelineSwitch { timeline: TimelineId::FIRST, parent: TimelineId::NONE, switch_lsn: SIZE.log_start() };
        timelines.push(first).expect("the first");
        let mut appender = Appender::new(system_id, SIZE, TimelineId::FIRST, SIZE.log_start());
        let mut bytes = BytesMut::new();
        let mut upto = SIZE.log_start();
        for number in commits {
            upto = appender.append(&mut bytes, &commit(*number, 400_000), 0).expect("fits");
        }
        let log = Audit { system_id, segment_size: SIZE, timelines, upto };
        let mut segment = SegmentNo::FIRST;
        for chunk in bytes.chunks(SIZE.get() as usize) {
            let mut file = chunk.to_vec();
            file.resize(SIZE.get() as usize, 0);
            std::fs::write(folder.join(log.file_name(segment)), file).expect("written");
            segment = segment.next();
        }
        log
    }

    fn folders(count: usize, commits: &[u8]) -> (Vec<tempfile::TempDir>, Vec<(String, PathBuf)>, Audit) {
        let temporary: Vec<_> = (0..count).map(|_| tempfile::tempdir().expect("a directory")).collect();
        let logs: Vec<Audit> = temporary.iter().map(|dir| write(dir.path(), commits)).collect();
        let folders = temporary.iter().enumerate().map(|(n, dir)| (format!("n{n}"), dir.path().to_owned())).collect();
        (temporary, folders, logs[0].clone())
    }

    #[test]
    fn bytes_equal_logs_are_identical_and_counted() {
        // INV-BYTES: five commits of 400 kB in segments of 1 MiB.
        let (_dirs, folders, log) = folders(3, &[1, 2, 3, 4, 5]);
        let findings = log.run(&folders).expect("readable");
        assert_eq!((findings.commits, findings.segments), (5, 3));
        assert!(findings.identical() && findings.duplicated.is_empty(), "{findings:?}");
    }

    #[test]
    fn a_request_id_in_two_commits_is_found() {
        let (_dirs, folders, log) = folders(1, &[1, 2, 1]);
        let findings = log.run(&folders).expect("readable");
        assert_eq!(findings.duplicated.len(), 1);
        assert_eq!(findings.duplicated[0].0, RequestId::new([1; 16]));
    }

    #[test]
    fn commits_of_the_server_itself_do_not_make_up_for_lost_ones() {
        let (_dirs, folders, log) = folders(1, &[0, 1, 0]);
        let findings = log.run(&folders).expect("readable");
        assert_eq!((findings.commits, findings.duplicated.len()), (1, 0));
    }

    #[test]
    fn bytes_that_differ_are_found_only_below_the_end() {
        // INV-BYTES.
        let (_dirs, folders, log) = folders(2, &[1, 2, 3]);
        let path = folders[1].1.join(log.file_name(SegmentNo::new(2)));
        let mut bytes = std::fs::read(&path).expect("there");
        let last = bytes.len() - 1;
        bytes[last] ^= 1;
        std::fs::write(&path, &bytes).expect("written");
        assert!(log.run(&folders).expect("readable").identical());
        bytes[1_000] ^= 1;
        std::fs::write(&path, &bytes).expect("written");
        let findings = log.run(&folders).expect("the segment of the first node is intact");
        assert!(!findings.identical());
        assert!(findings.differences[0].contains("n1"), "{:?}", findings.differences);
    }

    #[test]
    fn retained_a_segment_that_is_gone_is_an_error() {
        // INV-RETAIN: every segment from the first that a node keeps is read.
        let (_dirs, folders, log) = folders(2, &[1, 2, 3, 4, 5]);
        let second = log.file_name(SegmentNo::new(2));
        std::fs::remove_file(folders[1].1.join(&second)).expect("removed");
        let error = format!("{:#}", log.run(&folders).expect_err("a segment is missing"));
        assert!(error.contains(folders[1].1.to_str().unwrap()) && error.contains(&second), "{error}");
        // The last segment must not be missing either.
        std::fs::remove_file(folders[0].1.join(log.file_name(SegmentNo::new(3)))).expect("removed");
        assert!(log.run(&folders[..1]).is_err());
    }

    #[test]
    fn nodes_may_begin_at_different_segments() {
        let (_dirs, folders, log) = folders(3, &[1, 2, 3, 4, 5]);
        std::fs::remove_file(folders[0].1.join(log.file_name(SegmentNo::FIRST))).expect("removed");
        for segment in [1, 2] {
            std::fs::remove_file(folders[1].1.join(log.file_name(SegmentNo::new(segment)))).expect("removed");
        }
        let findings = log.run(&folders).expect("readable");
        assert_eq!(
            (findings.commits, findings.segments),
            (5, 1),
            "segments that only one node has are read but not compared"
        );
        assert!(findings.identical(), "{findings:?}");
    }

    #[test]
    fn an_empty_wal_does_not_count_as_identical() {
        let (_dirs, folders, mut log) = folders(2, &[1]);
        log.upto = SIZE.log_start();
        assert!(!log.run(&folders).expect("nothing to read").identical());
    }

    #[test]
    fn a_segment_is_named_after_its_last_timeline() {
        let mut log = write(tempfile::tempdir().expect("a directory").path(), &[1]);
        let begin = SIZE.start_of(SegmentNo::new(3));
        for (timeline, parent, at) in [(2, 1, begin.advance(100)), (3, 2, begin.advance(500))] {
            let (timeline, parent) = (TimelineId::new(timeline), TimelineId::new(parent));
            log.timelines.push(TimelineSwitch { timeline, parent, switch_lsn: at }).expect("continues");
        }
        log.upto = begin.advance(600);
        let names = [2, 3].map(|number| log.file_name(SegmentNo::new(number)));
        assert_eq!(names, ["000000010000000000000002", "000000030000000000000003"]);
    }
}
