//! `understudy server`: runs a node.
//!
//! The flags are generated from the tables of settings: each setting has a flag with its description, environment
//! variable and default. Values are passed on as text; [`understudy_server::config::load`] parses them and decides
//! which source takes precedence.

mod dev;

use std::collections::BTreeMap;
use std::path::PathBuf;

use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches};
use understudy_server::config::{SERVER_SETTINGS, ServerKind, ServerSetting, Sources, load, setting_names, variable};
use understudy_server::settings::{SETTINGS, Setting};

use crate::exit::Exit;

const CONFIG: &str = "config";
const DEV: &str = "dev";

/// The given flags, by the name of the setting.
#[derive(Debug, Default)]
pub struct ServerArgs {
    is_dev: bool,
    file: Option<PathBuf>,
    flags: BTreeMap<String, String>,
}

const SERVER_HELP: &str = r"Flags override environment variables, which override the configuration file.

One node to try things out:
  understudy server --dev

Three nodes on one machine:
  understudy server --name a --data-dir ./a --listen 127.0.0.1:7401 --peer-listen 127.0.0.1:7501 \
    --initial-cluster a=127.0.0.1:7501,b=127.0.0.1:7502,c=127.0.0.1:7503
and the same for b and c.

Another node joins them:
  understudy server --name d --data-dir ./d --listen 127.0.0.1:7404 --peer-listen 127.0.0.1:7504 --join 127.0.0.1:7501

A standby elsewhere, without a connection to them, follows the archive of their WAL:
  understudy server --name s --data-dir ./s --standby-of s3://bucket/prefix";

fn flag(name: &'static str, help: String, value_name: &'static str) -> Arg {
    Arg::new(name).long(name.replace('_', "-")).help(help).value_name(value_name)
}

fn server_flag(setting: &ServerSetting) -> Arg {
    let default = Some(setting.default).filter(|text| !text.is_empty());
    let default = default.map_or_else(String::new, |text| format!(" [default: {text}]"));
    let help = format!("{} [env: {}]{default}", setting.doc, variable(setting.name));
    let flag = flag(setting.name, help, setting.kind.as_str());
    match setting.kind {
        ServerKind::Switch => flag.num_args(0..=1).require_equals(true).default_missing_value("true"),
        ServerKind::Members | ServerKind::Addresses => flag.action(ArgAction::Append),
        ServerKind::Text | ServerKind::Address | ServerKind::Number | ServerKind::Size => flag,
    }
}

fn cluster_flag(setting: &Setting) -> Arg {
    let help = format!("{} [env: {}] [default: {}]", setting.doc, variable(setting.name), setting.default());
    flag(setting.name, help, setting.unit()).help_heading("New cluster")
}

impl Args for ServerArgs {
    fn augment_args(command: Command) -> Command {
        let file = Arg::new(CONFIG)
            .long(CONFIG)
            .value_name("FILE")
            .value_parser(clap::value_parser!(PathBuf))
            .help("The configuration file, TOML; see docs/reference/configuration.md [env: UNDERSTUDY_CONFIG]");
        let dev = Arg::new(DEV).long(DEV).action(ArgAction::SetTrue).conflicts_with(CONFIG).help(
            "Run one open node on loopback, with the console, the etcd port and its data in ./understudy-dev; \
             it needs no other flag, and ignores settings in the environment",
        );

        let command = command.arg(dev).arg(file).after_help(SERVER_HELP);
        let command = SERVER_SETTINGS.iter().fold(command, |command, setting| command.arg(server_flag(setting)));
        SETTINGS.iter().fold(command, |command, setting| command.arg(cluster_flag(setting)))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for ServerArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut args = Self::default();
        args.update_from_arg_matches(matches)?;
        Ok(args)
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.is_dev = matches.get_flag(DEV);
        self.file = matches.get_one::<PathBuf>(CONFIG).cloned();
        for name in setting_names() {
            if let Some(given) = matches.get_many::<String>(name) {
                let all: Vec<&str> = given.map(String::as_str).collect();
                self.flags.insert(name.to_owned(), all.join(","));
            }
        }
        Ok(())
    }
}

impl ServerArgs {
    fn sources(self, environment: BTreeMap<String, String>) -> Sources {
        Sources { file: self.file, environment, flags: self.flags }
    }
}

/// The environment variables that may contain settings.
pub fn environment() -> BTreeMap<String, String> {
    let ours = std::env::vars_os().filter_map(|(name, text)| {
        let name = name.into_string().ok()?;
        let is_setting = name.starts_with("UNDERSTUDY_") || name == "RUST_LOG";
        is_setting.then(|| (name, text.to_string_lossy().into_owned()))
    });
    ours.collect()
}

/// Runs a node until it receives a signal to stop.
pub async fn run(args: Box<ServerArgs>) -> anyhow::Result<Exit> {
    let is_dev = args.is_dev;
    let config = if is_dev { dev::prepare(args.flags)? } else { load(args.sources(environment()))? };

    let started = config.clone();
    let on_start = move || if is_dev { dev::announce(&started) } else { dev::release(&started.data_dir) };
    understudy_server::server::run(config, crate::version::commit(), Box::new(on_start)).await?;
    Ok(Exit::Done)
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use understudy_server::config::ServerConfig;
    use understudy_types::{SegmentSize, SyncMode};

    use super::*;
    use crate::command_line::{Cli, Command};

    fn config_of(flags: &[&str], environment: &[(&str, &str)]) -> Result<ServerConfig, String> {
        let base = ["understudy", "server", "--name", "a", "--data-dir", "d"];
        let cli = Cli::try_parse_from(base.iter().chain(flags)).map_err(|error| error.to_string())?;
        let Command::Server(args) = cli.command else { panic!("not a server") };
        let environment = environment.iter().map(|(name, text)| ((*name).to_owned(), (*text).to_owned())).collect();
        load(args.sources(environment)).map_err(|errors| errors.to_string())
    }

    fn config(flags: &[&str]) -> Result<ServerConfig, String> {
        config_of(flags, &[])
    }

    #[test]
    fn settings_have_their_documented_defaults() {
        let config = config(&[]).expect("a configuration");
        assert_eq!(config.advertise, "127.0.0.1:7400");
        assert_eq!(config.wal_segment_size, SegmentSize::DEFAULT);
        assert_eq!(config.settings, understudy_server::settings::Settings::of_new_cluster());
        assert_eq!((config.failover_priority, config.no_sync), (1, false));
    }

    #[test]
    fn the_initial_cluster_is_one_list_or_several_flags() {
        for flags in [
            &["--peer-listen", "127.0.0.1:7401", "--initial-cluster", "a=127.0.0.1:7401,b=127.0.0.1:7402"][..],
            &[
                "--peer-listen=127.0.0.1:7401",
                "--initial-cluster",
                "a=127.0.0.1:7401",
                "--initial-cluster",
                "b=127.0.0.1:7402",
            ],
        ] {
            let config = config(flags).expect("a configuration");
            assert_eq!(config.initial_cluster.len(), 2);
        }
    }

    #[test]
    fn flags_set_server_and_cluster_settings() {
        let flags = [
            "--advertise",
            "h:1",
            "--failover-priority",
            "7",
            "--no-sync",
            "--wal-segment-size",
            "1048576",
            "--synchronous-standby-names",
            "",
            "--sync-mode",
            "required",
            "--primary-timeout",
            "2s",
            "--log-format",
            "json",
            "--log-level",
            "debug",
        ];
        let config = config(&flags).expect("a configuration");
        assert_eq!((config.advertise.as_str(), config.failover_priority, config.no_sync), ("h:1", 7, true));
        assert_eq!(config.wal_segment_size, SegmentSize::MIN);
        let settings = &config.settings;
        assert_eq!((settings.synchronous_standby_names.as_str(), settings.sync_mode), ("", SyncMode::Required));
        assert_eq!((settings.primary_timeout_ms, config.log_level.as_str()), (2_000, "debug"));
        assert_eq!(config.origin_of("sync_mode").to_string(), "flag --sync-mode");
    }

    #[test]
    fn a_schedule_that_never_matches_stops_only_a_new_node() {
        let dir = tempfile::tempdir().expect("a directory");
        let flags =
            [("name", "a"), ("data_dir", dir.path().to_str().expect("text")), ("backup_schedule", "0 2 30 2 *")];
        let flags: BTreeMap<_, _> = flags.map(|(name, text)| (name.to_owned(), text.to_owned())).into();
        let start = || load(ServerArgs { flags: flags.clone(), ..ServerArgs::default() }.sources(BTreeMap::new()));
        assert!(start().is_err_and(|errors| errors.to_string().contains("never matches")));
        std::fs::write(dir.path().join("identity"), "").expect("written");
        assert!(start().is_ok());
    }

    #[test]
    fn the_tls_flags_of_a_server_are_its_settings() {
        let words = ["understudy", "server", "--tls-ca", "ca", "--tls-cert", "cert", "--tls-key", "key"];
        let Command::Server(args) = Cli::try_parse_from(words).unwrap().command else { panic!("not a server") };
        assert_eq!(["tls_ca", "tls_cert", "tls_key"].map(|name| args.flags[name].as_str()), ["ca", "cert", "key"]);
    }

    #[test]
    fn flags_override_the_environment() {
        let environment = [("UNDERSTUDY_NAME", "z"), ("UNDERSTUDY_SYNC_MODE", "async"), ("RUST_LOG", "warn")];
        let config = config_of(&["--sync-mode", "required"], &environment).expect("a configuration");
        assert_eq!((config.name.as_str(), config.settings.sync_mode), ("a", SyncMode::Required));
        assert_eq!(config.log_level, "warn");
        assert_eq!(config.origin_of("log_level").to_string(), "environment RUST_LOG");
    }

    #[test]
    fn invalid_settings_are_refused_with_a_hint() {
        for (flags, hint) in [
            (["--initial-cluster", "a"], "name=host:port"),
            (["--wal-segment-size", "3MiB"], "power of two"),
            (["--sync-mode", "maybe"], "preferred"),
            (["--listen", "localhost"], "flag --listen"),
            (["--no-sync=perhaps", "--no-sync"], "cannot be used multiple times"),
            (["--no-sync=perhaps", "--log-level=info"], "expected true or false"),
            (["--synchronous-standby-names", "ANY 0 (*)"], "flag --synchronous-standby-names"),
        ] {
            let error = config(&flags).expect_err(flags[1]);
            assert!(error.contains(hint), "{flags:?}: {error}");
        }
    }
}
