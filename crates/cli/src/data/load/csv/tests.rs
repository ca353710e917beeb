use proptest::prelude::*;

use crate::data::load::args::Format;
use crate::data::load::parser::tests::{pairs, pairs_in, refusal, warnings};

#[test]
fn a_table_is_read_as_spreadsheets_and_people_write_it() {
    for text in [
        "key,value\na,x y\nb,\n",
        "KEY ;Value \na;x y\nb;",
        "\"key\"\t\"value\"\n\"a\"\t\"x y\"\n\"b\"\t\"\"\n",
        "value,key\nx y,a\n,b\n",
        "key, value\na, \"x y\" \nb, \n",
        "key,value,\na,x y,\nb,,\n",
        "# exported\n,\n\nkey,value\n\na,x y\n,\n  \n\"\",\"\"\r\nb,\r,,\n",
        "sep=|\nkey|value\na|x y\nb|\n",
        "\"SEP=;\"\nkey;value\na;x y\nb;\n",
        "key,value_base64\na,eCB5\nb,\n",
        "key,value\n\u{feff}value_base64,key\neCB5,a\n\u{feff}Key,Value\nb,\n",
    ] {
        assert_eq!(pairs(text), ["a=x y", "b="], "{text:?}");
        assert!(warnings(text).is_empty(), "{text:?}");
    }
}

#[test]
fn cells_are_stored_as_they_are() {
    let text = "key;value\n007; 1,50 \n#b;{\"a\":\"\\n\"}\nc;\"x;\"\"y\"\"\r\nz\"\n";
    assert_eq!(pairs(text), ["007= 1,50 ", "#b={\"a\":\"\\n\"}", "c=x;\"y\"\r\nz"]);
}

#[test]
fn what_may_be_unintended_is_loaded_with_a_warning() {
    for (text, loaded, warning) in [
        (",key,value,note\n0,a,1,x\n", "a=1", "line 1: these columns are not loaded: \"\", \"note\""),
        ("#,key,value\n1,a,1\n", "a=1", "line 1: these columns are not loaded: \"#\""),
        ("key,value\n#a,1\n", "#a=1", "line 2: rows below the header that begin with # are loaded as records"),
    ] {
        assert_eq!(pairs(text), [loaded]);
        assert_eq!(warnings(text), [format!("input, {warning}")]);
    }
}

#[test]
fn an_ambiguous_row_is_refused_with_its_line() {
    for (row, hint) in [
        ("b,1,5", "the row has 3 cells, but the header has 2"),
        ("b,2\0\0\0", "the file may be damaged"),
        ("b;1", "the row has only 1 of 2 cells"),
        ("b,\"open\nc,3", "a quote is never closed"),
        ("b,\"open\nc,\"3\"", "text follows a closing quote"),
        ("b,\"x\" \"y\"", "text follows a closing quote"),
        (&",".repeat(20_000), "more than 16384 cells"),
    ] {
        for end in ["\n", "\r\n", "\r"] {
            let error = refusal(format!("key,value\na,\"two\nlines\"\n\n{row}\n").replace('\n', end));
            assert!(error.starts_with("input, line 5: ") && error.contains(hint), "{error}");
        }
    }
    assert!(refusal("key,value,note\na,Smith, John,\n").contains("the row has 4 cells"));
    assert!(refusal("key,value,Value\n").contains("several columns for the value"));
}

#[test]
fn a_title_is_skipped_but_never_a_row() {
    for title in ["Colors\n\n", "Colors,\n,\n", "Colors, by name\r\nDate: today\r\n", "\"a,b\",\"\"\n\n"] {
        let text = format!("{title}key,value\na,1\n");
        assert_eq!(pairs(&text), ["a=1"]);
        assert_eq!(warnings(&text), ["input, line 1: the title above the header in line 3 is not loaded"]);
    }
    for text in ["b,2\nkey,value\n", "b, 2\nkey, value\n", "table: |\n  key,value\n", "columns\tid,key,value\n"] {
        assert!(refusal(text).starts_with("cannot load"), "{text}");
    }
}

proptest! {
    #[test]
    fn a_written_table_is_read_back(
        rows in prop::collection::vec(("k[a,;\t\"\r\n é#]{0,6}", "[a,;\t\"\r\n é\\\\]{0,6}"), 0..6),
        separator in prop::sample::select(super::SEPARATORS.to_vec()),
    ) {
        let mut writer = csv::WriterBuilder::new().delimiter(separator).from_writer(Vec::new());
        writer.write_record(["key", "value"]).expect("memory");
        rows.iter().try_for_each(|(key, value)| writer.write_record([key, value])).expect("memory");
        let expected: Vec<String> = rows.iter().map(|(key, value)| format!("{key}={value}")).collect();
        prop_assert_eq!(pairs_in(Format::Csv, writer.into_inner().expect("memory")), expected);
    }
}
