//! Compares the count of fields with the memory that the decoder then needs.

use bytes::Bytes;
use prost::Message;
use prost_reflect::{DescriptorPool, MessageDescriptor};
use understudy_api::pipeline::PIPELINE_PATH;
use understudy_etcd_api::etcdserverpb;
use understudy_testkit::fuzz;
use understudy_testkit::heap::peak_of;

use super::*;
use crate::methods::Method;

/// A vector with one item has room for four.
const CAPACITY_FACTOR: usize = 4;

type Decode = fn(Bytes) -> Result<(), prost::DecodeError>;

fn decode<M: Message + Default>(message: Bytes) -> Result<(), prost::DecodeError> {
    M::decode(message).map(drop)
}

/// A call, its decoder, and the numbers of the fields around the input. Mutations alone rarely keep the lengths of those right.
const CALLS: [(&str, Decode, &[u8]); 12] = [
    ("/understudy.v1.Kv/Commit", decode::<v1::CommitRequest>, &[]),
    ("/understudy.v1.Kv/CommitBatch", decode::<v1::CommitBatchRequest>, &[]),
    ("/understudy.v1.Kv/CommitBatch", decode::<v1::CommitBatchRequest>, &[1]),
    ("/understudy.v1.Kv/Txn", decode::<v1::TxnRequest>, &[]),
    ("/understudy.v1.Kv/Txn", decode::<v1::TxnRequest>, &[2, 3, 7]),
    ("/understudy.v1.Kv/Watch", decode::<v1::WatchRequest>, &[]),
    ("/understudy.v1.TwoPhase/Prepare", decode::<v1::PrepareRequest>, &[3]),
    ("/understudy.v1.Access/ChangeRole", decode::<v1::ChangeRoleRequest>, &[]),
    ("/understudy.v1.Backup/FetchBackup", decode::<v1::FetchBackupRequest>, &[]),
    ("/understudy.v1.Subscriptions/CreateSubscription", decode::<v1::CreateSubscriptionRequest>, &[3]),
    ("/etcdserverpb.KV/Txn", decode::<etcdserverpb::TxnRequest>, &[]),
    ("/etcdserverpb.KV/Txn", decode::<etcdserverpb::TxnRequest>, &[2, 4]),
];

/// Empty and nested fields, fields of the other wire types, a group, and lengths that are wrong.
const WORDS: [&[u8]; 14] = [
    b"\x0a\x00",
    b"\x12\x00",
    b"\x1a\x00",
    b"\x0a\x02\x12\x00",
    b"\x12\x04\x3a\x02\x12\x00",
    b"\x12\x04\x22\x02\x12\x00",
    b"\x78\x01",
    b"\x7d1234",
    b"\x7912345678",
    b"\x7b",
    b"\x7c",
    b"\x80",
    b"\x12\x01",
    b"\x0a\xff\xff\xff\xff\x0f",
];

fn enclosed(numbers: &[u8], content: &[u8]) -> Vec<u8> {
    numbers.iter().rfold(content.to_vec(), |content, number| {
        let mut field = vec![(number << 3) | 2];
        prost::encode_length_delimiter(content.len(), &mut field).unwrap();
        [field, content].concat()
    })
}

fn scan(path: &str, message: &[u8], part_bytes: usize) -> Fields {
    let mut fields = Fields::new(Method::of(path).shape.unwrap());
    let ((), peak) = peak_of(|| message.chunks(part_bytes).for_each(|part| fields.inspect(part)));
    assert!(peak <= 4 << 10, "the scan needs {peak} bytes");
    fields
}

/// The first byte of an input chooses the call.
#[test]
fn fuzz_protobuf_scanner() {
    let examples = (0..CALLS.len() as u8).flat_map(|index| WORDS.map(|word| [&[index], word].concat()));
    fuzz::run(&examples.collect::<Vec<_>>(), &WORDS, |input| {
        let Some((choice, content)) = input.split_first() else { return String::new() };
        let (path, decode, numbers) = CALLS[usize::from(*choice) % CALLS.len()];
        let message = Bytes::from(enclosed(numbers, content));

        let fields = scan(path, &message, usize::MAX);
        let in_parts = scan(path, &message, 3);
        assert!(in_parts.count == fields.count || (fields.has_overrun && in_parts.count > fields.count));
        if let Err(refusal) = fields.check() {
            return format!("{path} {refusal}");
        }

        let (decoded, peak) = peak_of(|| decode(message.clone()));
        let limit = (16 << 10) + 2 * message.len() + CAPACITY_FACTOR * fields.count * FIELD_BYTES;
        assert!(peak <= limit, "{path}: {} fields in {} bytes need {peak} bytes", fields.count, message.len());
        format!("{path} {decoded:?}")
    });
}

/// Whether the scan reaches every repeated field of such a message, down to `depth` levels.
fn is_counted(message: &MessageDescriptor, shape: Option<Shape>, depth: usize) -> bool {
    depth == 0
        || message.fields().all(|field| {
            let inner_shape = shape.and_then(|shape| shape.of_field(field.number().into()));
            let is_repeated = field.is_list() || field.is_map();
            (shape.is_some() || !is_repeated)
                && field.kind().as_message().is_none_or(|inner| is_counted(inner, inner_shape, depth - 1))
        })
}

#[test]
fn every_repeated_field_of_a_request_is_counted() {
    let mut missing = Vec::new();
    for service in DescriptorPool::decode(v1::FILE_DESCRIPTOR_SET).unwrap().services() {
        for method in service.methods() {
            let path = format!("/{}/{}", service.full_name(), method.name());
            // A pipeline has small messages, and counts each of its calls like the unary one.
            if path != PIPELINE_PATH && !is_counted(&method.input(), Method::of(&path).shape, 6) {
                missing.push(path);
            }
        }
    }
    assert!(missing.is_empty(), "give these calls a shape in their rows: {missing:?}");
}
