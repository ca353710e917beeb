//! Checks which crates of the workspace may depend on each other, and which libraries are restricted to certain crates.
//!
//! A new crate needs an entry here, and a reason to exist: it separates concerns at compile time, or has its own set of
//! dependencies.

use anyhow::{Context, Result};
use serde::Deserialize;

use super::{Findings, Source};

/// The crates of the workspace on which each crate may depend, also in tests. All tests may use `testkit`.
const ALLOWED: [(&str, &[&str]); 31] = [
    ("types", &[]),
    ("rules", &["types"]),
    ("wal", &["types"]),
    ("store", &["types", "wal"]),
    ("engine", &["types", "wal", "store", "rules"]),
    ("api", &["types"]),
    ("etcd-api", &["api"]),
    ("etcd-snapshot", &["etcd-api"]),
    ("net", &["types", "api", "testkit"]),
    ("raft", &["types", "macros", "rules", "api", "net"]),
    ("replication", &["types", "wal", "store", "rules", "engine", "api", "net"]),
    ("backup", &["types", "wal", "store", "rules", "engine", "api", "net", "testkit"]),
    ("member", &["types", "macros", "wal", "store", "rules", "engine", "api", "net", "raft", "replication", "backup"]),
    ("database", &["types", "wal", "store", "rules", "engine", "api", "member"]),
    ("subscriber", &["types", "rules", "wal", "store", "engine", "api", "member", "database", "client"]),
    (
        "admin",
        &[
            "types",
            "wal",
            "store",
            "rules",
            "engine",
            "api",
            "net",
            "raft",
            "replication",
            "backup",
            "member",
            "database",
            "client",
            "subscriber",
        ],
    ),
    ("telemetry", &["types", "wal", "engine", "api", "net", "replication", "member", "database"]),
    ("front", &["types", "rules", "api", "net", "member", "database", "telemetry", "engine", "etcd-api", "macros"]),
    (
        "etcd",
        &[
            "types",
            "rules",
            "wal",
            "store",
            "engine",
            "api",
            "etcd-api",
            "etcd-snapshot",
            "net",
            "member",
            "database",
            "admin",
            "telemetry",
            "front",
            "macros",
        ],
    ),
    (
        "server",
        &[
            "types",
            "rules",
            "wal",
            "store",
            "engine",
            "api",
            "raft",
            "net",
            "replication",
            "backup",
            "member",
            "database",
            "subscriber",
            "admin",
            "telemetry",
            "front",
            "etcd",
            "macros",
        ],
    ),
    ("client", &["types", "api", "net"]),
    ("python", &["types", "api", "client"]),
    ("import", &["types", "api", "etcd-api", "etcd-snapshot", "net", "client"]),
    (
        "cli",
        &[
            "types",
            "rules",
            "wal",
            "api",
            "net",
            "client",
            "import",
            "backup",
            "database",
            "admin",
            "server",
            "testkit",
            "telemetry",
            "workload",
        ],
    ),
    ("sim", &["types", "rules", "wal", "engine", "net", "member", "server", "cluster-tests", "testkit"]),
    ("workload", &[]),
    ("macros", &[]),
    ("testkit", &["types"]),
    ("xtask", &[]),
    (
        "cluster-tests",
        &["types", "rules", "wal", "store", "api", "etcd-api", "net", "raft", "backup", "client", "testkit"],
    ),
    ("benches", &["types", "wal", "api", "etcd-api", "net", "client", "workload", "cluster-tests"]),
];

/// Libraries on which only the listed crates may depend.
const FENCED: [(&str, &[&str]); 6] = [
    ("openraft", &["raft"]),
    // The store keeps the data in RocksDB, and raft its log.
    ("rocksdb", &["store", "raft"]),
    // The fronts encode the messages of watches themselves. The tests compare the descriptors of the API with the released ones.
    (
        "prost",
        &[
            "api",
            "etcd-api",
            "etcd-snapshot",
            "server",
            "cluster-tests",
            "front",
            "benches",
            "etcd",
            "client",
            "python",
        ],
    ),
    ("anyhow", &["cli", "sim", "testkit", "xtask", "cluster-tests", "benches"]),
    ("etcd-client", &["cluster-tests"]),
    ("tokio-postgres", &["benches"]),
];

/// Types that open or accept connections. Only `net` may use them, because a simulation replaces `net`.
const CONNECTIONS: [&str; 4] = ["TcpListener", "TcpStream", "UdpSocket", "transport::Endpoint"];

/// The external libraries that `rules` may use. None of them reads a clock, generates random numbers or does IO.
const RULES_LIBRARIES: [&str; 8] =
    ["base64", "ipnet", "serde", "smallvec", "strsim", "thiserror", "proptest", "serde_json"];

#[derive(Deserialize)]
struct Metadata {
    packages: Vec<Package>,
}

#[derive(Deserialize)]
struct Package {
    name: String,
    dependencies: Vec<Dependency>,
}

#[derive(Deserialize)]
struct Dependency {
    name: String,
    path: Option<String>,
    kind: Option<String>,
}

/// Checks the output of `cargo metadata --no-deps`.
pub fn check(metadata: &str, findings: &mut Findings) -> Result<()> {
    let metadata: Metadata = serde_json::from_str(metadata).context("cannot parse the output of cargo metadata")?;
    for package in &metadata.packages {
        let name = short(&package.name);
        let Some((_, allowed)) = ALLOWED.iter().find(|(known, _)| *known == name) else {
            findings.error(format!(
                "crate {} is not in the table of allowed dependencies (crates/xtask/src/tidy/edges.rs)",
                package.name
            ));
            continue;
        };
        for dependency in &package.dependencies {
            check_one(name, allowed, dependency, findings);
        }
    }
    Ok(())
}

/// The directory name of a crate of the workspace.
fn short(package: &str) -> &str {
    if package == "understudy" { "cli" } else { package.strip_prefix("understudy-").unwrap_or(package) }
}

/// Checks that only `net` and tests open or accept connections.
pub fn check_connections(sources: &[Source], findings: &mut Findings) {
    let code = sources.iter().filter(|source| source.path.starts_with("crates/") && source.is_rust());
    for source in
        code.filter(|source| !source.path.starts_with("crates/net/") && !source.path.starts_with("crates/xtask/"))
    {
        let (code, _) = source.code_and_tests();
        if let Some(name) = CONNECTIONS.iter().find(|name| code.contains(**name)) {
            findings.error(format!("{} names {name}: only net opens and accepts connections", source.path));
        }
    }
}

fn check_one(package: &str, allowed: &[&str], dependency: &Dependency, findings: &mut Findings) {
    let name = if dependency.path.is_some() { short(&dependency.name) } else { dependency.name.as_str() };
    let is_test_support = name == "testkit" && dependency.kind.as_deref() == Some("dev");
    if dependency.path.is_some() && !allowed.contains(&name) && !is_test_support {
        findings.error(format!("crate {package} must not depend on {name}: the dependency direction forbids it"));
    }
    if let Some((_, inside)) = FENCED.iter().find(|(library, _)| *library == name)
        && !inside.contains(&package)
    {
        findings.error(format!("crate {package} must not depend on {name}: only {} may", inside.join(", ")));
    }
    if package == "rules" && dependency.path.is_none() && !RULES_LIBRARIES.contains(&name) {
        findings.error(format!("crate {package} must not depend on {name}: the rules are pure"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn errors(package: &str, dependency: &str, ours: bool) -> Vec<String> {
        let path = if ours { "\"/somewhere\"" } else { "null" };
        let metadata = format!(
            r#"{{"packages":[{{"name":"{package}","dependencies":[{{"name":"{dependency}","path":{path},"kind":null}}]}}]}}"#
        );
        let mut findings = Findings::default();
        check(&metadata, &mut findings).expect("well-formed metadata");
        findings.errors
    }

    #[test]
    fn allowed_dependencies_pass() {
        assert_eq!(errors("engine", "store", true), Vec::<String>::new());
        assert_eq!(errors("raft", "openraft", false), Vec::<String>::new());
        assert_eq!(errors("rules", "serde", false), Vec::<String>::new());
    }

    #[test]
    fn a_dependency_in_the_wrong_direction_is_an_error() {
        assert_eq!(errors("rules", "wal", true).len(), 1);
        assert_eq!(errors("engine", "api", true).len(), 1);
        assert_eq!(errors("replication", "raft", true).len(), 1);
    }

    #[test]
    fn a_restricted_library_is_an_error_elsewhere() {
        assert_eq!(errors("member", "openraft", false).len(), 1);
        assert_eq!(errors("engine", "rocksdb", false).len(), 1);
        assert_eq!(errors("rules", "tokio", false).len(), 1);
        assert_eq!(errors("wal", "anyhow", false).len(), 1);
    }

    #[test]
    fn connections_outside_of_net_are_an_error() {
        let found = |path: &str| {
            let source = Source { path: path.to_owned(), text: "use tokio::net::TcpStream;".to_owned() };
            let mut findings = Findings::default();
            check_connections(&[source], &mut findings);
            findings.errors.len()
        };
        assert_eq!(
            [found("crates/raft/src/a.rs"), found("crates/net/src/a.rs"), found("crates/raft/tests/a.rs")],
            [1, 0, 0]
        );
    }

    #[test]
    fn a_crate_without_an_entry_is_an_error() {
        assert_eq!(errors("surprise", "serde", false).len(), 1);
    }
}
