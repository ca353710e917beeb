//! The memory that the conversions need.

use understudy_etcd_api::etcdserverpb::RangeResponse;
use understudy_etcd_api::mvccpb::KeyValue;
use understudy_testkit::fuzz;
use understudy_testkit::heap::peak_of;

use super::*;
use crate::methods::{descriptor, of_json};

/// What the objects and lists of one request may need, besides its strings.
const STRUCTURE_BYTES_MAX: usize = 40 << 20;

const EXAMPLES: [(&str, &str); 6] = [
    ("kv/range", r#"{"key":"YQ==","limit":"5","sort_order":"DESCEND","keysOnly":true,"x":[[],{"a":null},1e3]}"#),
    ("kv/put", r#"{"key":"YQ","value":"\u0059Q==","lease":7}"#),
    (
        "kv/txn",
        r#"{"compare":[{"target":"MOD","mod_revision":0}],"success":[{"request_txn":{"failure":[{"requestPut":{"key":"YQ=="}},{}]}},{}]}"#,
    ),
    ("watch", r#"{"create_request":{"key":"YQ==","filters":["NOPUT",1]}}{}"#),
    ("auth/role/grant", r#"{"name":"a\"\\","perm":{"permType":"WRITE","key":"YQ=="}}"#),
    ("cluster/member/add", r#"{"peerURLs":["a","b"]}"#),
];

fn method(path: &str) -> prost_reflect::MethodDescriptor {
    descriptor(of_json(&format!("/v3/{path}")).unwrap())
}

fn end_of(text: &[u8], part_bytes: usize) -> Result<usize, String> {
    let mut scanner = Scanner::default();
    for (index, part) in text.chunks(part_bytes).enumerate() {
        if let Some(end) = scanner.scan(part).map_err(|status| status.message().to_owned())? {
            return Ok(index * part_bytes + end);
        }
    }
    Err("incomplete".to_owned())
}

/// Panics if the conversion needs too much memory.
fn convert(path: &str, text: &[u8]) -> Result<Bytes, String> {
    let kind = method(path).input();
    let end = end_of(text, 1 << 20);
    assert_eq!(end, end_of(text, 7));
    let text = &text[..end?];

    let (message, peak) = peak_of(|| to_message(kind, text.to_vec()));
    let values = text.iter().filter(|byte| matches!(byte, b'{' | b'[' | b',')).count();
    let limit = (64 << 10) + 5 * text.len() + STRUCTURE_BYTES_MAX.min(values << 11);
    assert!(peak <= limit, "{} bytes of JSON need {peak} bytes", text.len());
    message.map(|message| message.slice(HEADER_BYTES..)).map_err(|status| status.message().to_owned())
}

fn assert_same_json(kind: &MessageDescriptor, message: &Bytes) {
    let [by_fields, whole] = [write_message, write_decoded].map(|write| {
        let mut text = Vec::new();
        write(kind.clone(), message.clone(), &mut text).unwrap();
        text
    });
    assert!(by_fields == whole, "the conversion by fields differs");
}

/// The first byte of an input chooses the call.
#[test]
fn fuzz_json_gateway() {
    let examples: Vec<_> = (0..).zip(EXAMPLES).map(|(index, (_, text))| [&[index], text.as_bytes()].concat()).collect();
    let words = r#"{ } [ ] " \ , : 0, {}, [[[[[[[[]]]]]]]], {"":{"":0}}, "a":0, null -1e999 AAAA \n \ud800 {"request_put":{}},"#;
    let words: Vec<_> = words.split(' ').chain(["\x7f"]).map(str::as_bytes).collect();

    fuzz::run(&examples, &words, |input| {
        let Some((choice, text)) = input.split_first() else { return String::new() };
        let (path, _) = EXAMPLES[usize::from(*choice) % EXAMPLES.len()];
        match convert(path, text) {
            Ok(message) => {
                assert_same_json(&method(path).input(), &message);
                path.to_owned()
            }
            Err(refusal) => {
                assert!(refusal.len() < 1_000, "{refusal}");
                refusal
            }
        }
    });
}

#[test]
fn the_most_objects_and_lists_fit_the_limit() {
    let objects = r#"{"request_put":{"lease":1}},"#.repeat(TXN_STEPS_MAX - 1);
    let lists = "[0,0,0,0,0],".repeat(LISTS_MAX - 2);
    convert("kv/txn", format!(r#"{{"success":[{objects}{{}}],"x":[{lists}0]}}"#).as_bytes()).unwrap();
}

#[test]
fn a_long_string_of_the_wrong_type_is_not_quoted() {
    for (path, text) in [
        ("kv/range", r#"{"keys_only":"@"}"#),
        ("kv/txn", r#"{"success":[{"request_txn":{"compare":["@"]}}]}"#),
        ("cluster/member/add", r#"{"peerURLs":"@"}"#),
    ] {
        let refusal = convert(path, text.replace('@', &"\x7f".repeat(1 << 20)).as_bytes()).unwrap_err();
        assert!(refusal.contains("long string"), "{refusal}");
    }
}

#[test]
fn a_large_answer_needs_little_more_than_its_text() {
    let mut kvs = vec![KeyValue { key: "k".into(), version: 1, ..KeyValue::default() }; 20_000];
    kvs[1].value = vec![0; 2 * DECODED_BYTES_MAX].into();
    let answer = RangeResponse { header: Some(Default::default()), kvs, more: true, count: 20_001 };
    let message = Bytes::from(answer.encode_to_vec());
    let kind = method("kv/range").output();
    assert_same_json(&kind, &message);

    let mut text = Vec::new();
    let ((), peak) = peak_of(|| write_message(kind, message.clone(), &mut text).unwrap());
    assert!(peak <= 3 * text.len(), "{} bytes of JSON need {peak} bytes", text.len());
}
