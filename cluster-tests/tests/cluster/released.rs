//! Holds this version to what was released: see `docs/compatibility.md`.

mod data;
mod protocol;
mod session;

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use cluster_tests::compose::workspace;

/// Statements about an interface, one line each.
type Facts = BTreeSet<String>;

/// Checks that every line of a list in `released/` is among the `present` facts. With `UNDERSTUDY_RELEASE`, it then adds
/// the other facts to the list.
fn check(list: &str, present: &Facts) -> Result<()> {
    let path = workspace().join("released").join(list);
    let released = std::fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
    let broken: Vec<&str> = released.lines().filter(|fact| !present.contains(*fact)).collect();
    ensure!(broken.is_empty(), "these lines of released/{list} are no longer true:\n{}", broken.join("\n"));
    if std::env::var_os("UNDERSTUDY_RELEASE").is_some() {
        std::fs::write(&path, present.iter().map(|fact| format!("{fact}\n")).collect::<String>())?;
    }
    Ok(())
}
