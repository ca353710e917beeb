//! `understudy config`: shows, changes and checks settings.

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};
use serde::Serialize;
use understudy_api::v1;
use understudy_client::{Client, ClientError};
use understudy_server::config::{CheckedConfig, check_permissions, check_start};

use crate::args::parse_assignment;
use crate::exit::Exit;
use crate::output::{Printer, Report, Table, fields, one_line, yes_or_no};
use crate::server::environment;

#[derive(Debug, Args)]
pub struct ConfigArgs {
    #[command(subcommand)]
    pub command: ConfigCommand,
}

#[derive(Debug, Subcommand)]
pub enum ConfigCommand {
    /// Show the settings of the cluster and of the server that answers, with their values and origins
    Show {
        /// Show all details of this setting
        name: Option<String>,
    },
    /// Print only the value of a setting
    Get {
        /// A setting of the cluster, or of the server that answers
        #[arg(value_parser = NonEmptyStringValueParser::new())]
        name: String,
    },
    /// Change settings of the running cluster, all of them or none
    Set {
        /// For example sync_mode=required primary_timeout=2s; NAME= sets an empty value
        #[arg(required = true, value_name = "NAME=VALUE", value_parser = parse_assignment)]
        assignments: Vec<(String, String)>,
    },
    /// Reset settings of the cluster to their defaults
    Reset {
        /// Settings of the cluster
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
    },
    /// Check a configuration file without a server; lists all errors and exits with 1 if there are any
    Check {
        /// A configuration file in TOML
        #[arg(value_name = "FILE")]
        file: PathBuf,
    },
}

/// Runs a subcommand. `connect` is only called if the subcommand needs a cluster.
pub async fn run(
    command: ConfigCommand,
    printer: Printer,
    connect: impl AsyncFnOnce() -> anyhow::Result<Client>,
) -> anyhow::Result<Report> {
    match command {
        ConfigCommand::Show { name } => show(&connect().await?, name.as_deref()).await,
        ConfigCommand::Get { name } => get(&connect().await?, &name).await,
        ConfigCommand::Set { assignments } => {
            let mut settings = std::collections::HashMap::new();
            for (name, value) in assignments {
                if settings.insert(name.clone(), value).is_some() {
                    return Err(ClientError::Invalid { message: format!("{name} is given twice; give it once") }.into());
                }
            }
            let request = v1::SetSettingsRequest { settings, ..Default::default() };
            set(&connect().await?, request).await
        }
        ConfigCommand::Reset { names } => {
            let request = v1::SetSettingsRequest { reset: names, ..Default::default() };
            set(&connect().await?, request).await
        }
        ConfigCommand::Check { file } => check(printer, &file),
    }
}

async fn show(client: &Client, name: Option<&str>) -> anyhow::Result<Report> {
    let response = client.show_settings(name.unwrap_or_default()).await?;
    let text = match name {
        Some(_) => response.settings.iter().map(setting_text).collect(),
        None => settings_text(&response),
    };
    Ok(Report::new(text, &response.settings))
}

async fn get(client: &Client, name: &str) -> anyhow::Result<Report> {
    let setting = client.show_settings(name).await?.settings.pop().context("the server returned no setting")?;
    Ok(Report::new(format!("{}\n", one_line(&setting.value)), &setting))
}

async fn set(client: &Client, request: v1::SetSettingsRequest) -> anyhow::Result<Report> {
    let response = client.set_settings(request).await?;
    let warning = (!response.warning.is_empty()).then(|| format!("warning: {}", response.warning));
    Ok(Report::new(changes_text(&response), &response).notes(warning))
}

fn check(printer: Printer, file: &Path) -> anyhow::Result<Report> {
    let mut checked = check_start(file, environment());
    // A pipe can be read only once.
    if file.is_file() {
        check_permissions(file, &mut checked);
    }

    let CheckedConfig { errors, warnings } = checked;
    let errors: Vec<String> = errors.iter().map(ToString::to_string).collect();
    printer.print(Report::empty().text_notes(warnings.iter().map(|warning| format!("warning: {warning}"))))?;

    let json = JsonChecked { ok: errors.is_empty(), errors: &errors, warnings: &warnings };
    if errors.is_empty() {
        return Ok(Report::new(format!("{}: no errors\n", file.display()), json));
    }
    Ok(Report::from(Exit::Failed).json(json).text_notes(errors.iter().map(|error| format!("error: {error}"))))
}

/// Makes an empty value visible.
pub fn quoted(value: &str) -> String {
    if value.is_empty() { "\"\"".to_owned() } else { value.to_owned() }
}

fn spaced(takes_effect: v1::TakesEffect) -> String {
    takes_effect.to_string().replace('_', " ")
}

fn settings_text(response: &v1::ShowSettingsResponse) -> String {
    let mut text = String::new();
    for (scope, title) in [
        (v1::SettingScope::Cluster, format!("settings of the cluster, generation {}:\n", response.generation)),
        (v1::SettingScope::Server, format!("\nsettings of server {}:\n", response.answered_by)),
    ] {
        let pending = |setting: &v1::Setting| if setting.pending_restart { " (pending restart)" } else { "" };
        let table = Table::of(response.settings.iter().filter(|setting| setting.scope() == scope))
            .text("NAME", |setting| &setting.name)
            .text("VALUE", |setting| quoted(&setting.value) + pending(setting))
            .text("ORIGIN", |setting| &setting.origin)
            .text("BOUNDS", |setting| &setting.bounds);
        text.push_str(&title);
        text.push_str(&table.render());
    }
    let problems = response.settings.iter().filter(|setting| !setting.problem.is_empty());
    let problems: String =
        problems.map(|setting| format!("{}: {}\n", setting.name, one_line(&setting.problem))).collect();
    if problems.is_empty() { text } else { format!("{text}\n{problems}") }
}

fn setting_text(setting: &v1::Setting) -> String {
    let mut lines = vec![
        ("name", setting.name.clone()),
        ("value", quoted(&setting.value)),
        ("default", quoted(&setting.default_value)),
        ("allowed", setting.bounds.clone()),
        ("origin", setting.origin.clone()),
        ("scope", setting.scope().to_string()),
        ("change", spaced(setting.takes_effect())),
        ("pending", yes_or_no(setting.pending_restart).to_owned()),
        ("about", setting.doc.clone()),
    ];
    if !setting.problem.is_empty() {
        lines.push(("problem", setting.problem.clone()));
    }
    fields(9, lines)
}

fn changes_text(response: &v1::SetSettingsResponse) -> String {
    if response.changes.is_empty() {
        return format!("no changes, generation {}\n", response.generation);
    }

    let table = Table::of(&response.changes)
        .text("NAME", |change| &change.name)
        .text("OLD", |change| quoted(&change.before))
        .text("NEW", |change| quoted(&change.after))
        .text("TAKES EFFECT", |change| spaced(change.takes_effect()));
    format!("changed, generation {}:\n{}", response.generation, table.render())
}

#[derive(Serialize)]
struct JsonChecked<'a> {
    ok: bool,
    errors: &'a [String],
    warnings: &'a [String],
}

#[cfg(test)]
mod tests {
    use super::*;

    fn setting(name: &str, value: &str, scope: v1::SettingScope) -> v1::Setting {
        v1::Setting {
            name: name.to_owned(),
            value: value.to_owned(),
            origin: "default".to_owned(),
            scope: scope.into(),
            bounds: "anything".to_owned(),
            ..v1::Setting::default()
        }
    }

    #[test]
    fn settings_are_printed_as_a_table_for_each_scope() {
        let mut rule = setting("synchronous_standby_names", "", v1::SettingScope::Cluster);
        rule.problem = "no standby can acknowledge commits".to_owned();
        let mut level = setting("log_level", "info", v1::SettingScope::Server);
        level.pending_restart = true;
        let response = v1::ShowSettingsResponse {
            settings: vec![rule, level],
            answered_by: "n1".to_owned(),
            generation: 7,
            ..Default::default()
        };
        assert_eq!(
            settings_text(&response),
            "settings of the cluster, generation 7:\n\
             NAME                       VALUE  ORIGIN   BOUNDS\n\
             synchronous_standby_names  \"\"     default  anything\n\
             \n\
             settings of server n1:\n\
             NAME       VALUE                   ORIGIN   BOUNDS\n\
             log_level  info (pending restart)  default  anything\n\
             \n\
             synchronous_standby_names: no standby can acknowledge commits\n"
        );
    }

    #[test]
    fn a_change_is_printed_with_old_and_new_value() {
        let change = v1::SettingChange {
            name: "sync_mode".to_owned(),
            before: "preferred".to_owned(),
            after: "required".to_owned(),
            takes_effect: v1::TakesEffect::AtOnce.into(),
        };
        let response = v1::SetSettingsResponse { generation: 9, changes: vec![change], warning: String::new() };
        assert_eq!(
            changes_text(&response),
            "changed, generation 9:\n\
             NAME       OLD        NEW       TAKES EFFECT\n\
             sync_mode  preferred  required  at once\n"
        );
        assert!(changes_text(&v1::SetSettingsResponse::default()).starts_with("no changes"));
    }
}
