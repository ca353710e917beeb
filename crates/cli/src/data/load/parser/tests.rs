//! Tests what all formats have in common: encodings, line ends, compression and streaming.

use std::io::{self, Cursor, Read, Write};

use proptest::prelude::*;

use super::*;

pub fn parser(format: Format, raw: impl Read + 'static) -> Result<Parser, LoadError> {
    Parser::new(format, Encodings::default(), Input::open(Box::new(raw), "input".into())?)
}

/// The records or the error, and the warnings.
type Outcome = (Result<Vec<ParsedRecord>, String>, Vec<String>);

fn parse_from(format: Format, raw: impl Read + 'static) -> Outcome {
    let mut parser = match parser(format, raw) {
        Ok(parser) => parser,
        Err(error) => return (Err(error.to_string()), Vec::new()),
    };
    let records: Result<_, _> = std::iter::from_fn(|| parser.next().transpose()).collect();
    (records.map_err(|error| error.to_string()), parser.take_warnings().collect())
}

/// Returns one byte per read, as a slow pipe may.
struct Trickle(Cursor<Vec<u8>>);

impl Read for Trickle {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        (&mut self.0).take(1).read(buffer)
    }
}

/// Parses `bytes`. For a short input it also checks that the sizes of the reads do not matter.
pub fn parse(format: Format, bytes: &[u8]) -> Outcome {
    let outcome = parse_from(format, Cursor::new(bytes.to_vec()));
    if bytes.len() < 4096 {
        assert_eq!(parse_from(format, Trickle(Cursor::new(bytes.to_vec()))), outcome);
    }
    outcome
}

/// The records as `key=value`.
pub fn pairs(bytes: impl AsRef<[u8]>) -> Vec<String> {
    pairs_in(Format::Auto, bytes)
}

pub fn pairs_in(format: Format, bytes: impl AsRef<[u8]>) -> Vec<String> {
    let records = parse(format, bytes.as_ref()).0.expect("records");
    let pair = |record: &ParsedRecord| {
        String::from_utf8_lossy(&[&record.key[..], b"=", &record.value[..]].concat()).into_owned()
    };
    records.iter().map(pair).collect()
}

pub fn refusal(bytes: impl AsRef<[u8]>) -> String {
    parse(Format::Auto, bytes.as_ref()).0.expect_err("a refusal")
}

pub fn warnings(text: &str) -> Vec<String> {
    let (records, warnings) = parse(Format::Auto, text.as_bytes());
    records.expect("records");
    warnings
}

pub fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(bytes).expect("memory");
    encoder.finish().expect("memory")
}

pub fn zstd(bytes: &[u8]) -> Vec<u8> {
    zstd::encode_all(bytes, 1).expect("memory")
}

pub fn utf16(text: &str, bytes_of: fn(u16) -> [u8; 2]) -> Vec<u8> {
    text.encode_utf16().flat_map(bytes_of).collect()
}

#[test]
fn every_format_is_read_in_every_encoding_with_any_line_ends_and_compression() {
    for text in [
        "{\"key\":\"grün\",\"value\":\"🌲\"}\n{\"key\":\"b\",\"value\":2}\n",
        "\n[\n  {\n    \"key\": \"grün\",\n    \"value\": \"🌲\"\n  },\n  {\"key\": \"b\", \"value\": 2}\n]\n",
        "{\"kvs\":[{\"key\":\"Z3LDvG4=\",\"value\":\"8J+Msg==\"},\n{\"key\":\"Yg==\",\"value\":\"Mg==\"}]}",
        "sep=;\nKey;Value\ngrün;🌲\n\nb;2\n",
        "key\tvalue\ngrün\t🌲\nb\t2",
    ] {
        for (mark, end) in [("", "\n"), ("\u{feff}", "\r\n"), ("", "\r")] {
            let text = format!("{mark}{}", text.replace('\n', end));
            for bytes in [utf16(&text, u16::to_le_bytes), utf16(&text, u16::to_be_bytes), text.clone().into_bytes()] {
                let (first, second) = bytes.split_at(7);
                let skippable_frame = b"\x50\x2a\x4d\x18\0\0\0\0".to_vec();
                let members = [gzip(first), gzip(b""), gzip(second)].concat();
                let frames = [skippable_frame, zstd(first), zstd(second)].concat();
                for packed in [&bytes, &gzip(&bytes), &members, &zstd(&bytes), &frames] {
                    assert_eq!(pairs(packed), ["grün=🌲", "b=2"], "{text:?}");
                }
            }
        }
    }
}

#[test]
fn files_with_byte_order_marks_may_be_joined() {
    for text in ["\u{feff}{\"key\":\"a\",\"value\":\"1\"}\r\n", "\u{feff}key,value\r\na,1\r\n"] {
        assert_eq!(pairs(text.repeat(2)), ["a=1", "a=1"]);
        assert_eq!(pairs(utf16(&text.repeat(2), u16::to_le_bytes)), ["a=1", "a=1"]);
    }
}

#[test]
fn an_input_may_have_no_records() {
    for text in ["", "\u{feff}", " \r\n\t", "# nothing\n", "[]", "key,value", "{\"header\":{\"revision\":1}}"] {
        for bytes in [text.as_bytes(), &gzip(text.as_bytes()), &utf16(&format!("\u{feff}{text}"), u16::to_le_bytes)] {
            assert!(pairs(bytes).is_empty(), "{text:?}");
        }
    }
}

#[test]
fn text_in_another_encoding_is_refused_with_its_line() {
    for text in [
        &b"{\"key\":\"a\",\"value\":\"\"}\r\n\r\n{\"key\":\"caf\xe9\",\"value\":\"\"}"[..],
        b"[{\r\"key\":\"a\",\r\"value\":[\"caf\xe9\"]}]",
        b"\n\n{\"caf\xe9\":1}",
        b"key,value\na,\"one\ncaf\xe9\"\n",
    ] {
        let error = refusal(text);
        assert!(error.starts_with("input, line 3: the text is not UTF-8 (byte 0xE9)"), "{error}");
    }
}

#[test]
fn damaged_utf16_is_refused_with_its_line() {
    let start = utf16("\u{feff}key,value\na,\u{fffd}\nb,", u16::to_le_bytes);
    assert_eq!(pairs(&start), ["a=\u{fffd}", "b="]);
    for damage in [&b"x"[..], b"\x3c\xd8", b"\x3c\xd8x\0\n\0", b"\x32\xdf\n\0"] {
        let error = refusal([&start[..], damage].concat());
        assert!(error.starts_with("input, line 3: the UTF-16 text has an incomplete character"), "{error}");
    }
}

#[test]
fn compressed_data_that_was_cut_off_is_refused() {
    let text = b"key,value\na,1\nb,2\n";
    for packed in [gzip(text), zstd(text)] {
        for length in 4..packed.len() {
            let error = parse_from(Format::Auto, Cursor::new(packed[..length].to_vec())).0.expect_err("a refusal");
            assert!(error.contains("data is incomplete"), "{length}: {error}");
        }
    }
}

/// Fails where a pipe would wait for its writer.
struct Waits;

impl Read for Waits {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        Err(io::ErrorKind::WouldBlock.into())
    }
}

#[test]
fn a_record_is_returned_before_anything_after_it_is_read() {
    for text in [
        "{\"key\":\"a\",\"value\":1}",
        "[{\"key\":\"a\",\"value\":1}",
        "{\"header\":{},\"kvs\":[{\"key\":\"YQ==\",\"value\":\"MQ==\"}",
        "key,value\na,1\n",
        "Package: a\n\n",
    ] {
        let mut parser = parser(Format::Auto, text.as_bytes().chain(Waits)).expect(text);
        assert!(parser.next().expect(text).is_some());
        assert!(matches!(parser.next(), Err(LoadError::Io { .. })), "{text}");
    }
}

#[test]
fn an_endless_record_is_refused_at_the_limit() {
    for start in ["{\"key\":\"a\",\"value\":\"", "key,value\na,\"", "Package: a\nVersion: "] {
        let error = parse_from(Format::Auto, start.as_bytes().chain(io::repeat(b'x'))).0.expect_err("a limit");
        assert!(error.contains("the record has more than 33554432 bytes"), "{error}");
    }
}

proptest! {
    #[test]
    fn any_input_has_a_result_that_does_not_depend_on_the_sizes_of_reads(
        parts in prop::collection::vec(prop::sample::select(vec![
            "{", "}", "[", "]", "\"", "\\", ",", ":", ";", " ", "\t", "\n", "\r", "#", "\0", "é", "\u{feff}", "1", "null",
            "\"key\":", "\"value\":", "\"kvs\":[", "key,value\n", "sep=", "Package: ",
        ]), 0..24),
    ) {
        let text = Cursor::new(parts.concat().into_bytes());
        prop_assert_eq!(parse_from(Format::Auto, Trickle(text.clone())), parse_from(Format::Auto, text));
    }
}
