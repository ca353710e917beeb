//! Compares the WAL files of all nodes and searches them for duplicate commits.
//!
//! Below the safe LSN, the segments of all nodes must be byte-identical (INV-BYTES), and no request id may appear in
//! two commits of the timeline history. A node must have every segment from its first one to the end (INV-RETAIN).
//! Nodes may start at different segments, because old WAL is removed and the WAL of a seeded node starts later. The
//! servers may be running: WAL below the safe LSN does not change.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use bytes::Bytes;
use understudy_api::v1::HistoryResponse;
use understudy_types::{Lsn, RequestId, SegmentNo, SegmentSize, SystemId, TimelineHistory, TimelineId, TimelineSwitch};
use understudy_wal::segment::{SEGMENT_HEADER_BYTES, parse_segment_file_name};
use understudy_wal::{Decoder, Record};

use crate::cluster::Cluster;

const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// The WAL to audit.
#[derive(Debug, Clone)]
struct Log {
    system_id: SystemId,
    segment_size: SegmentSize,
    /// The final timeline history.
    timelines: TimelineHistory,
    /// The end of the audited WAL. All nodes have applied up to here, and a record ends here.
    upto: Lsn,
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

/// Audits the WAL of all nodes that are not excluded, up to an LSN that all of them have applied. Also returns the
/// timeline history of the primary.
pub async fn audit(cluster: &Cluster, primary: &str, upto: Lsn) -> Result<(TimelineHistory, Findings)> {
    let client = cluster.client(primary, ANSWER_TIMEOUT);
    let status = client.status().await.context("cannot get the primary's status")?;
    let system_id: SystemId = status.system_id.parse().context("the primary's status has an invalid system id")?;
    let timelines = timelines(&client.history().await.context("cannot get the primary's history")?)?;
    let folder = |name: &str| cluster.data_dir(name).join("wal");
    let log = Log { system_id, segment_size: segment_size(&folder(primary))?, timelines: timelines.clone(), upto };
    let folders: Vec<_> = cluster.with_data().into_iter().map(|name| (name.clone(), folder(&name))).collect();
    let findings =
        tokio::task::spawn_blocking(move || log.audit(&folders)).await.context("the WAL audit panicked")??;
    Ok((timelines, findings))
}

impl Log {
    /// Audits the WAL directories of the given nodes. The commits of a segment are read from the first node that has
    /// it.
    fn audit(&self, folders: &[(String, PathBuf)]) -> Result<Findings> {
        let decoder = Decoder::new(self.system_id, self.segment_size, &self.timelines);
        let mut findings = Findings::default();
        let mut seen: HashMap<RequestId, Lsn> = HashMap::new();
        let begins = folders.iter().map(|(name, folder)| {
            let first = self.first_kept(folder).with_context(|| format!("WAL of {name}"))?;
            Ok((name, folder, first))
        });
        let begins: Vec<(&String, &PathBuf, SegmentNo)> = begins.collect::<Result<_>>()?;
        let mut segment = begins.iter().map(|(_, _, first)| *first).min().unwrap_or(SegmentNo::FIRST);
        while self.segment_size.start_of(segment) < self.upto {
            let having = begins.iter().filter(|(_, _, first)| *first <= segment);
            let copies = having.map(|(name, folder, _)| match self.read(folder, segment) {
                // The node has just removed it.
                Err(_) if self.first_kept(folder)? > segment => Ok(None),
                read => Ok(Some((*name, read.with_context(|| format!("WAL of {name}"))?))),
            });
            let copies: Vec<(&String, Bytes)> = copies.filter_map(Result::transpose).collect::<Result<_>>()?;
            let Some(((first, bytes), others)) = copies.split_first() else {
                segment = segment.next();
                continue;
            };
            for (name, copy) in others {
                if let Some(at) = bytes.iter().zip(copy).position(|(one, other)| one != other) {
                    let lsn = self.segment_size.start_of(segment).advance(at as u64);
                    findings
                        .differences
                        .push(format!("{} differs between {first} and {name} at {lsn}", self.file_name(segment)));
                }
            }
            findings.segments += u64::from(copies.len() == folders.len());
            self.count(&decoder, segment, bytes, &mut seen, &mut findings)?;
            segment = segment.next();
        }
        Ok(findings)
    }

    fn count(
        &self,
        decoder: &Decoder,
        segment: SegmentNo,
        bytes: &Bytes,
        seen: &mut HashMap<RequestId, Lsn>,
        findings: &mut Findings,
    ) -> Result<()> {
        // The first segment of a new timeline starts with the header of that timeline, followed by records of the old
        // one. The decoder does not expect this, so the header is skipped.
        let header = usize::try_from(SEGMENT_HEADER_BYTES).expect("a header is small").min(bytes.len());
        let start = self.segment_size.start_of(segment).advance(header as u64);
        for record in decoder.decode(start, &bytes.slice(header..)) {
            let record = record.with_context(|| format!("segment {}", self.file_name(segment)))?;
            let commit = match record.record {
                Record::Commit(commit) => commit,
                Record::EndOfRecovery { .. }
                | Record::Filler
                | Record::Noop
                | Record::GcHorizon(_)
                | Record::RestorePoint(_) => continue,
            };
            let Some(request_id) = commit.request_id else { continue };
            findings.commits += 1;
            if let Some(before) = seen.insert(request_id, record.end) {
                findings.duplicated.push((request_id, before, record.end));
            }
        }
        Ok(())
    }

    /// The first segment that a node has, on any timeline.
    fn first_kept(&self, folder: &Path) -> Result<SegmentNo> {
        let mut first: Option<SegmentNo> = None;
        for entry in std::fs::read_dir(folder).with_context(|| format!("cannot list {}", folder.display()))? {
            let name = entry.with_context(|| format!("cannot list {}", folder.display()))?.file_name();
            let parsed = parse_segment_file_name(&name.to_string_lossy(), self.segment_size);
            first = parsed.map(|(_, segment)| segment).into_iter().chain(first).min();
        }
        first.with_context(|| format!("{} contains no WAL segment", folder.display()))
    }

    /// Reads the part of a segment that is below the end of the audited WAL.
    fn read(&self, folder: &Path, segment: SegmentNo) -> Result<Bytes> {
        let path = folder.join(self.file_name(segment));
        let mut bytes = std::fs::read(&path).with_context(|| format!("cannot read {}", path.display()))?;
        let length = self.upto.saturating_since(self.segment_size.start_of(segment)).min(self.segment_size.get());
        let length = usize::try_from(length).context("a segment fits into memory")?;
        anyhow::ensure!(
            bytes.len() >= length,
            "{} has {} bytes, expected at least {length}",
            path.display(),
            bytes.len()
        );
        bytes.truncate(length);
        Ok(bytes.into())
    }

    /// The name of the segment's file, as in PostgreSQL. It contains the last timeline that has WAL in the segment.
    fn file_name(&self, segment: SegmentNo) -> String {
        let end = self.segment_size.start_of(segment.next()).min(self.upto);
        let spans = self.timelines.spans();
        let timeline = spans.iter().rev().find(|span| span.begin < end).map_or(TimelineId::NONE, |span| span.timeline);
        let per_high = (1_u64 << 32) / self.segment_size.get();
        format!("{:08X}{:08X}{:08X}", timeline.get(), segment.get() / per_high, segment.get() % per_high)
    }
}

pub fn timelines(response: &HistoryResponse) -> Result<TimelineHistory> {
    let switches = response.entries.iter().map(|entry| TimelineSwitch {
        timeline: TimelineId::new(entry.timeline),
        parent: TimelineId::new(entry.parent),
        switch_lsn: Lsn::new(entry.switch_lsn),
    });
    TimelineHistory::try_from(switches.collect::<Vec<_>>()).context("the node returned an invalid timeline history")
}

/// Determines the segment size from the length of a segment file.
pub fn segment_size(folder: &Path) -> Result<SegmentSize> {
    let entries = std::fs::read_dir(folder).with_context(|| format!("cannot list {}", folder.display()))?;
    for entry in entries {
        let entry = entry.with_context(|| format!("cannot list {}", folder.display()))?;
        let name = entry.file_name();
        let name = name.to_string_lossy();
        if name.len() == 24 && name.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            let bytes = entry.metadata().with_context(|| format!("cannot get the size of {name}"))?.len();
            return SegmentSize::new(bytes).with_context(|| format!("segment {name}"));
        }
    }
    anyhow::bail!("{} contains no WAL segment", folder.display())
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use understudy_wal::{Appender, CommitRecord, Op};

    use super::*;

    const SIZE: SegmentSize = SegmentSize::MIN;

    /// Number 0 has no request id.
    fn commit(number: u8, value_bytes: usize) -> Record {
        let op = Op::put(Bytes::from_static(b"k"), vec![number; value_bytes].into());
        Record::Commit(CommitRecord::new((number > 0).then_some(RequestId::new([number; 16])), vec![op]))
    }

    /// Writes a WAL with these commits to `folder`.
    fn write(folder: &Path, commits: &[u8]) -> Log {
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
        let log = Log { system_id, segment_size: SIZE, timelines, upto };
        let mut segment = SegmentNo::FIRST;
        for chunk in bytes.chunks(SIZE.get() as usize) {
            let mut file = chunk.to_vec();
            file.resize(SIZE.get() as usize, 0);
            std::fs::write(folder.join(log.file_name(segment)), file).expect("written");
            segment = segment.next();
        }
        log
    }

    fn folders(count: usize, commits: &[u8]) -> (Vec<tempfile::TempDir>, Vec<(String, PathBuf)>, Log) {
        let temporary: Vec<_> = (0..count).map(|_| tempfile::tempdir().expect("a directory")).collect();
        let logs: Vec<Log> = temporary.iter().map(|dir| write(dir.path(), commits)).collect();
        let folders = temporary.iter().enumerate().map(|(n, dir)| (format!("n{n}"), dir.path().to_owned())).collect();
        (temporary, folders, logs[0].clone())
    }

    #[test]
    fn bytes_equal_logs_are_identical_and_counted() {
        // INV-BYTES: five commits of 400 kB in segments of 1 MiB.
        let (_dirs, folders, log) = folders(3, &[1, 2, 3, 4, 5]);
        let findings = log.audit(&folders).expect("readable");
        assert_eq!((findings.commits, findings.segments), (5, 3));
        assert!(findings.identical() && findings.duplicated.is_empty(), "{findings:?}");
        assert_eq!(segment_size(&folders[0].1).expect("there"), SIZE);
    }

    #[test]
    fn a_request_id_in_two_commits_is_found() {
        let (_dirs, folders, log) = folders(1, &[1, 2, 1]);
        let findings = log.audit(&folders).expect("readable");
        assert_eq!(findings.duplicated.len(), 1);
        assert_eq!(findings.duplicated[0].0, RequestId::new([1; 16]));
    }

    #[test]
    fn commits_of_the_server_itself_do_not_make_up_for_lost_ones() {
        let (_dirs, folders, log) = folders(1, &[0, 1, 0]);
        let findings = log.audit(&folders).expect("readable");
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
        assert!(log.audit(&folders).expect("readable").identical());
        bytes[1_000] ^= 1;
        std::fs::write(&path, &bytes).expect("written");
        let findings = log.audit(&folders).expect("the segment of the first node is intact");
        assert!(!findings.identical());
        assert!(findings.differences[0].contains("n1"), "{:?}", findings.differences);
    }

    #[test]
    fn retained_a_segment_that_is_gone_is_an_error() {
        // INV-RETAIN: every segment from the first that a node keeps is read.
        let (_dirs, folders, log) = folders(2, &[1, 2, 3, 4, 5]);
        let second = log.file_name(SegmentNo::new(2));
        std::fs::remove_file(folders[1].1.join(&second)).expect("removed");
        let error = format!("{:#}", log.audit(&folders).expect_err("a segment is missing"));
        assert!(error.contains("n1") && error.contains(&second), "{error}");
        // The last segment must not be missing either.
        std::fs::remove_file(folders[0].1.join(log.file_name(SegmentNo::new(3)))).expect("removed");
        assert!(log.audit(&folders[..1]).is_err());
    }

    #[test]
    fn nodes_may_begin_at_different_segments() {
        let (_dirs, folders, log) = folders(3, &[1, 2, 3, 4, 5]);
        std::fs::remove_file(folders[0].1.join(log.file_name(SegmentNo::FIRST))).expect("removed");
        for segment in [1, 2] {
            std::fs::remove_file(folders[1].1.join(log.file_name(SegmentNo::new(segment)))).expect("removed");
        }
        let findings = log.audit(&folders).expect("readable");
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
        assert!(!log.audit(&folders).expect("nothing to read").identical());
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
