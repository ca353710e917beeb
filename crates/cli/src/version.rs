//! `understudy version`: prints the version of this binary, without a cluster.

use serde_json::json;
use understudy_types::ClusterVersion;

use crate::output::Report;

/// The commit from which this binary was built, if the build knew it.
pub fn commit() -> Option<&'static str> {
    match env!("SOURCE_COMMIT") {
        "" => None,
        commit => Some(commit),
    }
}

pub fn run() -> Report {
    let version = env!("CARGO_PKG_VERSION");
    let newest = ClusterVersion::NEWEST.get();

    let source = commit().map_or_else(String::new, |commit| format!("built from commit {commit}\n"));
    Report::new(
        format!("understudy {version}\nsupports cluster versions up to {newest}\n{source}"),
        json!({ "version": version, "commit": commit(), "newest_cluster_version": newest }),
    )
}
