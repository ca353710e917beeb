use std::time::Duration;

use understudy_client::{ReadOptions, ReadPreference};
use understudy_types::{Lsn, Position, SessionToken, TimelineId};

use super::*;

fn format_of(cli: &Cli) -> String {
    clap::ValueEnum::to_possible_value(&cli.printer()).expect("a name").get_name().to_owned()
}

fn parse(line: &str) -> Result<Cli, clap::Error> {
    let matches = with_negative_numbers(Cli::command()).try_get_matches_from(line.split_whitespace())?;
    clap::FromArgMatches::from_arg_matches(&matches)
}

#[test]
fn clap_accepts_the_definition_of_the_command_line() {
    Cli::command().debug_assert();
}

#[test]
fn global_flags_are_accepted_after_the_command() {
    let cli = parse("understudy status --endpoints a:1,b:2 -o json --timeout 250ms").expect("a command line");
    assert_eq!(cli.global.endpoints, ["a:1", "b:2"]);
    assert_eq!(format_of(&cli), "json");
    assert_eq!(cli.global.options().deadline, Duration::from_millis(250));
}

#[test]
fn only_a_command_with_a_timeout_waits_for_unreachable_nodes() {
    let options = |line: &str| parse(line).expect(line).global.options();
    assert!(!options("understudy put k v").wait_for_nodes);
    assert_eq!(options("understudy put k v").deadline, Duration::from_secs(30));
    assert!(options("understudy put k v --timeout 30s").wait_for_nodes);
}

#[test]
fn a_value_is_an_argument_or_a_file() {
    assert!(parse("understudy put k v").is_ok());
    assert!(parse("understudy put k --file -").is_ok());
    assert!(parse("understudy put k").is_err());
    assert!(parse("understudy put k v --file x").is_err());
    assert!(parse("understudy put k v --if-absent --if-version 0/1@1").is_err());
}

#[test]
fn invalid_arguments_are_refused_with_a_hint() {
    for (line, hint) in [
        ("understudy status --timeout 5", "30s"),
        ("understudy status --timeout 0s", "30s"),
        ("understudy status -o xml", "json"),
        ("understudy status --interval 1s", "--watch"),
        ("understudy put k v --durability max", "off, local, remote_write, on or remote_apply"),
        ("understudy sync cancel", "--all"),
        ("understudy sync cancel --all --request-id 00000000000000000000000000000001", "cannot be used"),
        ("understudy put k v --if-version 17", "LSN@TIMELINE"),
        ("understudy get k --token 0123", "50 hexadecimal digits"),
        ("understudy get k --at 0/1@0", "LSN@TIMELINE"),
        ("understudy get k --at 0/1@1 --token 00", "50 hexadecimal digits"),
        ("understudy get k --max-staleness 0ms", "250ms"),
        ("understudy get k --consistency strong", "linearizable"),
        ("understudy load x --in-flight 0", "1..=4096"),
        ("understudy bench --keys 49", "50..="),
        ("understudy bench --value-size 5MiB", "at most 4MiB"),
        ("understudy config set sync_mode", "NAME=VALUE"),
        ("understudy config set", "NAME=VALUE"),
        ("understudy load", "FILE"),
        ("understudy wal dump", "PATH"),
        ("understudy wal dump x --since yesterday", "2026-12-17T07:15:00Z"),
        ("understudy wal dump x --from 17", "16/B374D848"),
        ("understudy wal dump x --kind abort", "restore-point"),
        ("understudy scan --prefix a --start b", "cannot be used"),
        ("understudy scan --count --limit 1", "cannot be used"),
        ("understudy put k v --ttl 30", "30s"),
        ("understudy put k v --ttl 0s", "1ms to 100 years"),
        ("understudy put k v --lease 17", "16 hexadecimal digits"),
        ("understudy put k v --ttl 1s --lease 00000000000000ff", "cannot be used"),
        ("understudy delete --prefix", "KEY"),
        ("understudy delete --prefix a --if-version 0/1@1", "cannot be used"),
        ("understudy incr k 1.5", "invalid digit"),
        ("understudy txn", "WORD"),
        ("understudy txn get k --file x", "cannot be used"),
        ("understudy lease grant 999ms", "from 1s"),
        ("understudy lock l", "COMMAND"),
        ("understudy lock l --try --wait 1s -- true", "cannot be used"),
        ("understudy watch", "PREFIX"),
        ("understudy watch a/ --slot s", "cannot be used"),
        ("understudy watch --slot s --from 0/1@1", "cannot be used"),
        ("understudy watch --slot s --previous", "cannot be used"),
        ("understudy slot create Search", "a-z, 0-9 and _"),
        ("understudy slot create s --physical --prefix a", "cannot be used"),
        ("understudy slot create s --physical --logical", "cannot be used"),
        ("understudy slot advance s 17", "16/B374D848"),
        ("understudy subscription create s --prefix a", "--from"),
        ("understudy subscription create s --from a:1", "--prefix"),
        ("understudy subscription create s --from a:1 --prefix a --from-password-file f", "--from-user"),
        ("understudy subscription resume s --from-user u", "--from"),
        ("understudy subscription wait 0/010000A0", "LSN@TIMELINE"),
        ("understudy frobnicate", "unrecognized"),
        ("understudy status --frobnicate", "unexpected"),
    ] {
        let error = parse(line).expect_err(line);
        assert_eq!(error.exit_code(), 2, "{line}");
        assert!(error.to_string().contains(hint), "{line}: {error}");
    }
}

#[test]
fn scan_and_watch_take_a_prefix_with_and_without_the_flag() {
    let watched = |words: &str| {
        let Command::Watch(args) = parse(&format!("understudy watch {words}")).expect(words).command else {
            panic!("{words}")
        };
        args.one_prefix().ok()
    };
    for words in ["a/", "--prefix a/", "--prefix=a/", "a/ --prefix"] {
        assert_eq!(watched(words).as_deref(), Some("a/"), "{words}");
    }
    assert_eq!(watched("--prefix"), None);
    assert_eq!(watched("a/ --prefix b/"), None);

    assert!(parse("understudy scan a/ --count").is_ok());
    assert!(parse("understudy scan a/ --prefix b/").is_err());
    assert!(parse("understudy scan a/ --start b").is_err());
}

#[test]
fn a_transaction_has_negative_numbers_and_flags_anywhere() {
    let cli = parse("understudy txn incr k -1 -o json get k -- put k -v").expect("a command line");
    assert_eq!(format_of(&cli), "json");
    let Command::Txn(args) = cli.command else { panic!("{cli:?}") };
    assert_eq!(args.words.join(" "), "incr k -1 get k put k -v");
}

#[test]
fn flags_determine_the_read_options() {
    let options = |flags: &str| {
        let command = parse(&format!("understudy get k {flags}")).expect(flags).command;
        let Command::Get(args) = command else { panic!("{command:?}") };
        args.read.options()
    };
    let position = Position::new(TimelineId::new(2), Lsn::new(0x0100_00A0));
    let token = SessionToken::new(understudy_types::SystemId::new(5), position);
    let any = ReadPreference::Any;
    assert_eq!(options(""), ReadOptions::linearizable().preference(any));
    assert_eq!(options(&format!("--token {token}")), ReadOptions::session(Some(token)).preference(any));
    assert_eq!(options("--at 0/010000A0@2"), ReadOptions::at(position).preference(any));
    let half = Duration::from_millis(500);
    assert_eq!(options("--max-staleness 500ms"), ReadOptions::eventual().max_staleness(half).preference(any));
    assert_eq!(options("--eventual"), ReadOptions::eventual().preference(ReadPreference::Endpoints));
    assert_eq!(
        options("--consistency session --read-from prefer-standby"),
        ReadOptions::session(None).preference(ReadPreference::PreferStandby)
    );
    assert_eq!(
        options(&format!("--consistency linearizable --token {token}")),
        ReadOptions::linearizable().token(token).preference(any)
    );
}

#[test]
fn keywords_are_accepted_in_any_case() {
    for line in [
        "understudy status -o JSON",
        "understudy stop a --mode Fast",
        "understudy get k --consistency EVENTUAL --read-from Prefer_Standby",
        "understudy put k v --durability Remote-Apply",
        "understudy restore --from x --dry-run --timeline Latest --then PAUSE",
    ] {
        parse(line).expect(line);
    }
}

#[test]
fn paths_may_begin_with_a_tilde() {
    let home = std::env::home_dir().expect("a home directory");
    let command = parse("understudy restore --from=~/backups --data-dir=~/data").expect("a command line").command;
    let Command::Restore(args) = command else { panic!("{command:?}") };
    assert_eq!(args.from, format!("file://{}", home.join("backups").display()));
    assert_eq!(args.data_dir, Some(home.join("data")));
}
