//! Shows the configuration of the running server to [`understudy_admin`].

use std::sync::Arc;

use tokio::sync::watch;
use understudy_admin::ServerSettings;
use understudy_api::v1;
use understudy_member::exposure::Exposure;
use understudy_net::tls::ServerTls;
use understudy_rules::state::ClusterState;
use understudy_types::WatchExt;

use super::{ListenAddress, RELOADED, SERVER_SETTINGS, ServerConfig, ServerSetting};

/// The configuration in use, which SIGHUP may change.
pub(crate) struct RunningConfig(pub watch::Receiver<Arc<ServerConfig>>);

impl ServerSettings for RunningConfig {
    fn names(&self) -> Vec<&'static str> {
        SERVER_SETTINGS.iter().map(|setting| setting.name).collect()
    }

    fn rows(&self) -> Vec<v1::Setting> {
        rows(&self.0.get())
    }

    fn check_file(&self, cluster: &ClusterState, tls: Option<&ServerTls>) -> Result<(), String> {
        let next = self.0.get().reload().map_err(|errors| errors.to_string())?;
        if let (Some(present), Ok(Some(next))) = (tls, next.load_tls()) {
            next.check_may_replace(present).map_err(|error| error.to_string())?;
        }

        // A node that does not know its cluster yet starts in any case.
        if cluster.members.is_empty() {
            return Ok(());
        }
        next.exposure().check(&cluster.access, cluster.members.len() > 1).map_err(|error| error.to_string())
    }
}

impl ServerConfig {
    /// The exposure as far as the addresses tell it, before they are resolved.
    pub(crate) fn exposure(&self) -> Exposure {
        Exposure {
            client_port: [&self.listen].into_iter().chain(&self.etcd_listen).any(ListenAddress::is_beyond_loopback),
            peer_port: self.peer_listen.is_beyond_loopback(),
            http_port: self.http_listen.iter().any(ListenAddress::is_beyond_loopback),
            tls_mode: self.tls_mode,
            has_initial_admin: self.initial_admin.is_some(),
            allow_open: self.allow_open,
            allow_open_peer_port: self.allow_open_peer_port,
        }
    }
}

fn rows(config: &ServerConfig) -> Vec<v1::Setting> {
    let reloaded = config.reload();
    let row = |setting: &ServerSetting| {
        let value = setting.get(config);
        let (pending_restart, problem) = match &reloaded {
            Ok(reloaded) => (setting.get(reloaded) != value, String::new()),
            // The server would not start, whichever setting is invalid. Report this once.
            Err(errors) if setting.name == "name" => (false, format!("a restart would fail: {errors}")),
            Err(_) => (false, String::new()),
        };
        v1::Setting {
            name: setting.name.to_owned(),
            value,
            default_value: setting.default.to_owned(),
            unit: setting.kind.as_str().to_owned(),
            bounds: setting.bounds.to_owned(),
            origin: config.origin_of(setting.name).to_string(),
            scope: v1::SettingScope::Server.into(),
            pending_restart,
            takes_effect: match RELOADED.contains(&setting.name) {
                true => v1::TakesEffect::Reload,
                false => v1::TakesEffect::Restart,
            }
            .into(),
            doc: setting.doc.to_owned(),
            problem,
        }
    };
    SERVER_SETTINGS.iter().map(row).collect()
}

#[cfg(test)]
mod tests {
    use understudy_rules::settings::{SETTINGS, is_shell_command};

    use super::*;

    #[test]
    fn every_shell_command_is_known_as_one() {
        let server = SERVER_SETTINGS.iter().map(|setting| (setting.name, setting.bounds.to_owned()));
        for (name, bounds) in server.chain(SETTINGS.iter().map(|setting| (setting.name, setting.bounds()))) {
            assert_eq!(is_shell_command(name), bounds.contains("shell command"), "{name}");
        }
    }
}
