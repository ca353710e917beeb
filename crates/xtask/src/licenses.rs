//! `cargo xtask licenses`: collects the licenses of everything that is linked into the binary or the Python module.
//!
//! It reads the files of each crate, not only its manifest, because some crates contain C libraries with other licenses.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};

use crate::metadata::{self, Package};
use crate::{cargo, files};

const INTRODUCTION: &str = "contains the following software. Its license texts follow the list.

The Rust standard library: MIT OR Apache-2.0; The Rust Project Developers
";
const UPLOT: &str = "crates/server/console/page/vendor/uPlot.LICENSE";
const FILE_PREFIXES: [&str; 6] = ["LICENSE", "LICENCE", "COPYING", "COPYRIGHT", "NOTICE", "UNLICENSE"];
const NOT_APPLICABLE: [&str; 9] = [
    // RocksDB, its range locks, zstd and self_cell offer these as alternatives, which we do not take.
    "rocksdb/COPYING",
    "range_tree/lib/COPYING.GPLv2",
    "range_tree/lib/COPYING.AGPLv3",
    "zstd/COPYING",
    "LICENSE-GPLv2",
    // These parts are not compiled.
    "snappy/COPYING",
    "liblz4/examples/COPYING",
    "liblz4/programs/COPYING",
    "liblz4/tests/COPYING",
];

pub fn third_party() -> Result<String> {
    let uplot = files::read(&cargo::workspace_root().join(UPLOT))?;
    let origins_by_text = BTreeMap::from([(uplot, vec!["uPlot".to_owned()])]);
    with_crates_of("understudy", format!("The understudy binary {INTRODUCTION}uPlot: MIT\n"), origins_by_text)
}

pub fn of_python_module() -> Result<String> {
    with_crates_of("understudy-python", format!("The module understudy._native {INTRODUCTION}"), BTreeMap::new())
}

fn with_crates_of(
    root: &str,
    mut report: String,
    mut origins_by_text: BTreeMap<String, Vec<String>>,
) -> Result<String> {
    for package in linked(root)? {
        let name = format!("{} {}", package.name, package.version);
        let license = package.license.with_context(|| format!("{name} names no license"))?;
        let credit = [vec![license], package.authors].concat().join("; ");
        report.push_str(&format!("{name}: {credit}\n"));

        let dir = package.manifest_path.parent().context("a manifest is in a directory")?;
        for file in files::below(dir)?.iter().filter(|file| is_license(file)) {
            let origin = format!("{name}, {}", file.strip_prefix(dir)?.display());
            origins_by_text.entry(files::read(file)?).or_default().push(origin);
        }
    }

    let rule = "=".repeat(80);
    for (text, origins) in origins_by_text {
        report.push_str(&format!("\n{rule}\n{}\n{rule}\n\n{}\n", origins.join("\n"), text.trim_end()));
    }
    Ok(report)
}

fn linked(root: &str) -> Result<Vec<Package>> {
    let mut tree = cargo::command(["tree", "--locked", "--package", root, "--edges", "normal,no-proc-macro"]);
    let tree = cargo::output(tree.args(["--prefix", "none", "--color", "never"]))?;
    let names: BTreeSet<&str> = tree.lines().filter_map(|line| line.split(" (").next()).collect();

    let host = cargo::line(Command::new("rustc").args(["--print", "host-tuple"]))?;
    let mut packages = metadata::packages(&["--locked", "--filter-platform", &host])?;
    packages.retain(|package| {
        package.source.is_some() && names.contains(format!("{} v{}", package.name, package.version).as_str())
    });
    Ok(packages)
}

fn is_license(file: &Path) -> bool {
    let name = file.file_name().unwrap_or_default().to_string_lossy().to_uppercase();
    let has_prefix = FILE_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
    has_prefix && !name.ends_with(".RS") && !NOT_APPLICABLE.iter().any(|path| file.ends_with(path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn linked_crates_and_their_c_libraries_are_credited_and_tools_are_not() {
        let report = third_party().unwrap();

        for linked in
            ["\ntokio 1.", "rocksdb/LICENSE.Apache", "rocksdb/LICENSE.leveldb", "zstd/LICENSE", "Leon Sorokin"]
        {
            assert!(report.contains(linked), "{linked}");
        }
        for other in ["\nbindgen ", "\nproptest ", "\nunderstudy-wal ", "GNU GENERAL PUBLIC LICENSE"] {
            assert!(!report.contains(other), "{other}");
        }
    }

    #[test]
    fn the_python_module_links_pyo3_and_no_rocksdb() {
        let report = of_python_module().unwrap();

        assert!(report.contains("\npyo3 "));
        assert!(!report.contains("rocksdb"));
    }
}
