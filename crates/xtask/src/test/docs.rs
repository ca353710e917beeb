//! Checks the examples and the links in doc comments.

use anyhow::Result;

use super::options::ALWAYS_SELECTED;
use crate::cargo::{self, Profile};
use crate::metadata;
use crate::tidy::source;

/// Without these, cargo would build some dependencies again with other options.
const ALSO_SELECTED: [&str; 2] = ["cluster-tests", "understudy-testkit"];

/// Selects the packages that have examples, because rustdoc needs seconds to find that a crate has none.
pub fn run_examples(profile: Profile) -> Result<()> {
    let mut test = profile.cargo("test");
    test.arg("--doc").args(ALWAYS_SELECTED.iter().chain(&ALSO_SELECTED).map(|name| format!("--package={name}")));

    for package in metadata::packages(&["--no-deps"])? {
        let sources = source::read(&package.manifest_path.with_file_name("src"))?;
        if sources.iter().any(|source| may_have_example(&source.text)) {
            test.arg(format!("--package={}", package.name));
        }
    }
    cargo::checked(&mut test)
}

fn may_have_example(code: &str) -> bool {
    let docs = code.lines().filter_map(|line| ["///", "//!"].iter().find_map(|mark| line.trim().strip_prefix(mark)));
    let fences = docs.filter_map(|line| line.trim().strip_prefix("```"));
    code.contains("doc = include_str!") || fences.step_by(2).any(|language| language != "text")
}

/// This checks all dependencies once more, and is therefore a part of the long tests.
pub fn check_links(profile: Profile) -> Result<()> {
    let mut doc = profile.cargo("doc");
    doc.args(["--workspace", "--no-deps", "--document-private-items", "--keep-going"]);
    cargo::checked(doc.env("RUSTDOCFLAGS", "--allow=rustdoc::all --deny=rustdoc::broken_intra_doc_links"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_diagram_is_no_example() {
        let diagram = "//! ```text\n//! a -> b\n//! ```\n";
        assert!(!may_have_example(diagram));
        assert!(may_have_example(&format!("{diagram}    /// ```\n    /// run();\n    /// ```\n")));
        assert!(may_have_example("/// ```no_run\n/// ```\n"));
    }
}
