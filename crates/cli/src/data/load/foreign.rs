//! Refuses an input that is in none of the formats.

use understudy_types::text::shown;

use crate::data::file::is_etcd_snapshot;

/// Whether a line above a header shows that the input is no table: an archive or SQL may contain what looks like a header.
pub fn is_no_title(line: &[u8]) -> bool {
    let upper = line.trim_ascii().to_ascii_uppercase();
    let starts: [&[u8]; 6] = [b"-- ", b"CREATE TABLE ", b"INSERT INTO ", b"BEGIN;", b"BEGIN TRANSACTION", b"PRAGMA "];
    line.contains(&0) || upper == b"--" || starts.iter().any(|start| upper.starts_with(start))
}

/// `head` is the start of an input from `line` on, which is its first line that is neither blank nor a comment.
pub fn cause(head: &[u8], line: u64) -> String {
    if is_etcd_snapshot(head) {
        return "it is an etcd snapshot; use `import etcd --snapshot`".to_owned();
    }
    if head.contains(&0) {
        return "it is binary data; unpack or export it as text, or store it as one value with `put KEY --file`".into();
    }

    let text = String::from_utf8_lossy(head);
    format!(
        "line {line} is \"{}\"; expected JSON, a Debian control file, CSV or TSV below a header such as key,value, or the \
         output of psql with --format psql or psql-csv",
        shown(text.split(['\r', '\n']).next().unwrap_or_default())
    )
}
