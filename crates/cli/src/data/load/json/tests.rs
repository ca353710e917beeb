use proptest::prelude::*;

use crate::data::dump::format::{Record, Trailer};
use crate::data::load::args::Format;
use crate::data::load::parser::tests::{pairs, parse, refusal, warnings};

const HEADER: &str =
    "{\"dump_format\":1,\"system_id\":null,\"position\":{\"timeline\":1,\"lsn\":9},\"time\":\"\",\"added_later\":0}\n";

type Pairs = Vec<(Vec<u8>, Vec<u8>)>;

fn dump(pairs: &Pairs) -> Vec<u8> {
    let mut text = HEADER.as_bytes().to_vec();
    for (key, value) in pairs {
        serde_json::to_writer(&mut text, &Record::new(key, value)).expect("json");
        text.push(b'\n');
    }
    let mut trailer = Trailer::default();
    trailer.add(pairs.len() as u64, &text);
    text.extend(serde_json::to_vec(&trailer).expect("json"));
    text.push(b'\n');
    text
}

fn load(text: &[u8]) -> Result<Pairs, String> {
    Ok(parse(Format::Auto, text).0?.into_iter().map(|record| (record.key, record.value)).collect())
}

fn some_pairs() -> impl Strategy<Value = Pairs> {
    let bytes = || prop_oneof![prop::collection::vec(any::<u8>(), 0..8), "(?s).{0,8}".prop_map(String::into_bytes)];
    prop::collection::vec((bytes(), bytes()), 0..5)
}

proptest! {
    #[test]
    fn a_dump_keeps_all_bytes(pairs in some_pairs()) {
        prop_assert_eq!(load(&dump(&pairs)), Ok(pairs));
    }

    #[test]
    fn a_dump_that_was_cut_off_or_changed_is_refused(pairs in some_pairs(), at: prop::sample::Index, flip in 1..=u8::MAX) {
        let whole = dump(&pairs);
        let at = at.index(whole.len() - 1);
        // Without its first line, nothing is left.
        prop_assert!(load(&whole[..at]).is_err() || at == 0);
        let mut changed = whole.clone();
        changed[at] ^= flip;
        // Any whitespace may separate the objects.
        if whole[at] == b'\n' && changed[at].is_ascii_whitespace() {
            prop_assert_eq!(load(&changed), Ok(pairs));
        } else {
            prop_assert!(load(&changed).is_err(), "{}", String::from_utf8_lossy(&changed));
        }
    }
}

#[test]
fn dumps_may_be_joined_indented_and_have_other_line_endings() {
    let pairs = vec![(b"a".to_vec(), b" \r\n".to_vec()), (b"\xff".to_vec(), Vec::new())];
    let text = String::from_utf8(dump(&pairs)).expect("text");
    for text in [text.replace('\n', "\r\n"), text.replace('\n', "\r"), text.replace(",\"", ",\n  \"")] {
        assert_eq!(load(text.repeat(2).as_bytes()), Ok([pairs.clone(), pairs.clone()].concat()));
    }
}

#[test]
fn a_refused_dump_says_why() {
    let text = String::from_utf8(dump(&vec![(b"a".to_vec(), b"1".to_vec()); 3])).expect("text");
    let line = "{\"key\":\"a\",\"value\":\"1\"}\n";
    for (text, hint) in [
        (text.replace("t\":1", "t\":2"), "line 1: the dump has format 2; load it with a newer version"),
        (text.replacen(line, "", 1), "line 4: the dump was changed or damaged: it has 2 records instead of 3"),
        (text.replacen("\"1\"", "\"2\"", 1), "line 5: the dump was changed or damaged: its checksum"),
        (text[..text.rfind("{").expect("the last line")].to_owned(), "line 4: the dump is incomplete"),
        (HEADER.to_owned(), "line 1: the dump is incomplete"),
        (format!("{HEADER}{line}{text}"), "line 3: the dump is incomplete"),
        (text.replace(HEADER, ""), "line 4: this is a dump without its first line"),
    ] {
        let error = refusal(text);
        assert!(error.contains(hint), "{error}");
    }
}

#[test]
fn records_are_read_in_any_layout() {
    for text in [
        "{\"key\":\"a\",\"value\":\"1\"}\n\n {\"value_base64\":\"w7w=\",\"key\":\"b\"} \n",
        r#"{"key":"a","value":"1"}{"key":"b","value":"\u00fc"}"#,
        r#"[{"key":"a","value":"1"}] [] [ {"Key" : "b", "VALUE" : "ü",}, ]"#,
        r#"{"key":"a","value":"1","version":{"lsn":7,"timeline":1}} {"key_base64":"Yg==","value":"ü","version":{}}"#,
        r#"{"key":"a","key_base64":null,"value":"1"} {"key":null,"key_base64":"Yg==","value":null,"value_base64":"w7w="}"#,
    ] {
        assert_eq!(pairs(text), ["a=1", "b=ü"], "{text}");
    }
}

#[test]
fn a_value_that_is_not_a_string_is_stored_as_its_json_text() {
    for value in ["0", "-1.50", "1E400", "123456789012345678901234567890.000000000000000000001", "true", "null", "[]"] {
        assert_eq!(pairs(format!("{{\"key\": 7, \"value\": {value} }}")), [format!("7={value}")]);
    }
    let text = r#"{"key": "k", "value": {
        "z": [1.0, "a ]} \" \\", "\u00e9 "],
        "kvs": [ ]
    }}"#;
    assert_eq!(pairs(text), [r#"k={"z":[1.0,"a ]} \" \\","\u00e9 "],"kvs":[]}"#]);
    let deep = format!("{}{}", "[".repeat(100_000), "]".repeat(100_000));
    assert_eq!(pairs(format!("{{\"key\":\"k\",\"value\":{deep}}}")), [format!("k={deep}")]);
}

#[test]
fn the_output_of_etcdctl_is_decoded() {
    let header = r#""header":{"cluster_id":14841639068965178418,"revision":9}"#;
    let kvs = r#""kvs":[{"key":"/w==","create_revision":2,"mod_revision":9,"version":3,"value":"AAo="}]"#;
    let pair = (vec![0xff], b"\0\n".to_vec());
    let text = format!("{{{header},{kvs},\"count\":1}}\n{{{header}}}\n[{{{kvs},{header}}}]");
    assert_eq!(load(text.as_bytes()), Ok(vec![pair.clone(), pair]));
    assert!(warnings(&text).is_empty());

    let with_empty_values = r#"{"kvs":[{"key":"YQ=="},{"key":"Yg==","value":"MQ=="},{"key":"Yw=="}]}"#;
    assert_eq!(pairs(with_empty_values), ["a=", "b=1", "c="]);
}

#[test]
fn an_invalid_record_is_reported_with_its_line() {
    for (text, hint) in [
        (r#"{"key":"a"}"#, "missing field `value`"),
        (r#"{"key":null,"value":1}"#, "missing field `key`"),
        (r#"{"key":["a"],"value":1}"#, "neither a string nor a number"),
        (r#"{"key":"a","value":"b","ttl":1}"#, "unknown field `ttl`"),
        (r#"{"key":"a","value":"b","value":"c"}"#, "duplicate field `value`"),
        (r#"{"key":"a","value":"b","value_base64":"Yg=="}"#, "both `value` and `value_base64`"),
        (r#"{"key":"a","value_base64":"b"}"#, "value_base64 is not base64"),
        (r#"{"key":"a","value":NaN}"#, "NaN is not valid"),
        ("{\"key\":\"a\",\"value\":[1\n  2]}", "[1 2] is not valid"),
        (r#"{"key":"a","value":"C:\Users"}"#, "invalid escape"),
        (r#"{'key':'a'}"#, "expected a name in double quotes at column 2"),
        (r#"{"key":"a""#, "the input is incomplete"),
        ("{\"key\":\"a\n\"}", "expected a closing quote at column 10"),
        ("{\"key\":\"a\"\n{", "expected `,` or `}` in line 3 at column 1"),
        ("nonsense", "expected {\"key\""),
        (r#"[{"key":"a","value":1}"#, "it ends where `,` or `]` is expected"),
        (r#"[{"key":"a","value":1},{"key":"b"}]"#, "in the record at column 24: missing field `value`"),
        (r#"{"kvs":[{"key":"a!"}]}"#, "the key is not base64"),
        (r#"{"kvs":[{"key":"YQ==","value":"MQ=="}]"#, "the input is incomplete"),
        (r#"{"header":{"revision":1},"members":[]}"#, "expected the output of `etcdctl get -w json`"),
        (r#"{"key":"YQ==","mod_revision":2,"value":"Yg=="}"#, "a record of etcd without its list"),
    ] {
        let error = refusal(format!("{{\"key\":\"first\",\"value\":\"\"}}\r\n{text}"));
        assert!(error.starts_with("input, line 2: ") && error.contains(hint), "{error}");
    }
}
