//! Predicts whether a server would start with a configuration file, for `config check`.
//!
//! Valid settings are not enough: the ports must also suit the users of the cluster. This module finds those users in the data
//! directory, and asks the same [rule](understudy_member::exposure) as the server.

use std::collections::BTreeMap;
use std::path::Path;

use understudy_backup::new_cluster;
use understudy_member::directory::identity::check_owner;
use understudy_raft::peek_state;
use understudy_rules::access::Access;

use super::load::{assumed, check_values, merge_sources, parse};
use super::{CheckedConfig, ConfigError, Origin, ServerConfig, Sources};

/// Checks a file together with the `environment` and the data directory, and changes nothing. The name and the data directory may
/// be missing, because they often come from flags. Blocks on IO.
pub fn check_start(path: &Path, environment: BTreeMap<String, String>) -> CheckedConfig {
    let sources = Sources { file: Some(path.to_owned()), environment, ..Sources::default() };
    let mut checked = CheckedConfig::default();
    let mut given = merge_sources(&sources, &mut checked);
    let mut checked = check_values(sources.clone(), given.clone(), checked);
    if !checked.errors.is_empty() {
        return checked;
    }

    for (name, text) in [("name", "NAME"), ("data_dir", ".")] {
        given.entry(name.to_owned()).or_insert_with(|| assumed(text.to_owned()));
    }
    if let Some(config) = parse(sources, given, &mut checked.errors) {
        checked.errors.extend([config.check_ports(), config.check_data_dir()].into_iter().filter_map(Result::err));
        match config.check_protection() {
            Ok(warning) => checked.warnings.extend(warning),
            Err(error) => checked.errors.push(error),
        }
    }
    checked
}

impl ServerConfig {
    fn is_given(&self, name: &str) -> bool {
        *self.origin_of(name) != Origin::Default
    }

    fn check_ports(&self) -> Result<(), ConfigError> {
        let mut taken = BTreeMap::new();
        for (second, address) in [
            ("listen", Some(&self.listen)),
            ("peer_listen", Some(&self.peer_listen)),
            ("http_listen", self.http_listen.as_ref()),
            ("etcd_listen", self.etcd_listen.as_ref()),
        ] {
            let Some(address) = address.map(ToString::to_string).filter(|it| !it.ends_with(":0")) else { continue };
            if let Some(first) = taken.insert(address.clone(), second) {
                return Err(ConfigError::SamePort { first, second, address });
            }
        }
        Ok(())
    }

    fn check_data_dir(&self) -> Result<(), ConfigError> {
        if !self.is_given("name") {
            return Ok(());
        }
        check_owner(&self.data_dir, &self.name).map_err(|error| ConfigError::DataDir(error.to_string()))
    }

    /// Returns a warning if the start depends on users that are not known here.
    fn check_protection(&self) -> Result<Option<String>, ConfigError> {
        self.check_initial_admin()?;
        self.check_tls_is_complete()?;

        let exposure = self.exposure();
        let stored = peek_state(&self.data_dir);
        if let Ok(Some(cluster)) = &stored
            && !cluster.members.is_empty()
        {
            exposure.check(&cluster.access, cluster.members.len() > 1)?;
            return Ok(None);
        }

        let is_new = stored.is_ok();
        self.load_initial_admin(!is_new)?;
        let has_peers = !self.join.is_empty() || self.initial_cluster.len() > 1;
        if let Ok(Some(restored)) = new_cluster::find(&self.data_dir) {
            exposure.check(&restored.access, has_peers)?;
            return Ok(None);
        }

        let Err(unprotected) = exposure.check(&Access::default(), has_peers) else { return Ok(None) };
        // With `auto_join`, a node that is not listed only joins. Other listed nodes may have a cluster already.
        let is_listed = self.initial_cluster.iter().any(|(name, _)| *name == self.name || !self.is_given("name"));
        let is_founder = is_listed && self.initial_cluster.len() == 1;
        let creates_cluster = is_new && is_founder && self.restore_from.is_none();
        let with_users = Access { enabled: true, ..Access::default() };
        if creates_cluster || exposure.check(&with_users, has_peers).is_err() {
            return Err(unprotected.into());
        }
        Ok(Some(
            "this server starts only if its cluster has access control; otherwise it needs initial_admin or allow_open"
                .to_owned(),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CREATES: &str = "initial_cluster = 'a=a:1'";
    const EXPOSED: &str = "listen = '0.0.0.0:1'\nadvertise = 'a:1'";

    fn check(lines: &[&str], environment: &[(&str, &str)]) -> CheckedConfig {
        let dir = tempfile::tempdir().unwrap();
        let [path, data_dir, password] = ["file", "data", "password"].map(|name| dir.path().join(name));
        std::fs::write(&password, "secret").unwrap();
        let text = lines.join("\n").replace("PASSWORD", &password.display().to_string());
        std::fs::write(&path, format!("data_dir = {data_dir:?}\n{text}")).unwrap();

        let environment = environment.iter().map(|(name, text)| ((*name).to_owned(), (*text).to_owned()));
        let checked = check_start(&path, environment.collect());
        assert!(!data_dir.exists());
        checked
    }

    #[test]
    fn a_file_with_which_the_server_would_not_start_is_refused() {
        const ADMIN: &str = "initial_admin = 'root'";
        for (lines, hint) in [
            (&[CREATES, EXPOSED][..], "--allow-open"),
            (&[CREATES, "etcd_listen = ':2'"], "--allow-open"),
            (&["join = 'b:1'", EXPOSED], "--allow-open"),
            (&["join = 'b:1'", ADMIN, "initial_admin_password_file = 'PASSWORD'"], "--allow-open-peer-port"),
            (&[CREATES, ADMIN, "initial_admin_password_file = 'PASSWORD.missing'"], "password.missing"),
            (&[CREATES, ADMIN], "initial_admin_password_file is missing"),
            (&[CREATES, "tls_mode = 'require'"], "tls_cert is missing"),
            (&[CREATES, "http_listen = '127.0.0.1:7400'"], "listen and http_listen are both"),
        ] {
            let errors = check(lines, &[]).errors;
            assert!(matches!(&errors[..], [error] if error.to_string().contains(hint)), "{lines:?}: {errors:?}");
        }
    }

    #[test]
    fn a_consent_may_come_from_the_file_or_the_environment() {
        let passed = CheckedConfig::default();
        assert_eq!(check(&[CREATES, "http_listen = ':2'"], &[]), passed);
        assert_eq!(check(&[CREATES, EXPOSED, "allow_open = true"], &[]), passed);
        assert_eq!(check(&[CREATES, EXPOSED], &[("UNDERSTUDY_ALLOW_OPEN", "true")]), passed);
    }

    #[test]
    fn a_start_that_depends_on_unknown_users_gets_a_warning() {
        let unlisted = "name = 'b'\npeer_advertise = 'b:2'\nauto_join = true\nallow_open_peer_port = true";
        let one_of_two = "initial_cluster = 'a=a:1,b=b:2'\nallow_open_peer_port = true";
        for lines in
            [&["standby_of = '/mnt/backups'", EXPOSED][..], &[CREATES, EXPOSED, unlisted], &[one_of_two, EXPOSED]]
        {
            let checked = check(lines, &[]);
            assert_eq!(checked.errors, []);
            assert!(checked.warnings.concat().contains("allow_open"), "{checked:?}");
        }
    }
}
