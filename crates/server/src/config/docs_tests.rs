//! Checks that docs/reference/configuration.md and docs/reference/limits.md contain the tables of settings and limits. With `UPDATE_DOCS=1`, the
//! test writes them.

use std::fmt::Write as _;
use std::path::Path;

use understudy_rules::settings::{SETTINGS, format_bytes};
use understudy_types::limits::{Bound, LIMITS};

use super::SERVER_SETTINGS;

fn code(text: &str) -> String {
    if text.is_empty() { "(empty)".to_owned() } else { format!("`{text}`") }
}

fn server_table() -> String {
    let mut text = String::from("| setting | default | takes | meaning |\n|---|---|---|---|\n");
    for setting in SERVER_SETTINGS {
        let default = if setting.default.is_empty() { String::new() } else { code(setting.default) };
        writeln!(text, "| `{}` | {default} | {} | {} |", setting.name, setting.bounds, setting.doc).expect("a string");
    }
    text
}

fn cluster_table() -> String {
    let mut text =
        String::from("| setting | default | takes | a change takes effect | meaning |\n|---|---|---|---|---|\n");
    for setting in &SETTINGS {
        writeln!(
            text,
            "| `{}` | {} | {} | {} | {} |",
            setting.name,
            code(&setting.default()),
            setting.bounds(),
            setting.takes.as_str(),
            setting.doc
        )
        .expect("a string");
    }
    text
}

fn limits_table() -> String {
    let mut text = String::from("| what | at most | notes |\n|---|---|---|\n");
    for limit in LIMITS {
        let most = match limit.most {
            Bound::Bytes(bytes) => format_bytes(bytes),
            Bound::Count(count) => group_digits(count),
        };
        writeln!(text, "| {} | {most} | {} |", limit.what, limit.doc).expect("a string");
    }
    text
}

/// Formats the number with a comma between groups of three digits.
fn group_digits(number: u64) -> String {
    let digits = number.to_string();
    let groups = digits.char_indices().flat_map(|(at, digit)| {
        let is_third = at > 0 && (digits.len() - at).is_multiple_of(3);
        is_third.then_some(',').into_iter().chain([digit])
    });
    groups.collect()
}

/// Replaces the lines between `<!-- begin NAME -->` and `<!-- end NAME -->`.
fn replace_table(text: &str, name: &str, table: &str) -> String {
    let (begin, end) = (format!("<!-- begin {name} -->\n"), format!("<!-- end {name} -->"));
    let (before, rest) = text.split_once(&begin).expect("the beginning of the table");
    let (_, after) = rest.split_once(&end).expect("the end of the table");
    format!("{before}{begin}{table}{end}{after}")
}

#[test]
fn the_documentation_matches_the_tables() {
    let folder = std::env::var("CARGO_MANIFEST_DIR").expect("cargo runs tests");
    for (page, name, table) in [
        ("docs/reference/configuration.md", "server", server_table()),
        ("docs/reference/configuration.md", "cluster", cluster_table()),
        ("docs/reference/limits.md", "limits", limits_table()),
    ] {
        let path = Path::new(&folder).join("../..").join(page);
        let text = std::fs::read_to_string(&path).expect(page);
        let expected = replace_table(&text, name, &table);
        if std::env::var_os("UPDATE_DOCS").is_some() {
            std::fs::write(&path, &expected).expect("written");
        } else {
            assert!(
                text == expected,
                "{page} differs from the code; run this test with UPDATE_DOCS=1, or insert:\n{table}"
            );
        }
    }
}

#[test]
fn the_examples_in_the_documentation_are_valid() {
    let folder = std::env::var("CARGO_MANIFEST_DIR").expect("cargo runs tests");
    let text =
        std::fs::read_to_string(Path::new(&folder).join("../../docs/reference/configuration.md")).expect("the file");
    let examples: Vec<&str> = text.split("```toml\n").skip(1).filter_map(|rest| rest.split("```").next()).collect();
    assert!(examples.len() >= 2, "{} examples", examples.len());
    for example in examples {
        let mut errors = Vec::new();
        super::file::parse(Path::new("example"), example, &mut errors);
        assert_eq!(errors, [], "{example}");
        let file = tempfile::NamedTempFile::new().expect("a file");
        std::fs::write(file.path(), example).expect("written");
        let mut checked = super::check_file(file.path());
        // The certificates do not exist here.
        checked.errors.retain(|error| !matches!(error, super::ConfigError::Tls(_)));
        assert_eq!(checked, super::CheckedConfig::default(), "{example}");
        assert!(!example.contains("allow_open"), "examples get copied: {example}");
    }
}
