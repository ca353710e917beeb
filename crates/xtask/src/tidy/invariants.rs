//! Checks that each invariant of `docs/internals/invariants.md` is named in the code that ensures it and in a test.

use std::collections::BTreeSet;

use super::{Findings, Source};

const DOCUMENT: &str = "docs/internals/invariants.md";
const PREFIX: &str = "INV-";

/// Checks that each id of the document occurs in the code and in a test, and that no other id is used.
pub fn check(sources: &[Source], findings: &mut Findings) {
    let Some(document) = sources.iter().find(|source| source.path == DOCUMENT) else {
        findings.error(format!("{DOCUMENT} is missing"));
        return;
    };
    let listed = ids(&document.text);
    if listed.is_empty() {
        findings.error(format!("{DOCUMENT} lists no invariants"));
    }
    let mut in_code = BTreeSet::new();
    let mut in_tests = BTreeSet::new();
    // This crate is excluded, because it only checks the names.
    let rust = sources.iter().filter(|source| source.is_rust() && !source.path.starts_with("crates/xtask/"));
    for source in rust {
        let (code, tests) = if source.is_test() { ("", source.text.as_str()) } else { source.code_and_tests() };
        in_code.extend(ids(code));
        in_tests.extend(ids(tests));
        for unknown in ids(&source.text).difference(&listed) {
            findings.error(format!("{} uses {unknown}, which {DOCUMENT} does not list", source.path));
        }
    }
    for id in &listed {
        if !in_code.contains(id) {
            findings.error(format!("{id} is listed in {DOCUMENT}, but no code names it"));
        }
        if !in_tests.contains(id) {
            findings.error(format!("{id} is listed in {DOCUMENT}, but no test names it"));
        }
    }
}

/// The ids in a text: the prefix, followed by capital letters and hyphens.
fn ids(text: &str) -> BTreeSet<&str> {
    let begins = text.match_indices(PREFIX).map(|(at, _)| at);
    begins.filter_map(|at| id_at(&text[at..])).collect()
}

fn id_at(text: &str) -> Option<&str> {
    let length = text.find(|c: char| !c.is_ascii_uppercase() && c != '-').unwrap_or(text.len());
    let id = text[..length].trim_end_matches('-');
    (id.len() > PREFIX.len()).then_some(id)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn errors(document: &str, code: &str, test: &str) -> Vec<String> {
        let source = |path: &str, text: &str| Source { path: path.to_owned(), text: text.to_owned() };
        let sources = [
            source(DOCUMENT, document),
            source("crates/wal/src/a.rs", code),
            source("crates/wal/src/a_tests.rs", test),
        ];
        let mut findings = Findings::default();
        check(&sources, &mut findings);
        findings.errors
    }

    #[test]
    fn an_invariant_must_occur_in_code_and_in_a_test() {
        assert_eq!(errors("| INV-ORDER |", "// keeps INV-ORDER.", "// INV-ORDER:"), Vec::<String>::new());
        assert_eq!(errors("| INV-ORDER |", "// keeps INV-ORDER.", "").len(), 1);
        assert_eq!(errors("| INV-ORDER |", "", "").len(), 2);
    }

    #[test]
    fn an_unlisted_invariant_is_an_error() {
        let found = errors("| INV-ORDER |", "// INV-ORDER INV-ODER", "// INV-ORDER");
        assert_eq!(found, ["crates/wal/src/a.rs uses INV-ODER, which docs/internals/invariants.md does not list"]);
    }

    #[test]
    fn an_id_ends_after_its_capital_letters() {
        assert_eq!(
            ids("(INV-ONE-PRIMARY), INV-BYTES- and INV-...").into_iter().collect::<Vec<_>>(),
            ["INV-BYTES", "INV-ONE-PRIMARY"]
        );
    }
}
