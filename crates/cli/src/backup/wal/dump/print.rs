//! Formats WAL records as text or JSON lines, or counts them.

use std::collections::BTreeMap;

use clap::ValueEnum;
use serde_json::{Map, Value, json};
use understudy_api::convert::escape;
use understudy_wal::{CommitRecord, DecodedRecord, Expiry, KeyMeta, Op, Record, Stamp};

use super::kind_of;
use crate::backup::wal::args::RecordKind;
use crate::backup::wal::time_text;
use crate::output::{Batch, JsonPosition, Printer, Report, Table, bytes_text, insert_bytes, quoted_value};

/// The text that is collected for one write to standard output, in bytes.
const BUFFER_BYTES: usize = 64 << 10;

/// Records of one kind.
#[derive(Debug, Clone, Copy, Default)]
struct Count {
    records: u64,
    bytes: u64,
}

pub struct Listing {
    values: bool,
    /// `None` if the records themselves are printed.
    counts: Option<BTreeMap<RecordKind, Count>>,
    batch: Batch,
}

impl Listing {
    pub fn new(printer: Printer, values: bool, only_counts: bool) -> Self {
        Self { values, counts: only_counts.then(BTreeMap::new), batch: printer.batch() }
    }

    pub fn print(&mut self, record: &DecodedRecord) -> anyhow::Result<()> {
        if let Some(counts) = &mut self.counts {
            let count = counts.entry(kind_of(&record.record)).or_default();
            count.records += 1;
            count.bytes += record.end.saturating_since(record.start);
            return Ok(());
        }

        self.batch.add(|| text(record, self.values), || object(record, self.values));
        if self.batch.bytes() >= BUFFER_BYTES { self.flush() } else { Ok(()) }
    }

    pub fn flush(&mut self) -> anyhow::Result<()> {
        Ok(self.batch.print()?)
    }

    /// Has the counts, if records were counted.
    pub fn finish(self) -> Report {
        self.counts.as_ref().map_or_else(Report::empty, counts_report)
    }
}

fn name_of(kind: RecordKind) -> String {
    kind.to_possible_value().map_or_else(String::new, |value| value.get_name().to_owned())
}

/// One line for the record, and one for each operation.
fn text(record: &DecodedRecord, values: bool) -> String {
    let bytes = bytes_text(record.end.saturating_since(record.start));
    let (position, time) = (record.position().to_string(), time_text(record.time_us));
    let details = match &record.record {
        Record::Commit(CommitRecord { request_id, outcome, user, .. }) => {
            let outcome =
                outcome.map_or("", |outcome| if outcome.succeeded { ", succeeded" } else { ", compares failed" });
            let request = request_id.map(|id| format!("request {id}{outcome}"));
            let user = (!user.is_empty()).then(|| format!("user {}", escape(user, usize::MAX)));
            Vec::from_iter(request.into_iter().chain(user)).join(", ")
        }
        Record::RestorePoint(name) => format!("\"{name}\""),
        Record::EndOfRecovery { previous } => format!("after timeline {previous}"),
        Record::GcHorizon(horizon) => {
            format!("reads from {}, request ids from {}", horizon.versions_below, horizon.requests_below)
        }
        Record::Filler | Record::Noop => String::new(),
    };
    let kind = name_of(kind_of(&record.record));
    let line = format!("{position:<15} {time}  {kind:<15} {bytes:>8}  {details}");
    let mut out = format!("{}\n", line.trim_end());
    if let Record::Commit(commit) = &record.record {
        out.extend(commit.ops.iter().map(|op| format!("  {}\n", operation_text(op, values))));
        out.extend(commit.system.iter().map(|op| format!("  system {}\n", operation_text(op, values))));
    }
    out
}

fn operation_text(op: &Op, values: bool) -> String {
    let key = escape(op.key(), usize::MAX);
    let Op::Put { value, meta: KeyMeta { created, writes, expiry, stamp }, .. } = op else {
        return format!("delete \"{key}\"");
    };
    let value = if values { quoted_value(value, usize::MAX) } else { bytes_text(value.len() as u64) };
    let history = if created.is_valid() { format!(", write {writes} since {created}") } else { String::new() };
    let expiry = match expiry {
        Expiry::Never => String::new(),
        Expiry::At(ms) => format!(", expires at {ms} ms of the cluster clock"),
        Expiry::Lease(lease) => format!(", lease {lease}"),
    };
    format!("put \"{key}\" = {value}{history}{expiry}{}", stamp_text(stamp))
}

/// Empty for a write of this cluster that has the time of its commit, and follows no write of another cluster.
fn stamp_text(stamp: &Stamp) -> String {
    let time = (stamp.time_us != 0).then(|| format!(", stamped {}", time_text(stamp.time_us)));
    let origin = stamp.origin.map(|origin| format!(", from cluster {origin}"));
    let seen = (stamp.seen_us != 0).then(|| format!(", after a remote write of {}", time_text(stamp.seen_us)));
    [time, origin, seen].into_iter().flatten().collect()
}

fn object(record: &DecodedRecord, values: bool) -> Value {
    let mut object = Map::new();
    let mut set = |name: &str, value: Value| object.insert(name.to_owned(), value);
    set("position", json!(JsonPosition::from(record.position())));
    set("start_lsn", record.start.get().into());
    set("time", time_text(record.time_us).into());
    set("kind", name_of(kind_of(&record.record)).into());
    set("bytes", record.end.saturating_since(record.start).into());
    match &record.record {
        Record::Commit(CommitRecord { request_id, ops, system, outcome, user }) => {
            if !user.is_empty() {
                set("user", escape(user, usize::MAX).into());
            }
            set("request_id", json!(request_id.map(|id| id.to_string())));
            set("operations", ops.iter().map(|op| operation(op, values)).collect());
            if !system.is_empty() {
                set("system_operations", system.iter().map(|op| operation(op, values)).collect());
            }
            if let Some(outcome) = outcome {
                set("succeeded", outcome.succeeded.into());
                set("request_digest", format!("{:016x}", outcome.digest).into());
            }
        }
        Record::RestorePoint(name) => drop(set("name", name.as_str().into())),
        Record::EndOfRecovery { previous } => drop(set("previous_timeline", previous.get().into())),
        Record::GcHorizon(horizon) => {
            set("versions_below", horizon.versions_below.get().into());
            set("requests_below", horizon.requests_below.get().into());
        }
        Record::Filler | Record::Noop => {}
    }
    object.into()
}

fn operation(op: &Op, values: bool) -> Value {
    let mut object = Map::new();
    let name = if matches!(op, Op::Put { .. }) { "put" } else { "delete" };
    object.insert("operation".to_owned(), name.into());
    insert_bytes(&mut object, "key", op.key());
    if let Op::Put { value, meta, .. } = op {
        object.insert("value_bytes".to_owned(), value.len().into());
        if values {
            insert_bytes(&mut object, "value", value);
        }
        if meta.created.is_valid() {
            object.insert("created_lsn".to_owned(), meta.created.get().into());
            object.insert("write_count".to_owned(), meta.writes.into());
        }
        match meta.expiry {
            Expiry::Never => {}
            Expiry::At(ms) => drop(object.insert("expires_at_cluster_ms".to_owned(), ms.into())),
            Expiry::Lease(lease) => drop(object.insert("lease".to_owned(), lease.to_string().into())),
        }
        let Stamp { time_us, origin, seen_us } = meta.stamp;
        for (name, time_us) in [("stamp_time", time_us), ("stamp_seen", seen_us)] {
            if time_us != 0 {
                object.insert(name.to_owned(), time_text(time_us).into());
            }
        }
        if let Some(origin) = origin {
            object.insert("stamp_origin".to_owned(), origin.to_string().into());
        }
    }
    object.into()
}

fn counts_text(counts: &BTreeMap<RecordKind, Count>) -> String {
    let total = counts.values().fold(Count::default(), |total, count| Count {
        records: total.records + count.records,
        bytes: total.bytes + count.bytes,
    });
    let mut rows: Vec<_> = counts.iter().map(|(kind, count)| (name_of(*kind), *count)).collect();
    rows.push(("total".to_owned(), total));

    let share = |count: &Count| {
        let per_mille = (count.bytes * 1_000).checked_div(total.bytes).unwrap_or_default();
        format!("{}.{} %", per_mille / 10, per_mille % 10)
    };
    Table::of(&rows)
        .text("KIND", |(name, _)| name)
        .number("RECORDS", |(_, count)| count.records)
        .number("BYTES", |(_, count)| count.bytes)
        .number("SHARE", |(_, count)| share(count))
        .render()
}

fn counts_report(counts: &BTreeMap<RecordKind, Count>) -> Report {
    let mut report = Report::empty().text(counts_text(counts));
    for (kind, count) in counts {
        report = report.json(json!({ "kind": name_of(*kind), "records": count.records, "bytes": count.bytes }));
    }
    report
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use understudy_types::{LeaseId, Lsn, RequestId, SystemId, TimelineId};
    use understudy_wal::Outcome;

    use super::*;

    fn record(record: Record) -> DecodedRecord {
        let (start, end) = (Lsn::new(0x0100_0040), Lsn::new(0x0100_00A0));
        DecodedRecord { start, end, timeline: TimelineId::FIRST, time_us: 951_827_696_789_012, record }
    }

    fn commit() -> DecodedRecord {
        let put = Op::put(Bytes::from_static(b"a b"), Bytes::from_static(b"v\xff"));
        let ops = vec![put, Op::Delete { key: Bytes::from_static(b"c") }];
        record(Record::Commit(CommitRecord::new(Some(RequestId::new([0x11; 16])), ops)))
    }

    #[test]
    fn a_record_is_a_line_with_its_operations_below() {
        let expected = "\
0/010000A0@1    2000-02-29T12:34:56.789012Z  commit              96 B  request 11111111111111111111111111111111
  put \"a b\" = 2 B
  delete \"c\"
";
        assert_eq!(text(&commit(), false), expected);
        assert!(text(&commit(), true).contains("  put \"a b\" = \"v\\xff\"\n"));
        let name = "before migration".parse().expect("a name");
        let expected = "0/010000A0@1    2000-02-29T12:34:56.789012Z  restore-point       96 B  \"before migration\"\n";
        assert_eq!(text(&record(Record::RestorePoint(name)), false), expected);
        assert!(text(&record(Record::Filler), false).ends_with(" 96 B\n"));
    }

    #[test]
    fn json_has_the_same_content() {
        let expected = json!({
            "position": { "timeline": 1, "lsn": 0x0100_00A0 },
            "start_lsn": 0x0100_0040,
            "time": "2000-02-29T12:34:56.789012Z",
            "kind": "commit",
            "bytes": 96,
            "request_id": "11111111111111111111111111111111",
            "operations": [
                { "operation": "put", "key": "a b", "value_bytes": 2, "value_base64": "dv8=" },
                { "operation": "delete", "key": "c" },
            ],
        });
        assert_eq!(object(&commit(), true), expected);
        assert_eq!(
            object(&commit(), false)["operations"][0],
            json!({ "operation": "put", "key": "a b", "value_bytes": 2 })
        );
    }

    #[test]
    fn metadata_the_outcome_and_system_operations_are_shown() {
        let put = |meta| Op::Put { key: "k".into(), value: "v".into(), meta };
        let record = record(Record::Commit(CommitRecord {
            user: bytes::Bytes::new(),
            request_id: Some(RequestId::new([0x11; 16])),
            ops: vec![
                put(KeyMeta {
                    created: Lsn::new(0x0100_0040),
                    writes: 3,
                    expiry: Expiry::At(5_000),
                    ..KeyMeta::default()
                }),
                put(KeyMeta { expiry: Expiry::Lease(LeaseId::new(0xab)), ..KeyMeta::default() }),
            ],
            system: vec![Op::Delete { key: "\x01\n".into() }],
            outcome: Some(Outcome { digest: 0xcd, succeeded: false }),
        }));
        let expected = "\
11111111111111111111111111111111, compares failed
  put \"k\" = 1 B, write 3 since 0/01000040, expires at 5000 ms of the cluster clock
  put \"k\" = 1 B, lease 00000000000000ab
  system delete \"\\x01\\n\"
";
        assert!(text(&record, false).ends_with(expected), "{}", text(&record, false));
        let object = object(&record, false);
        let expected = json!([
            { "operation": "put", "key": "k", "value_bytes": 1, "created_lsn": 0x0100_0040, "write_count": 3,
              "expires_at_cluster_ms": 5_000 },
            { "operation": "put", "key": "k", "value_bytes": 1, "lease": "00000000000000ab" },
        ]);
        assert_eq!(object["operations"], expected);
        assert_eq!(object["system_operations"], json!([{ "operation": "delete", "key": "\u{1}\n" }]));
        assert_eq!((&object["succeeded"], &object["request_digest"]), (&json!(false), &json!("00000000000000cd")));
    }

    #[test]
    fn a_stamp_is_shown() {
        let stamp = Stamp { time_us: 2_000_001, origin: Some(SystemId::new(0xab)), seen_us: 1_000_000 };
        let put = Op::Put { key: "k".into(), value: "v".into(), meta: KeyMeta { stamp, ..KeyMeta::default() } };
        let expected = "put \"k\" = 1 B, stamped 1970-01-01T00:00:02.000001Z, from cluster 00000000000000ab, \
                        after a remote write of 1970-01-01T00:00:01.000000Z";
        assert_eq!(operation_text(&put, false), expected);
        let expected = json!({
            "operation": "put", "key": "k", "value_bytes": 1, "stamp_time": "1970-01-01T00:00:02.000001Z",
            "stamp_origin": "00000000000000ab", "stamp_seen": "1970-01-01T00:00:01.000000Z",
        });
        assert_eq!(operation(&put, false), expected);
    }

    #[test]
    fn counts_have_shares_and_a_total() {
        let count = |records, bytes| Count { records, bytes };
        let counts = BTreeMap::from([(RecordKind::Commit, count(10, 900)), (RecordKind::Filler, count(1, 100))]);
        let expected = "\
KIND    RECORDS  BYTES    SHARE
commit       10    900   90.0 %
filler        1    100   10.0 %
total        11   1000  100.0 %
";
        assert_eq!(counts_text(&counts), expected);
        assert!(counts_text(&BTreeMap::new()).contains("0.0 %"));
    }
}
