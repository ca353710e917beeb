//! Tests the exports of psql and Consul.

use std::io::Cursor;
use std::time::Duration;

use super::tests::{pairs, parse, refusal, warnings};
use super::*;
use crate::data::load::encoding::Encoding;

/// The value of the first record.
fn value(format: Format, value_encoding: Option<Encoding>, text: &str) -> Result<Vec<u8>, LoadError> {
    let input = Input::open(Box::new(Cursor::new(text.to_owned())), "input".into())?;
    let mut parser = Parser::new(format, Encodings { key_encoding: None, value_encoding }, input)?;
    Ok(parser.next()?.expect("a record").value)
}

#[test]
fn the_text_format_of_psql_is_decoded_if_it_is_named_and_else_refused() {
    for (cell, decoded, as_csv) in [
        (r"a\nb\tc\r\b\f\v", "a\nb\tc\r\x08\x0c\x0b", r"a\nb\tc\r\b\f\v"),
        (r"D:\\new", r"D:\new", r"D:\\new"),
        (r"\\N", r"\N", r"\\N"),
        ("\"é\"", "\"é\"", "é"),
    ] {
        let table = format!("key\tvalue\nk\t{cell}\n");
        for text in [&table, &format!("k\t{cell}\r\n"), &format!("value|id|key\n{cell}|1\\|2|k\n")] {
            assert_eq!(value(Format::Psql, None, text).unwrap(), decoded.as_bytes(), "{text}");
        }
        assert_eq!(value(Format::Csv, None, &table).unwrap(), as_csv.as_bytes());
        assert!(refusal(&table).contains("--format psql"), "{cell}");
    }
    for text in ["k\tv\n", "key\tvalue\nk\t\\N\n", "key|value\n", "key\tvalue\nk\t\"a\" b\n", "key\tvalue\nk\t\"a\n"] {
        assert!(refusal(text).contains("--format psql"), "{text}");
    }
}

#[test]
fn what_psql_does_not_write_is_refused() {
    for text in ["k\tv\\\n", "k\tC:\\Users\n", "1\tk\t\n", "k,v\n", "PGCOPY\n\0"] {
        value(Format::Psql, None, text).expect_err(text);
    }
}

#[test]
fn the_rows_of_psql_are_data() {
    for (format, text, expected) in [
        (Format::Psql, "k\tid,key,value\n", ("k", "id,key,value")),
        (Format::Psql, " \t \n", (" ", " ")),
        (Format::Psql, "key\tvalue\n\u{feff}k\tv\n", ("\u{feff}k", "v")),
        (Format::PsqlCsv, "key,value\n\u{feff}k,v\n", ("\u{feff}k", "v")),
        (Format::PsqlCsv, "k,\"id,key,value\"\n", ("k", "id,key,value")),
        (Format::PsqlCsv, "k,id;key;value\n", ("k", "id;key;value")),
        (Format::PsqlCsv, "key, value\nk, v\n", ("k", " v")),
    ] {
        let [record] = &parse(format, text.as_bytes()).0.expect(text)[..] else { panic!("{text}") };
        assert_eq!((&record.key[..], &record.value[..]), (expected.0.as_bytes(), expected.1.as_bytes()));
    }
}

#[test]
fn the_rules_of_a_named_format_are_checked() {
    for (format, text) in [
        (Format::Psql, "key\tvalue\nk\tv\t\n"),
        (Format::PsqlCsv, "key,value,ttl_ms\nk,v\n"),
        (Format::PsqlCsv, "k,a\"b\n"),
        (Format::PsqlCsv, "k,\"a\" \n"),
        (Format::Csv, "key,value\n\u{feff}k,v\n"),
    ] {
        value(format, None, text).expect_err(text);
    }
}

#[test]
fn binary_columns_are_decoded_in_each_encoding() {
    for (encoding, cell) in [
        (Encoding::Bytea, r"\x005cff41"),
        (Encoding::Bytea, r"\000\\\377A"),
        (Encoding::Hex, "005CFF41"),
        (Encoding::Base64, "AFz/\nQQ=="),
    ] {
        let csv = format!("key,value\nk,\"{cell}\"\n");
        let text = format!("key\tvalue\nk\t{}\n", cell.replace('\\', r"\\").replace('\n', r"\n"));
        for (format, table) in [(Format::Auto, &csv), (Format::PsqlCsv, &csv), (Format::Psql, &text)] {
            assert_eq!(value(format, Some(encoding), table).unwrap(), b"\0\\\xffA", "{table}");
            assert_eq!(value(format, Some(Encoding::Text), table).unwrap(), cell.as_bytes());
            let is_refused =
                value(format, None, table).is_err_and(|error| error.to_string().contains("--value-encoding bytea"));
            assert_eq!(is_refused, encoding == Encoding::Bytea);
        }
    }
    for cell in [r"\x0", r"\x+1", r"\400", r"a\"] {
        value(Format::PsqlCsv, Some(Encoding::Bytea), &format!("k,{cell}\n")).expect_err(cell);
    }
    assert_eq!(pairs("key,value_base64\nk,\"YWJj\nZA==\"\n"), ["k=abcd"]);
}

#[test]
fn base64_is_decoded_once_if_both_the_format_and_the_flag_name_it() {
    for text in [
        r#"[{"key":"a","flags":0,"value":"NTQzMg=="}]"#,
        r#"[{"key":"a","value":"NTQzMg=="}]"#,
        r#"{"header":{"revision":1},"kvs":[{"key":"YQ==","value":"NTQzMg=="}]}"#,
        "key,value_base64\na,NTQzMg==\n",
    ] {
        assert_eq!(value(Format::Auto, Some(Encoding::Base64), text).unwrap(), b"5432", "{text}");
    }
}

#[test]
fn a_ttl_is_loaded_from_a_table() {
    let ttls = |format| {
        let records = parse(format, b"key,value,ttl_ms\na,1,2000\nb,2,\n").0.unwrap();
        records.iter().map(|record| record.ttl).collect::<Vec<_>>()
    };
    assert_eq!(ttls(Format::PsqlCsv), [Some(Duration::from_secs(2)), None]);
    assert_eq!(ttls(Format::Auto), [Some(Duration::from_secs(2)), None]);
}

#[test]
fn an_export_of_consul_is_decoded() {
    let export = r#"[{"key":"a","flags":7,"value":"b24="}, {"Key":"b/","Flags":0,"Value":null,"LockIndex":0}]"#;
    assert_eq!(pairs(export), ["a=on", "b/="]);
    assert_eq!(parse(Format::Consul, export.as_bytes()).1, ["input, line 1: Consul's field flags is not loaded"]);
    assert!(refusal(r#"{"key":"a","flags":0,"value":"o n"}"#).contains("not base64"));

    let without_flags = r#"[{"key":"a","value":"b24="}]"#;
    assert_eq!(pairs(without_flags), ["a=b24="]);
    assert!(warnings(without_flags)[0].contains("--value-encoding base64"));
    assert_eq!(value(Format::Consul, None, without_flags).unwrap(), b"on");
}
