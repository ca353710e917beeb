//! Checks the length of source files.

use super::{Findings, Source};

const LINES_MAX: usize = 600;

/// Checks the length of every Rust file without its tests.
pub fn check(sources: &[Source], findings: &mut Findings) {
    for source in sources.iter().filter(|source| source.is_rust()) {
        let (code, _) = source.code_and_tests();
        let lines = code.lines().count();
        if lines > LINES_MAX {
            findings.error(format!("{} has {lines} lines without tests, more than {LINES_MAX}: split it", source.path));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn errors(code_lines: usize, test_lines: usize) -> usize {
        let text = format!("{}#[cfg(test)]\nmod tests {{\n{}}}\n", "x\n".repeat(code_lines), "y\n".repeat(test_lines));
        let mut findings = Findings::default();
        check(&[Source { path: "crates/wal/src/a.rs".to_owned(), text }], &mut findings);
        findings.errors.len()
    }

    #[test]
    fn lines_of_tests_do_not_count() {
        assert_eq!(errors(600, 900), 0);
        assert_eq!(errors(601, 0), 1);
    }
}
