//! `understudy version`: prints the version of this binary, without a cluster.

use serde_json::json;
use understudy_types::ClusterVersion;

use crate::args::Output;
use crate::exit::Exit;
use crate::output::{print, print_json};

pub fn run(output: Output) -> anyhow::Result<Exit> {
    let (version, newest) = (env!("CARGO_PKG_VERSION"), ClusterVersion::NEWEST.get());
    match output {
        Output::Table => print(&format!("understudy {version}\nsupports cluster versions up to {newest}\n"))?,
        Output::Json => print_json(&json!({ "version": version, "newest_cluster_version": newest }))?,
    }
    Ok(Exit::Done)
}
