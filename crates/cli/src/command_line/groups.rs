//! Lists the commands in `--help` by subject. `clap` has headings only for arguments.

use clap::Command;

const GROUPS: [(&str, &[&str]); 10] = [
    ("Read and write", &["get", "put", "delete", "scan", "incr", "txn", "watch"]),
    ("Coordinate", &["lease", "lock", "prepare", "prepared"]),
    ("Run servers", &["server", "demo", "config", "apply", "members", "restart", "finish-upgrade", "stop"]),
    ("Inspect", &["status", "doctor", "usage", "activity", "verify", "replication", "sync", "ping", "debug"]),
    ("Fail over", &["switchover", "failover", "pause", "resume", "why", "events", "history"]),
    ("Undo and restore", &["changes", "undo", "backup", "restore-point", "restore", "recover", "wal"]),
    ("Change the site", &["demote", "promote", "fence", "unfence"]),
    ("Move data", &["dump", "load", "import", "subscription", "slot"]),
    ("Secure", &["cert", "user", "role", "access", "login", "whoami"]),
    ("Other", &["bench", "version", "completion", "man"]),
];

/// Only for parsing: completions and man pages would leave out the commands, which the result hides from `clap`'s own list.
pub(super) fn with_grouped_help(root: Command) -> Command {
    let header = root.get_styles().get_header();
    let literal = root.get_styles().get_literal();
    let width = root.get_subcommands().map(|command| command.get_name().len()).max().unwrap_or(0);

    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (title, names) in GROUPS {
        template += &format!("\n{header}{title}:{header:#}\n");
        for command in names.iter().filter_map(|name| root.find_subcommand(name)) {
            let about = command.get_about().cloned().unwrap_or_default();
            template += &format!("  {literal}{:width$}{literal:#}  {about}\n", command.get_name());
        }
    }
    template += "\n{all-args}{after-help}";

    root.help_template(template)
        .override_usage("understudy [OPTIONS] <COMMAND>")
        .mut_subcommands(|command| command.hide(true))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use crate::command_line::Cli;

    #[test]
    fn the_help_of_a_command_has_its_own_flags_before_the_global_ones() {
        let mut root = Cli::command();
        root.build();
        let mut commands: Vec<_> = root.get_subcommands().filter(|it| it.get_name() != "help").cloned().collect();
        while let Some(mut command) = commands.pop() {
            let help = command.render_help().to_string();
            let (own, _) = help.split_once("\nGlobal options:").unwrap();
            for argument in command.get_arguments().filter(|it| !it.is_hide_set()) {
                let Some(flag) = argument.get_long() else { continue };
                let is_apart = argument.get_help_heading().is_some_and(|it| it.starts_with("Global options"));
                assert!(is_apart || own.contains(&format!("--{flag}")), "{flag}: {help}");
                assert!(!is_apart || argument.is_global_set(), "{flag}: {help}");
            }
            assert!(!own.contains("--expect-cluster <"), "{help}");
            commands.extend(command.get_subcommands().filter(|it| it.get_name() != "help").cloned());
        }
    }

    #[test]
    fn the_help_begins_with_get_and_has_every_command_in_one_group() {
        let help = Cli::from_words(vec!["understudy".into(), "--help".into()]).unwrap_err().to_string();
        assert!(help.contains("<COMMAND>\n\nRead and write:\n  get "), "{help}");

        for command in Cli::command().get_subcommands().filter(|command| !command.is_hide_set()) {
            let name = command.get_name();
            assert_eq!(help.matches(&format!("\n  {name}  ")).count(), 1, "{name} belongs in GROUPS once");
        }
    }
}
