//! Holds this version to what was released: see `docs/operate/compatibility.md`.

mod data;
mod fixture;
mod packages;
mod protocol;
mod session;

use std::collections::BTreeSet;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use cluster_tests::compose::workspace;

/// Statements about an interface, one line each.
type Facts = BTreeSet<String>;

/// Checks that every line of a list in `released/` is among the `present` facts. With `UNDERSTUDY_RELEASE`, it then adds
/// the other facts to the list.
fn check(list: &str, present: &Facts) -> Result<()> {
    check_lines(list, "", present)?;
    if is_recording() {
        std::fs::write(path(list), present.iter().map(|fact| format!("{fact}\n")).collect::<String>())?;
    }
    Ok(())
}

/// Checks only the lines that begin with `prefix`.
fn check_lines(list: &str, prefix: &str, present: &Facts) -> Result<()> {
    let released = read(list)?;
    let broken: Vec<&str> =
        released.lines().filter(|fact| fact.starts_with(prefix) && !present.contains(*fact)).collect();
    ensure!(broken.is_empty(), "these lines of released/{list} are no longer true:\n{}", broken.join("\n"));
    Ok(())
}

fn is_recording() -> bool {
    std::env::var_os("UNDERSTUDY_RELEASE").is_some()
}

fn read(list: &str) -> Result<String> {
    std::fs::read_to_string(path(list)).with_context(|| format!("cannot read released/{list}"))
}

fn path(name: &str) -> PathBuf {
    workspace().join("released").join(name)
}
