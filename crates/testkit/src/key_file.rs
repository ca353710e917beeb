//! Keys for encrypted repositories.

use std::path::Path;

use age::secrecy::ExposeSecret;
use anyhow::Result;

/// Writes a new key to `path` as `age-keygen` does, and returns its public half.
#[expect(deprecated, reason = "Debian's age-keygen makes only classic keys")]
pub fn create(path: &Path) -> Result<String> {
    let key = age::x25519::Identity::generate();
    let public = key.to_public().to_string();
    std::fs::write(path, format!("# public key: {public}\n{}\n", key.to_string().expose_secret()))?;
    Ok(public)
}
