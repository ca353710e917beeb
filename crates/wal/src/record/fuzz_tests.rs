//! Whatever the WAL decoder accepts, the appender writes with the same body, and a changed bit or a missing end is never accepted.
//! The checksums of the input are corrected first, as docs/internals/wal-format.md defines them, so that the bodies are reached.

use understudy_testkit::fuzz;
use understudy_types::{LeaseId, RequestId, SegmentSize, SystemId, TimelineHistory, TimelineSwitch};

use super::*;
use crate::segment::SEGMENT_HEADER_BYTES;
use crate::{Appender, DecodedRecord, Decoder};

const SYSTEM: SystemId = SystemId::new(7);
const SIZE: SegmentSize = SegmentSize::MIN;
const HEADER_BYTES: usize = 24;
const FILLER: u8 = 3;

/// Corrects the checksums of the records in `bytes`, which begin at `start`, and puts a header before each new segment.
fn repaired(decoder: &Decoder, start: Lsn, mut bytes: &[u8]) -> Bytes {
    let mut out = Vec::new();
    while let Some(length) = bytes.first_chunk().map(|length| u32::from_le_bytes(*length) as usize)
        && (HEADER_BYTES..=bytes.len()).contains(&length)
    {
        let end = start.advance(out.len() as u64);
        if SIZE.offset_of(end) == 0 {
            out.extend(decoder.header_at(end).encode());
        }
        let (record, rest) = bytes.split_at(length);
        let covered = if record[8] == FILLER { &record[8..HEADER_BYTES] } else { &record[8..] };
        let lsn = start.advance(out.len() as u64).get();
        let timeline = TimelineId::FIRST.get();
        let crc = crc32c::crc32c(&[&record[..4], covered, &lsn.to_le_bytes(), &timeline.to_le_bytes()].concat());
        out.extend([&record[..4], &crc.to_le_bytes(), &record[8..]].concat());
        bytes = rest;
    }
    out.extend(bytes);
    out.into()
}

/// The body of a record without its padding.
fn body(record: &[u8]) -> &[u8] {
    &record[HEADER_BYTES..record.len() - usize::from(record[10])]
}

/// Close to the end of a segment, so that short inputs reach fillers and the next segment.
fn start_with(room: u8) -> Lsn {
    SIZE.log_start().advance(SIZE.get() - u64::from(room) * 8)
}

fn appended(start: Lsn, record: &Record) -> BytesMut {
    let mut out = BytesMut::new();
    Appender::new(SYSTEM, SIZE, TimelineId::FIRST, start).append(&mut out, record, 1).expect("it fits into a segment");
    out
}

/// An input has one byte for [`start_with`], and then records without the headers of segments.
fn examples() -> Vec<Vec<u8>> {
    let put = |expiry| {
        let meta = KeyMeta { created: Lsn::new(32), writes: 3, expiry, ..KeyMeta::default() };
        Op::Put { key: "key".into(), value: "value".into(), meta }
    };
    let plain = CommitRecord::new(Some(RequestId::new([1; 16])), vec![Op::Delete { key: "key".into() }]);
    let with_meta = CommitRecord {
        system: vec![put(Expiry::At(9)), put(Expiry::Lease(LeaseId::new(5)))],
        outcome: Some(Outcome { digest: 1, succeeded: true }),
        ..plain.clone()
    };
    let records = [
        Record::Commit(CommitRecord { user: "ada".into(), ..with_meta.clone() }),
        Record::Commit(with_meta),
        Record::Commit(plain),
        Record::EndOfRecovery { previous: TimelineId::NONE },
        Record::Noop,
        Record::GcHorizon(GcHorizon { versions_below: Lsn::new(16), requests_below: Lsn::new(8) }),
        Record::RestorePoint("point".parse().unwrap()),
    ];

    let mut examples = Vec::new();
    for record in &records {
        let bytes = appended(start_with(255), record);
        examples.push([&[255], &bytes[..], &bytes[..]].concat());

        let filler = &appended(start_with(4), &records[0])[..32];
        examples.push([&[4], filler, &bytes[..]].concat());
    }
    examples
}

/// Returns the number of accepted records, and the error after them.
fn check(input: &[u8]) -> (usize, String) {
    let (room, bytes) = input.split_first().unwrap_or((&0, &[]));
    let first = TimelineSwitch { timeline: TimelineId::FIRST, parent: TimelineId::NONE, switch_lsn: SIZE.log_start() };
    let decoder = Decoder::new(SYSTEM, SIZE, &TimelineHistory::try_from(vec![first]).expect("one timeline"));
    let start = start_with(*room);
    let bytes = repaired(&decoder, start, bytes);
    let accepted = |bytes: &Bytes| decoder.decode(start, bytes).map_while(Result::ok).collect::<Vec<_>>();
    let offset = |lsn: Lsn| lsn.saturating_since(start) as usize;

    let records = accepted(&bytes);
    let mut at = start;
    for DecodedRecord { start: begin, end, record, .. } in &records {
        assert_eq!(*begin, if SIZE.offset_of(at) == 0 { at.advance(SEGMENT_HEADER_BYTES) } else { at });
        assert_eq!(SIZE.segment_of(*begin), SIZE.segment_of(Lsn::new(end.get() - 1)));
        at = *end;
        if *record != Record::Filler {
            let out = appended(SIZE.log_start(), record);
            assert_eq!(body(&out[SEGMENT_HEADER_BYTES as usize..]), body(&bytes[offset(*begin)..offset(*end)]));
        }
    }

    if !records.is_empty() {
        let bit = crc32c::crc32c(input) as usize;
        let place = bit / 8 % offset(at);
        let before = &records[..records.iter().take_while(|record| offset(record.end) <= place).count()];
        let mut damaged = bytes.to_vec();
        damaged[place] ^= 1 << (bit % 8);
        assert_eq!(accepted(&damaged.into()), before);
        assert_eq!(accepted(&bytes.slice(..place)), before);
    }
    (records.len(), format!("{:?}", decoder.decode(start, &bytes).find_map(Result::err)))
}

#[test]
fn fuzz_wal() {
    let examples = examples();
    for example in &examples {
        assert_eq!(check(example), (2, "None".to_owned()));
    }
    fuzz::run(&examples, &[b"\0", b"\x01", b"\xFF", &[0; 8], &[0xFF; 4]], |input| check(input).1);
}
