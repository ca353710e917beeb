//! `cargo xtask tidy`: checks the rules that neither the compiler nor clippy checks.
//!
//! | check | rule |
//! |---|---|
//! | [`edges`] | dependencies between crates are those of `docs/internals/architecture.md`; some libraries are restricted |
//! | [`required`] | the libraries on which the product is built are in the binary, and not only in tests |
//! | [`sizes`] | a source file has at most 600 lines without its tests |
//! | [`links`] | every relative link in the documentation leads to an existing file, every `#anchor` to a heading |
//! | [`invariants`] | every `INV-...` of `docs/internals/invariants.md` occurs in code and in a test; no other id is used |
//! | [`data_dir`] | the names of a data directory come from one file |
//! | [`words`] | there are no markers of unfinished work |
//! | [`mutants`] | every mutant fits the code |
//!
//! Each check is a function over texts, so that it can be tested without a workspace. This module reads the files.

mod data_dir;
mod edges;
mod invariants;
mod links;
mod required;
mod sizes;
pub mod source;
mod words;

use std::path::Path;
use std::process::ExitCode;

use anyhow::Result;

use self::source::Source;
use crate::{cargo, mutants};

/// The results of the checks.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Findings {
    /// Violations of a rule.
    pub errors: Vec<String>,
}

impl Findings {
    pub fn error(&mut self, text: impl Into<String>) {
        self.errors.push(text.into());
    }
}

/// Runs all checks on the workspace at `root` and prints the results. The exit code is a failure if a rule is violated.
pub fn run(root: &Path) -> Result<ExitCode> {
    let sources = source::read(root)?;
    let mut findings = Findings::default();
    edges::check(
        &cargo::output(&mut cargo::command(["metadata", "--format-version", "1", "--no-deps"]))?,
        &mut findings,
    )?;
    edges::check_connections(&sources, &mut findings);
    required::check(&cargo::output(&mut cargo::command(required::TREE))?, &mut findings);
    sizes::check(&sources, &mut findings);
    links::check(root, &sources, &mut findings);
    invariants::check(&sources, &mut findings);
    data_dir::check(&sources, &mut findings);
    words::check(&sources, &mut findings);
    mutants::check(root, &mut findings)?;

    for error in &findings.errors {
        eprintln!("tidy: error: {error}");
    }
    eprintln!("tidy: {} files, {} errors", sources.len(), findings.errors.len());
    Ok(if findings.errors.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
