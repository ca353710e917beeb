//! Says what an input in none of the formats probably is, and how to load its data.

use understudy_types::text::shown;

use super::args::Format;
use crate::data::file::kind::{self, CONVERT, FROM_POSTGRESQL, Next};
use crate::data::load::{csv, deb822};

/// Whether a first line belongs to a binary file, or to a known text format that is not loaded.
pub fn is_recognized(line: &[u8]) -> bool {
    let text = String::from_utf8_lossy(line);
    line.contains(&0) || kind_of_text(text.trim(), &text).is_some()
}

/// `head` is the start of an input from `line` on, which is its first line that is neither blank nor a comment.
pub fn cause(head: &[u8], line: u64, format: Format) -> String {
    if let Some((kind, Next::Unwrap(advice) | Next::Export(advice))) = kind::of(head) {
        return format!("it is {kind}; {advice}");
    }
    if head.contains(&0) {
        return "it is binary data, not JSON or CSV; to store a file as one value, use `put KEY --file`".into();
    }
    let text = String::from_utf8_lossy(head).replace("\r\n", "\n").replace('\r', "\n");
    let first = text.lines().next().unwrap_or_default();
    if let Some((kind, advice)) = kind_of_text(first.trim(), &text) {
        return format!("it looks like {kind}; {advice}");
    }
    let is_header = |text: &str| csv::dialect_of_header(text.as_bytes(), &csv::SEPARATORS).is_some();
    let is_json =
        |text: &str| text.starts_with("{\"") || text.starts_with("[{") || matches!(text.trim_end(), "{" | "[");
    let shown = shown(first);
    match (text.lines().position(is_header), text.lines().position(is_json), format) {
        (Some(0), _, Format::Jsonl | Format::Consul) | (_, Some(0), Format::Csv) => {
            "it has another format; leave out --format".to_owned()
        }
        (Some(0), _, _) => "the header does not have the separator of the line sep=; delete that line".to_owned(),
        (_, Some(above), _) => format!("the JSON begins in line {}; delete the lines above it", line + above as u64),
        (Some(above), _, _) => format!("the header is in line {}; delete the lines above it", line + above as u64),
        _ if csv::dialect_of_header(first.as_bytes(), b"|").is_some() => {
            "the separator | needs a first line sep=|, or --format psql or psql-csv if \\copy wrote the file".to_owned()
        }
        _ if is_yaml(first) => format!("it looks like YAML, or a Debian control file without Package; {CONVERT}"),
        _ if first.bytes().any(|byte| csv::SEPARATORS.contains(&byte)) => {
            let psql = if first.contains('\t') { "psql" } else { "psql-csv" };
            format!(
                "line {line} is \"{shown}\"; a table needs a header that names the columns key and value, or \
                 --format {psql} if psql wrote it without one"
            )
        }
        _ => format!(
            "line {line} is \"{shown}\"; expected JSON, a Debian control file, or a header such as key,value \
             (with commas, semicolons or tabs)"
        ),
    }
}

/// The name of a text format whose first line is `first`, and the advice.
fn kind_of_text(first: &str, text: &str) -> Option<(&'static str, &'static str)> {
    let upper = first.to_ascii_uppercase();
    let begins = |starts: &[&str]| starts.iter().any(|start| upper.starts_with(start));
    Some(if text.contains("-- PostgreSQL database") {
        ("a PostgreSQL dump", FROM_POSTGRESQL)
    } else if first == "--"
        || begins(&["-- ", "CREATE TABLE ", "INSERT INTO ", "BEGIN;", "BEGIN TRANSACTION", "PRAGMA "])
    {
        ("SQL", "export the table as CSV with the columns key and value")
    } else if first.split_whitespace().eq(["KEY", "VERSION", "BYTES", "VALUE"]) {
        ("the table of `understudy scan`, whose values are cut", "use `understudy scan -o json` or `understudy dump`")
    } else if begins(&["```"]) {
        ("Markdown", "delete the lines with ```")
    } else if begins(&["<"]) {
        ("XML or HTML, such as the error page of a download", CONVERT)
    } else if first.starts_with('[') && first.ends_with(']') && first[1..].starts_with(char::is_alphabetic) {
        ("TOML or INI", CONVERT)
    } else {
        return None;
    })
}

fn is_yaml(first: &str) -> bool {
    let is_field = deb822::split_field(first.as_bytes()).is_some() && (first.ends_with(':') || first.contains(": "));
    first == "---"
        || first.starts_with("- ")
        || (is_field && !first.split(':').next().unwrap_or_default().contains([',', ';']))
}

#[cfg(test)]
mod tests {
    use crate::data::load::args::Format;
    use crate::data::load::parser::tests::{gzip, parse, refusal};

    #[test]
    fn a_binary_file_is_refused_with_its_kind() {
        let tar = [b"t.csv".as_slice(), &[0; 252], b"ustar", &[0; 250], b"id,key,value\n1,a,b\n"].concat();
        let snapshot = [[0; 16].as_slice(), b"\xed\xda\x0c\xed\x02\0\0\0"].concat();
        for (bytes, hint) in [
            (&b"\xd0\xcf\x11\xe0\0"[..], "save the sheet as CSV"),
            (b"\xfd7zXZ\0\0", "xz -dc"),
            (b"PGDMP\x01\x0e\0", "PostgreSQL dump"),
            (&snapshot, "etcd snapshot"),
            (&gzip(&tar), "tar archive"),
            (&gzip(&gzip(b"{}")), "compressed twice"),
            (b"\xff\xfe\0\0{\0\0\0", "UTF-32"),
            (b"\x7fELF\x02\x01\x01\0", "binary data"),
        ] {
            for format in [Format::Auto, Format::Jsonl, Format::Csv] {
                let error = parse(format, bytes).0.expect_err(hint);
                assert!(error.starts_with("cannot load input: it is ") && error.contains(hint), "{error}");
            }
        }
    }

    #[test]
    fn a_text_is_refused_with_the_likely_cause() {
        for (text, hint) in [
            ("--\n-- PostgreSQL database dump\n--\nCOPY t (id, key, value, at) FROM stdin;\n", "PostgreSQL dump"),
            ("INSERT INTO t (id, key, value, at) VALUES (1, 'a', 'b', 2);\n", "SQL"),
            ("KEY  VERSION       BYTES  VALUE\na    0/010000A0@2      1  b\n", "scan -o json"),
            ("<!DOCTYPE html>\n", "HTML"),
            ("[server]\nport = 1\n", "TOML"),
            ("[node]\nport = 1\n", "TOML"),
            ("colors:\n  - red\n", "YAML"),
            ("```json\n{\"key\":\"a\",\"value\":\"b\"}\n```\n", "Markdown"),
            ("// exported\n[\n]\n", "the JSON begins in line 2"),
            ("# exported\n{\"key\":\"a\",\"value\":\"b\"}\n", "the JSON begins in line 2"),
            ("\r\ncolor;red\r\n\r\nkey;value\r\n", "the header is in line 4"),
            ("sep=;\nkey,value\n", "sep="),
            ("color:1,red\ncolor:2,blue\n", "line 1 is \"color:1,red\"; a table needs a header"),
            ("id;name\n1;red\n", "names the columns key and value"),
            ("color\nred\n", "line 1 is \"color\"; expected JSON"),
        ] {
            let error = refusal(text);
            assert!(error.starts_with("cannot load input: ") && error.contains(hint), "{error}");
        }
    }

    #[test]
    fn a_wrong_format_flag_is_named() {
        for (format, text) in [(Format::Jsonl, "key,value\n"), (Format::Csv, "{\"key\":\"a\",\"value\":\"b\"}\n")] {
            assert!(parse(format, text.as_bytes()).0.expect_err(text).ends_with("leave out --format"));
        }
    }
}
