//! Whatever the WAL decoder accepts, the appender writes with the same body, and a changed bit or a missing end is never accepted.
//! The checksums of the input are corrected first, as docs/internals/wal-format.md defines them, so that the bodies are reached.

#![no_main]

use bytes::{Bytes, BytesMut};
use libfuzzer_sys::fuzz_target;
use understudy_types::{Lsn, SegmentSize, SystemId, TimelineHistory, TimelineId, TimelineSwitch};
use understudy_wal::segment::SEGMENT_HEADER_BYTES;
use understudy_wal::{Appender, DecodedRecord, Decoder, Record};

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
        let (lsn, timeline) = (start.advance(out.len() as u64).get(), TimelineId::FIRST.get());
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

fuzz_target!(|input: (u8, u16, &[u8])| {
    let (room, bit, bytes) = input;
    let first = TimelineSwitch { timeline: TimelineId::FIRST, parent: TimelineId::NONE, switch_lsn: SIZE.log_start() };
    let decoder = Decoder::new(SYSTEM, SIZE, &TimelineHistory::try_from(vec![first]).expect("one timeline"));
    // Close to the end of a segment, so that short inputs reach fillers and the next segment.
    let start = SIZE.log_start().advance(SIZE.get() - u64::from(room) * 8);
    let bytes = repaired(&decoder, start, bytes);
    let accepted = |bytes: &Bytes| decoder.decode(start, bytes).map_while(Result::ok).collect::<Vec<_>>();
    let offset = |lsn: Lsn| lsn.saturating_since(start) as usize;

    let (records, mut at) = (accepted(&bytes), start);
    for DecodedRecord { start: begin, end, time_us, record, .. } in &records {
        assert_eq!(*begin, if SIZE.offset_of(at) == 0 { at.advance(SEGMENT_HEADER_BYTES) } else { at });
        assert_eq!(SIZE.segment_of(*begin), SIZE.segment_of(Lsn::new(end.get() - 1)));
        at = *end;
        if *record != Record::Filler {
            let (mut appender, mut out) =
                (Appender::new(SYSTEM, SIZE, TimelineId::FIRST, SIZE.log_start()), BytesMut::new());
            appender.append(&mut out, record, *time_us).expect("it was in a segment");
            assert_eq!(body(&out[SEGMENT_HEADER_BYTES as usize..]), body(&bytes[offset(*begin)..offset(*end)]));
        }
    }
    if !records.is_empty() {
        let place = usize::from(bit / 8) % offset(at);
        let before = &records[..records.iter().take_while(|record| offset(record.end) <= place).count()];
        let mut damaged = bytes.to_vec();
        damaged[place] ^= 1 << (bit % 8);
        assert_eq!(accepted(&damaged.into()), before);
        assert_eq!(accepted(&bytes.slice(..place)), before);
    }
});
