//! Checks that the binary has the libraries on which the product is built.

use super::Findings;

const REQUIRED: [&str; 6] = ["openraft", "prost", "rocksdb", "tokio", "tonic", "tracing-opentelemetry"];

/// The arguments of cargo that print what [`check`] reads.
pub const TREE: [&str; 4] = ["tree", "--edges=normal", "--package=understudy", "--prefix=none"];

pub fn check(tree: &str, findings: &mut Findings) {
    for name in REQUIRED {
        if !tree.lines().any(|line| line.split(' ').next() == Some(name)) {
            findings.error(format!("the binary does not depend on {name}, which the product requires"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_package_with_a_similar_name_does_not_count() {
        let tree = REQUIRED.map(|name| format!("{name} v1.0.0\n")).concat();
        let mut findings = Findings::default();
        check(&tree.replace("tonic", "tonic-health"), &mut findings);
        assert_eq!(findings.errors, ["the binary does not depend on tonic, which the product requires"]);
    }
}
