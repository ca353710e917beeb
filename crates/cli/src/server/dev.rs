//! `understudy server --dev`: a cluster of one node that only this machine can reach.
//!
//! It reads no settings from the environment or a file, because those may belong to a real cluster.

use std::collections::BTreeMap;
use std::fs;
use std::io::Write;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use understudy_server::config::{ListenAddress, ServerConfig, Sources, flag, load};
use understudy_types::data_dir::{CREATED_BY_DEV, LOST_AND_FOUND};
use understudy_types::text::one_line;

use crate::exit::UsageError;

const NAME: &str = "dev";
const DEFAULTS: [(&str, &str); 7] = [
    ("name", NAME),
    ("data_dir", "understudy-dev"),
    ("http_listen", "127.0.0.1:7480"),
    ("etcd_listen", "127.0.0.1:2379"),
    ("console_shows_data", "true"),
    ("disk_reserve", "64MiB"),
    ("log_level", "warn,audit=warn"),
];
/// Settings that make no sense for one open node, besides those for TLS and advertised addresses.
const REFUSED: [&str; 12] = [
    "name",
    "initial_cluster",
    "join",
    "auto_join",
    "restore_from",
    "standby_of",
    "witness",
    "non_voter",
    "failover_priority",
    "upstream",
    "recovery_min_apply_delay",
    "initial_admin",
];

/// Also creates the data directory.
pub fn prepare(flags: BTreeMap<String, String>) -> Result<ServerConfig> {
    let config = configure(flags)?;
    claim(&config.data_dir)?;
    Ok(config)
}

pub fn announce(config: &ServerConfig) {
    let dir = std::path::absolute(&config.data_dir).unwrap_or_else(|_| config.data_dir.clone());
    let mut text = "one node runs for development; Ctrl-C stops it\n".to_owned();
    text += &format!("  clients   export UNDERSTUDY_ENDPOINTS={}\n", config.listen);
    text.extend(config.http_listen.iter().map(|address| format!("  console   http://{address}/console/\n")));
    text.extend(config.etcd_listen.iter().map(|address| format!("  etcd API  {address}\n")));
    text += &format!("  data      {}\n", one_line(&dir.to_string_lossy()));
    text += "It is open to every user of this machine, unless you turn on access control.\n";

    // The server goes on without its standard output.
    std::io::stdout().write_all(text.as_bytes()).ok();
}

/// Takes a directory away from `--dev`, because an ordinary server uses it, and may make it part of a real cluster.
pub fn release(dir: &Path) {
    // Most directories never had the mark.
    fs::remove_file(dir.join(CREATED_BY_DEV)).ok();
}

fn configure(mut flags: BTreeMap<String, String>) -> Result<ServerConfig> {
    let is_refused = |name: &str| REFUSED.contains(&name) || name.starts_with("tls_") || name.ends_with("advertise");
    if let Some(name) = flags.keys().find(|name| is_refused(name)) {
        bail!(UsageError(format!(
            "--dev runs one open node on loopback, and cannot be combined with {}; remove one of them",
            flag(name)
        )));
    }
    for (name, value) in DEFAULTS {
        flags.entry(name.to_owned()).or_insert_with(|| value.to_owned());
    }

    // This comes before the other checks, which would advise an advertised address.
    for (name, text) in flags.iter().filter(|(name, _)| name.ends_with("listen")) {
        ensure!(
            !ListenAddress::parse(text).is_some_and(|address| address.is_beyond_loopback()),
            UsageError(format!(
                "--dev listens only on loopback, but {} is {text}; give an address such as 127.0.0.1:PORT, or remove --dev",
                flag(name)
            ))
        );
    }

    let sources = |flags| Sources { flags, ..Sources::default() };
    let peer_address = load(sources(flags.clone()))?.peer_advertise;
    flags.insert("initial_cluster".to_owned(), format!("{NAME}={peer_address}"));
    Ok(load(sources(flags))?)
}

/// Marks an empty directory, and refuses any other without the mark.
fn claim(dir: &Path) -> Result<()> {
    let marker = dir.join(CREATED_BY_DEV);
    if marker.is_file() {
        return Ok(());
    }

    let unusable = || format!("cannot use {} for the data; choose another directory with --data-dir", dir.display());
    fs::DirBuilder::new().recursive(true).mode(0o700).create(dir).with_context(unusable)?;
    ensure!(
        fs::read_dir(dir).with_context(unusable)?.all(|entry| entry.is_ok_and(|it| it.file_name() == LOST_AND_FOUND)),
        "{} has files that --dev has not created, or that a server has used without it; \
         choose another --data-dir, or start it with its --name instead of --dev",
        dir.display()
    );
    fs::write(marker, "").with_context(unusable)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(name: &str, value: &str) -> Result<ServerConfig> {
        configure([(name.to_owned(), value.to_owned())].into())
    }

    #[test]
    fn no_flag_is_needed_and_ports_can_be_changed() {
        let config = configure(BTreeMap::new()).unwrap();
        assert_eq!(config.advertise, "127.0.0.1:7400");
        assert_eq!(config.etcd_url(), "http://127.0.0.1:2379");

        assert_eq!(with("peer_listen", "localhost:9").unwrap().initial_cluster[0].1, "localhost:9");
        assert_eq!(with("etcd_listen", "").unwrap().etcd_listen, None);
    }

    #[test]
    fn other_addresses_and_clusters_are_refused() {
        for name in ["listen", "peer_listen", "http_listen", "etcd_listen"] {
            for address in [":9", "[::]:9", "192.0.2.1:9"] {
                let error = with(name, address).unwrap_err().to_string();
                assert!(error.contains(&format!("only on loopback, but {}", flag(name))), "{error}");
            }
        }
        for name in ["join", "advertise", "tls_cert"] {
            assert!(with(name, "a:9").unwrap_err().to_string().contains("cannot be combined"));
        }
    }

    #[test]
    fn only_its_own_data_is_used() {
        let dir = tempfile::tempdir().unwrap();
        let own = dir.path().join("own");
        claim(&own).unwrap();
        fs::write(own.join("identity"), "").unwrap();
        claim(&own).unwrap();

        assert!(claim(dir.path()).unwrap_err().to_string().contains("has not created"));
        assert!(!dir.path().join(CREATED_BY_DEV).exists());

        release(&own);
        assert!(claim(&own).is_err());
    }
}
