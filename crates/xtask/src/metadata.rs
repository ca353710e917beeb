//! What `cargo metadata` says about packages.

use std::path::PathBuf;

use anyhow::{Context, Result};
use serde::Deserialize;

use crate::cargo;

#[derive(Deserialize)]
pub struct Package {
    pub name: String,
    pub version: String,
    /// `None` for the packages of the workspace.
    pub source: Option<String>,
    pub license: Option<String>,
    pub authors: Vec<String>,
    pub manifest_path: PathBuf,
    pub targets: Vec<Target>,
}

#[derive(Deserialize)]
pub struct Target {
    pub name: String,
    pub kind: Vec<String>,
    /// Whether `cargo test` builds a test binary from it.
    pub test: bool,
}

pub fn packages(options: &[&str]) -> Result<Vec<Package>> {
    #[derive(Deserialize)]
    struct Metadata {
        packages: Vec<Package>,
    }

    let json = cargo::output(cargo::command(["metadata", "--format-version", "1"]).args(options))?;
    let metadata: Metadata = serde_json::from_str(&json).context("cannot parse the output of cargo metadata")?;
    Ok(metadata.packages)
}
