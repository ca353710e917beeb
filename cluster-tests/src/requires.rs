//! Skips tests that need something that the machine lacks, such as root access or containers.
//!
//! In continuous integration (`CI=true`) nothing is skipped: the test fails. Elsewhere, a skipped test prints a message
//! and adds a line to the file in `UNDERSTUDY_SKIPPED`. `cargo xtask test` reports the number of these lines at its
//! end.

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

/// The environment variable with the path of the file that lists skipped tests.
pub const SKIPPED_FILE: &str = "UNDERSTUDY_SKIPPED";

/// Returns whether the test can continue. `probed` is the result of checking that the machine has `what`. It is an
/// error if the machine lacks it and the test must not be skipped.
pub fn require(what: &str, probed: Result<()>) -> Result<bool> {
    let nothing_is_skipped = std::env::var("CI").is_ok_and(|set| set == "true");
    let counted_in = std::env::var_os(SKIPPED_FILE);
    decide(what, probed, nothing_is_skipped, counted_in.as_deref().map(Path::new))
}

/// The path of a program that `cargo xtask test` passes in `variable`. `None` if the test is skipped.
pub fn tool(name: &str, variable: &str) -> Result<Option<PathBuf>> {
    let path = std::env::var_os(variable).map(PathBuf::from);
    let probed = path.as_ref().map(drop).with_context(|| format!("{variable} is not set"));
    Ok(if require(name, probed)? { path } else { None })
}

fn decide(what: &str, probed: Result<()>, nothing_is_skipped: bool, counted_in: Option<&Path>) -> Result<bool> {
    let Err(error) = probed else { return Ok(true) };
    if nothing_is_skipped {
        return Err(error.context(format!("this test needs {what}, and CI=true does not allow skipping it")));
    }
    eprintln!("SKIPPED: this test needs {what}: {error:#}");
    if let Some(path) = counted_in {
        let mut file = File::options().create(true).append(true).open(path);
        let written = file.as_mut().map_err(|error| std::io::Error::new(error.kind(), error.to_string()));
        let written = written.and_then(|file| writeln!(file, "{what}"));
        written.with_context(|| format!("cannot record a skipped test in {}", path.display()))?;
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use anyhow::anyhow;

    use super::*;

    #[test]
    fn a_missing_requirement_fails_or_skips_the_test() {
        let dir = tempfile::tempdir().expect("a directory");
        let file = dir.path().join("skipped");
        let missing = || Err(anyhow!("you are not root"));
        assert!(decide("x", Ok(()), true, Some(&file)).expect("continues"));
        assert!(!file.exists());
        let refused = decide("x", missing(), true, Some(&file)).expect_err("fails");
        assert!(format!("{refused:#}").contains("you are not root"), "{refused:#}");
        assert!(!decide("network namespaces", missing(), false, Some(&file)).expect("skipped"));
        assert!(!decide("docker", missing(), false, Some(&file)).expect("skipped"));
        assert!(!decide("docker", missing(), false, None).expect("skipped"));
        assert_eq!(std::fs::read_to_string(&file).expect("there"), "network namespaces\ndocker\n");
    }
}
