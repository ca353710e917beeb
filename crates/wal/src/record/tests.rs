use proptest::prelude::*;

use super::*;
use crate::appender::Appender;
use crate::segment::SegmentHeader;
use understudy_types::{LeaseId, RequestId, SegmentNo, SegmentSize, SystemId};

fn fixture(hex: &str) -> Vec<u8> {
    let digits: Vec<char> = hex.chars().filter(|c| !c.is_whitespace()).collect();
    digits.chunks(2).map(|pair| u8::from_str_radix(&pair.iter().collect::<String>(), 16).expect("hex")).collect()
}

/// Another program created the fixtures, so this test detects every change of the format.
#[test]
fn encoded_bytes_match_the_fixtures() {
    let system_id = SystemId::new(0x0123_4567_89ab_cdef);
    let size = SegmentSize::DEFAULT;
    let timeline = TimelineId::new(3);
    let mut appender = Appender::new(system_id, size, timeline, size.log_start());
    let commit = CommitRecord::new(
        Some(RequestId::new(*b"0123456789abcdef")),
        vec![
            Op::put(Bytes::from_static(b"key"), Bytes::from_static(b"value")),
            Op::Delete { key: Bytes::from_static(b"gone") },
        ],
    );
    let mut out = BytesMut::new();
    let end = appender.append(&mut out, &Record::Commit(commit), 1_700_000_000_000_001).expect("fits");
    assert_eq!(out[64..], fixture(include_str!("../../fixtures/commit-v1.hex")));
    assert_eq!(end, size.log_start().advance(out.len() as u64));

    let mut appender = Appender::new(system_id, size, timeline, Lsn::new((32 << 20) - 40));
    let mut out = BytesMut::new();
    appender.append(&mut out, &Record::Commit(CommitRecord::new(None, vec![delete(40)])), 5).expect("fits");
    assert_eq!(out[..40], fixture(include_str!("../../fixtures/filler-v1.hex")));

    let mut appender = Appender::new(system_id, size, timeline, size.log_start());
    let mut out = BytesMut::new();
    appender.append(&mut out, &Record::GcHorizon(horizon()), 1_700_000_000_000_002).expect("fits");
    assert_eq!(out[64..], fixture(include_str!("../../fixtures/gc-horizon-v1.hex")));

    let mut appender = Appender::new(system_id, size, timeline, size.log_start());
    let mut out = BytesMut::new();
    appender.append(&mut out, &restore_point("before migration 7"), 1_700_000_000_000_003).expect("fits");
    assert_eq!(out[64..], fixture(include_str!("../../fixtures/restore-point-v1.hex")));

    let header = SegmentHeader { system_id, timeline, segment: SegmentNo::new(7), segment_size: size };
    assert_eq!(header.encode().to_vec(), fixture(include_str!("../../fixtures/segment-header-v1.hex")));
}

/// Stores persist digests, so they must never change.
#[test]
fn a_digest_is_length_and_checksum_of_the_encoded_operations() {
    let put = |key, value| Op::put(Bytes::from_static(key), Bytes::from_static(value));
    let ops = vec![put(b"key", b"value"), Op::Delete { key: Bytes::from_static(b"gone") }];
    let mut body = BytesMut::new();
    Record::Commit(CommitRecord::new(None, ops.clone())).encode_body(&mut body);
    let encoded = &body[8..];
    assert_eq!(ops_digest(&ops), (encoded.len() as u64) << 32 | u64::from(crc32c::crc32c(encoded)));
    assert_eq!(ops_digest(&[]), 0);
    assert_ne!(ops_digest(&[put(b"a", b"bc")]), ops_digest(&[put(b"ab", b"c")]));
}

fn horizon() -> GcHorizon {
    GcHorizon { versions_below: Lsn::new(0x0123_4567_89ab_cde8), requests_below: Lsn::new(0x100_0040) }
}

#[test]
fn a_horizon_round_trips_and_rejects_other_lengths() {
    let mut body = BytesMut::new();
    Record::GcHorizon(horizon()).encode_body(&mut body);
    let body = body.freeze();
    assert_eq!(Record::decode(Kind::GcHorizon, body.clone()), Ok(Record::GcHorizon(horizon())));
    assert!(Record::decode(Kind::GcHorizon, body.slice(..15)).is_err());
    assert!(Record::decode(Kind::GcHorizon, [&body[..], b"0"].concat().into()).is_err());
}

fn restore_point(name: &str) -> Record {
    Record::RestorePoint(name.parse().expect("a name"))
}

#[test]
fn a_restore_point_round_trips_and_rejects_invalid_names() {
    let record = restore_point("é");
    let mut body = BytesMut::new();
    record.encode_body(&mut body);
    assert_eq!((body.len() as u64, Record::decode(Kind::RestorePoint, body.freeze())), (2, Ok(record)));
    for body in [&b""[..], b"\xff", b"a\n", &[b'a'; 64]] {
        assert!(Record::decode(Kind::RestorePoint, Bytes::copy_from_slice(body)).is_err(), "{body:?}");
    }
}

#[test]
fn max_takes_the_higher_value_of_each_field() {
    let at = |versions, requests| GcHorizon { versions_below: Lsn::new(versions), requests_below: Lsn::new(requests) };
    assert_eq!(at(8, 1).max(at(5, 3)), at(8, 3));
    assert_eq!(at(5, 3).max(at(8, 1)), at(8, 3));
}

fn delete(bytes: usize) -> Op {
    Op::Delete { key: Bytes::from(vec![1; bytes]) }
}

fn op() -> impl Strategy<Value = Op> {
    let bytes = |max| proptest::collection::vec(any::<u8>(), 0..max).prop_map(Bytes::from);
    let expiry = prop_oneof![
        Just(Expiry::Never),
        any::<u64>().prop_map(Expiry::At),
        any::<u64>().prop_map(|id| Expiry::Lease(LeaseId::new(id))),
    ];
    let meta = (proptest::option::of((1..u64::MAX, any::<u64>())), expiry).prop_map(|(history, expiry)| {
        let (created, writes) = history.unwrap_or((0, 1));
        KeyMeta { created: Lsn::new(created), writes, expiry, ..KeyMeta::default() }
    });
    prop_oneof![
        (bytes(20), bytes(100), meta).prop_map(|(key, value, meta)| Op::Put { key, value, meta }),
        (bytes(20), bytes(100)).prop_map(|(key, value)| Op::put(key, value)),
        bytes(20).prop_map(|key| Op::Delete { key }),
    ]
}

fn commit() -> impl Strategy<Value = CommitRecord> {
    let outcome =
        proptest::option::of(any::<(u64, bool)>().prop_map(|(digest, succeeded)| Outcome { digest, succeeded }));
    let ops = |max| proptest::collection::vec(op(), 0..max);
    (proptest::option::of(any::<[u8; 16]>()), ops(8), ops(2), outcome, "[a-z]{0,2}").prop_map(
        |(id, ops, system, outcome, user)| CommitRecord {
            request_id: id.map(RequestId::new),
            ops,
            system,
            outcome,
            user: user.into(),
        },
    )
}

#[test]
fn the_format_of_a_commit_with_metadata_is_fixed() {
    let meta = KeyMeta { created: Lsn::new(0x20), writes: 3, expiry: Expiry::At(9), ..KeyMeta::default() };
    let record = Record::Commit(CommitRecord {
        request_id: Some(RequestId::new([0x11; 16])),
        ops: vec![Op::Put { key: "k".into(), value: "v".into(), meta }],
        system: vec![Op::Delete { key: "s".into() }],
        outcome: Some(Outcome { digest: 0xD1, succeeded: false }),
        user: Bytes::new(),
    });
    let mut body = BytesMut::new();
    record.encode_body(&mut body);
    let expected = "01000000 07000000 01000000 11111111111111111111111111111111 d100000000000000
                    03 01000000 01000000 03 2000000000000000 0300000000000000 0900000000000000 6b 76
                    02 01000000 73";
    assert_eq!((record.kind() as u8, body.to_vec()), (7, fixture(expected)));
}

#[test]
fn the_format_of_a_commit_with_a_user_is_fixed_and_keeps_the_digest() {
    let plain = CommitRecord::new(None, vec![Op::Delete { key: "k".into() }]);
    let named = CommitRecord { user: "ada".into(), ..plain.clone() };
    assert_eq!(named.request_outcome(), plain.request_outcome());

    let record = Record::Commit(named);
    let mut body = BytesMut::new();
    record.encode_body(&mut body);
    assert_eq!(record.kind() as u8, 8);
    assert_eq!(body.to_vec(), fixture("01 03 616461 01000000 00000000 02 01000000 6b"));
}

proptest! {
    #[test]
    fn a_commit_round_trips(commit in commit()) {
        let record = Record::Commit(commit.clone());
        let mut body = BytesMut::new();
        record.encode_body(&mut body);
        prop_assert_eq!(body.len() as u64, commit.encoded_bytes());
        prop_assert_eq!(Record::decode(record.kind(), body.freeze()), Ok(record));
    }

    #[test]
    fn rejects_commits_of_a_wrong_length(commit in commit(), cut in 1_usize..40, more: bool) {
        let mut body = BytesMut::new();
        let record = Record::Commit(commit);
        record.encode_body(&mut body);
        let length = if more { body.len() + cut } else { body.len().saturating_sub(cut) };
        body.resize(length, 0);
        prop_assert!(Record::decode(record.kind(), body.freeze()).is_err());
    }

    #[test]
    fn arbitrary_bytes_neither_panic_nor_allocate_much(bytes in proptest::collection::vec(any::<u8>(), 0..80)) {
        for kind in Kind::ALL {
            if let Ok(Record::Commit(commit)) = Record::decode(kind, Bytes::from(bytes.clone())) {
                prop_assert!(commit.ops.capacity() <= bytes.len());
            }
        }
    }
}

#[test]
fn an_excessive_operation_count_allocates_nothing() {
    let mut body = BytesMut::new();
    body.put_u32_le(u32::MAX);
    body.put_u32_le(0);
    assert!(Record::decode(Kind::Commit, body.freeze()).is_err());
}
