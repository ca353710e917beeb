//! Checks that docs/reference/command-line.md describes the commands as they are defined. With `UPDATE_DOCS=1`, the test writes the page.

use clap::{Arg, Command, CommandFactory};
use understudy_server::config::setting_names;

use super::Cli;
use super::foreign::{COMMANDS, FLAGS, OTHERS};

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/command-line.md");

const INTRODUCTION: &str = "\
# Command line

<!-- crates/cli/src/command_line/docs_tests.rs generates this page from the help texts. -->

`understudy COMMAND --help` prints the same texts. Results go to standard output, errors and warnings to standard error.
[Configuration](configuration.md#spellings) lists the spellings of sizes, durations, times and positions.
";

/// Escapes what Markdown would take for markup.
fn prose(text: &str) -> String {
    text.replace('|', "\\|").replace('<', "\\<").replace('*', "\\*")
}

fn about(command: &Command) -> String {
    prose(&command.get_about().expect("every command has a description").to_string())
}

fn after_help(command: &Command) -> String {
    command.get_after_help().map_or_else(String::new, |text| format!("\n```text\n{text}\n```\n"))
}

fn spelling(argument: &Arg) -> String {
    let short = argument.get_short().map(|short| format!("-{short},"));
    let long = argument.get_long().map(|long| format!("--{long}"));
    let name = argument.get_value_names().map_or_else(|| argument.get_id().to_string(), |names| names[0].to_string());
    let value = argument.get_action().takes_values().then(|| name.to_uppercase());
    [short, long, value].into_iter().flatten().collect::<Vec<_>>().join(" ")
}

fn meaning(argument: &Arg) -> String {
    let mut parts: Vec<String> = argument.get_help().map(ToString::to_string).into_iter().collect();
    if argument.get_action().takes_values() {
        let words = argument.get_possible_values().into_iter().filter(|word| !word.is_hide_set()).map(|word| {
            let help = word.get_help().map_or_else(String::new, |help| format!(" ({help})"));
            format!("`{}`{help}", word.get_name())
        });
        parts.extend(Some(words.collect::<Vec<_>>().join(", ")).filter(|words| !words.is_empty()));
        let defaults = argument.get_default_values().iter().filter(|default| !default.is_empty());
        parts.extend(defaults.map(|default| format!("Default: `{}`", default.display())));
    }
    parts.extend(argument.get_env().map(|variable| format!("Variable: `{}`", variable.display())));
    prose(&parts.join(". "))
}

/// The flags of the settings are left out, because docs/reference/configuration.md has them.
fn arguments(command: &Command) -> String {
    let is_setting =
        |argument: &Arg| command.get_name() == "server" && setting_names().any(|name| argument.get_id() == name);
    let listed = command.get_arguments().filter(|argument| !argument.is_hide_set() && !is_setting(argument));
    let rows: String =
        listed.map(|argument| format!("| `{}` | {} |\n", spelling(argument), meaning(argument))).collect();
    let settings = match command.get_arguments().any(is_setting) {
        true => "| `--SETTING VALUE` | Any [setting](configuration.md), with `-` for `_` in its name |\n",
        false => "",
    };
    if rows.is_empty() { rows } else { format!("\n| argument | meaning |\n|---|---|\n{rows}{settings}") }
}

fn section(path: &str, command: &Command) -> String {
    let mut text = String::new();
    if !command.is_subcommand_required_set() {
        let usage = command.clone().bin_name(format!("understudy {path}")).render_usage().to_string();
        let usage = usage.trim_start_matches("Usage: ");
        text = format!(
            "\n### {path}\n\n{}.\n\n    {usage}\n{}{}",
            about(command),
            arguments(command),
            after_help(command)
        );
    }
    let subcommands = command.get_subcommands().filter(|command| !command.is_hide_set());
    subcommands.fold(text, |text, command| text + &section(&format!("{path} {}", command.get_name()), command))
}

fn pointers(table: &[(&[&str], &str)], ours: fn(&str) -> String) -> String {
    table.iter().map(|(theirs, text)| format!("| `{}` | {} |\n", theirs.join("`, `"), ours(text))).collect()
}

fn page() -> String {
    let root = Cli::command();
    let commands = || root.get_subcommands().filter(|command| !command.is_hide_set());
    let sections: String = commands().map(|command| section(command.get_name(), command)).collect();
    let (options, exit_codes) = (arguments(&root), after_help(&root));
    let foreign = pointers(&COMMANDS, |ours| format!("`understudy {ours}`"))
        + &pointers(&FLAGS, |ours| format!("`{ours}`"))
        + &pointers(&OTHERS, prose);
    format!(
        "{INTRODUCTION}\n## Options and exit codes of all commands\n{options}{exit_codes}\n## Commands\n{sections}\n\
         ## Names from PostgreSQL, Patroni and etcd\n\nThese names are not accepted, but the error points to ours.\n\n\
         | there | here |\n|---|---|\n{foreign}"
    )
}

#[test]
fn the_documentation_matches_the_command_line() {
    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(PAGE, page()).expect("written");
    }
    let written = std::fs::read_to_string(PAGE).expect(PAGE);
    assert!(
        written == page(),
        "docs/reference/command-line.md differs from the help texts; run this test with UPDATE_DOCS=1"
    );
}
