//! The memory that the readers need.

use std::io::{Cursor, Read};

use understudy_testkit::fuzz;
use understudy_testkit::heap::{Counting, peak_of};

use super::tests::{gzip, parser, utf16, warnings, zstd};
use super::*;
use crate::data::file::unpack;

#[global_allocator]
static ALLOCATOR: Counting = Counting;

/// Inputs that unpack to more take too long.
const TEXT_BYTES_MAX: usize = 4 << 20;

/// Reads all records without keeping them. Panics if that needs too much memory for a record of `record_bytes`.
fn read(format: Format, bytes: &[u8], record_bytes: usize) -> Result<(), String> {
    let raw = Cursor::new(bytes.to_vec());
    let (outcome, peak) = peak_of(|| {
        let mut parser = parser(format, raw)?;
        while parser.next()?.is_some() {}
        parser.verify()
    });
    assert!(peak <= (2 << 20) + 12 * record_bytes, "{record_bytes} bytes need {peak} bytes");
    outcome.map_err(|error| error.to_string())
}

fn unpacked_bytes(input: &[u8]) -> usize {
    let mut text = Vec::new();
    if let Ok(unpacked) = unpack(Box::new(Cursor::new(input.to_vec()))) {
        // The text before any damage counts.
        unpacked.content.take(TEXT_BYTES_MAX as u64).read_to_end(&mut text).ok();
    }
    text.len()
}

#[test]
fn fuzz_load_readers() {
    let texts = [
        "{\"key\":\"a\",\"value\":{\"b\":[1,null]},\"ttl_ms\":5}\n{\"key_base64\":\"/w==\",\"value\":\"\\u00e9\"}\n",
        r#"[{"key":1,"value":"b"},{"key":"c","value":[]}]["a",null,"b",null]"#,
        r#"{"header":{"revision":1},"kvs":[{"key":"YQ==","value":"Yg==","lease":7}],"more":true}"#,
        r#"{"dump_format":1,"position":{"timeline":1,"lsn":1},"time":""}{"key":"a","value":""}{"records":1,"crc32c":"1"}"#,
        "sep=;\r\nid;Key;Value\r\n1;a;\"b\"\"\r\nc\"\r\n",
        "# note\nkey, value_base64\na, YQ==\n\u{feff}value,key,x\nb,c,d\n",
        "Package: a\nVersion: 1\nDescription: b\n c\n\n# note\nPackage: d\n",
    ];
    let mut examples = texts.map(Vec::from).to_vec();
    examples.extend([gzip(texts[0].as_bytes()), zstd(texts[4].as_bytes()), utf16(texts[5], u16::to_le_bytes)]);
    let words = "{|}|[|]|\"|\\|,|:|;| |\t|\n|\r|#|\0|\x7f|é|\u{feff}|1|null|[],|\"kvs\":[|key,value\n|Package: ";
    let words: Vec<_> = words.split('|').map(str::as_bytes).collect();

    fuzz::run(&examples, &words, |input| {
        let text_bytes = unpacked_bytes(input);
        if text_bytes == TEXT_BYTES_MAX {
            return String::new();
        }
        let format =
            [Format::Jsonl, Format::Csv, Format::Deb822].get(input.len() % 12).copied().unwrap_or(Format::Auto);
        let refusal = read(format, input, text_bytes).err().unwrap_or_default();
        assert!(refusal.len() < 2_000, "{refusal}");
        refusal
    });
}

#[test]
fn memory_does_not_grow_with_the_number_of_records() {
    for (header, record) in [("[", r#"{"key":"a","value":"@"},"#), ("key,value\n", "a,@\n"), ("", "Package: @\n\n")] {
        let record = record.replace('@', &"x".repeat(1_000));
        let text = [header, &record.repeat(4_000), if header == "[" { "]" } else { "" }].concat();
        assert_eq!(read(Format::Auto, text.as_bytes(), record.len()), Ok(()));
    }
}

#[test]
fn a_long_string_in_the_header_of_a_dump_is_not_quoted() {
    let text = format!(r#"{{"dump_format":"{}"}}"#, "\x7f".repeat(1 << 20));
    let refusal = read(Format::Auto, text.as_bytes(), text.len()).unwrap_err();
    assert!(refusal.contains("the dump is damaged"), "{refusal}");
}

#[test]
fn joined_tables_cause_a_limited_number_of_warnings() {
    let tables: Vec<_> = (0..1_000).map(|index| format!("\u{feff}key,value,c{index}\n")).collect();
    let warnings = warnings(&tables.concat());
    assert_eq!(warnings.len(), 101);
    assert!(warnings[100].ends_with("are left out"), "{warnings:?}");
}
