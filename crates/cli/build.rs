//! Tells the binary from which commit it is built. Only this crate knows that, so a new commit rebuilds no library.

use std::path::{Path, PathBuf};
use std::process::Command;

/// Names the commit for a build without a repository, such as that of the image.
const VARIABLE: &str = "UNDERSTUDY_BUILD_COMMIT";
const DIGITS: usize = 12;

fn main() {
    println!("cargo:rerun-if-env-changed={VARIABLE}");
    let given = std::env::var(VARIABLE).ok().filter(|commit| !commit.is_empty());
    let mut commit = given.or_else(checked_out_commit).unwrap_or_default();

    if !commit.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        println!("cargo::error={VARIABLE} is {commit:?}; set it to the output of `git rev-parse HEAD`");
        return;
    }
    commit.truncate(DIGITS);
    println!("cargo:rustc-env=SOURCE_COMMIT={commit}");
}

fn checked_out_commit() -> Option<String> {
    let root = PathBuf::from(std::env::var_os("CARGO_MANIFEST_DIR")?).join("../..");
    // An unpacked archive may be inside another project's repository.
    if !root.join(".git").exists() {
        return None;
    }

    for name in ["HEAD", "refs/heads", "reftable"] {
        let path = root.join(rev_parse(&root, &["--git-path", name])?);
        // Cargo considers a missing file changed in every build.
        if path.exists() {
            println!("cargo:rerun-if-changed={}", path.display());
        }
    }
    rev_parse(&root, &["HEAD"])
}

fn rev_parse(root: &Path, arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").arg("rev-parse").args(arguments).current_dir(root).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
