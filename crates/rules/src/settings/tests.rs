use proptest::prelude::*;

use understudy_types::{DurabilityLevel, SyncMode};

use super::*;

/// A valid value of a setting of kind text.
fn example(setting: &Setting) -> &'static str {
    match setting.name {
        "backup_schedule" => "0 2 * * *",
        "max_async_lag" => "500ms",
        "etcd_version" => "3.6.1",
        "etcd_alarms" => "NOSPACE:0,CORRUPT:1f",
        _ => "file:///mnt/backups",
    }
}

fn changes(of: &[(&str, &str)]) -> BTreeMap<String, String> {
    of.iter().map(|(name, text)| ((*name).to_owned(), (*text).to_owned())).collect()
}

fn error_text(of: &[(&str, &str)]) -> String {
    let errors = apply_changes(&Settings::default(), &changes(of)).expect_err("an error");
    errors.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n")
}

#[test]
fn every_default_passes_its_own_check() {
    assert_eq!(check(&Settings::default()), []);
    let all = SETTINGS.iter().map(|setting| (setting.name.to_owned(), setting.default())).collect();
    assert_eq!(apply_changes(&Settings::default(), &all), Ok(Settings::of_new_cluster()));
}

#[test]
fn the_table_has_each_setting_once_with_a_description() {
    for (index, setting) in SETTINGS.iter().enumerate() {
        assert!(SETTINGS[..index].iter().all(|other| other.name != setting.name), "{}", setting.name);
        assert!(setting.name.bytes().all(|b| b.is_ascii_lowercase() || b == b'_'), "{}", setting.name);
        assert!(!setting.doc.ends_with('.') && setting.doc.len() > 20, "{}", setting.name);
    }
}

#[test]
fn only_the_settings_of_the_oldest_supported_version_need_no_feature() {
    // Nodes of the last release reject other settings. If they rejected a change that newer nodes apply, the cluster states would differ.
    let oldest = SETTINGS.iter().filter(|setting| setting.feature.is_none()).count();
    assert_eq!(oldest, 41, "a new setting needs a feature");
}

/// A valid value that differs from the default of a new cluster.
fn other_value(setting: &Setting) -> String {
    match setting.kind {
        Kind::StandbyNames => "FIRST 1 (b)".to_owned(),
        Kind::Choice { words, .. } => {
            words.iter().find(|word| **word != setting.default()).expect("two words").to_string()
        }
        Kind::Text { .. } => example(setting).to_owned(),
        Kind::Time(number) => format_ms(number.max),
        Kind::Size(number) => format_bytes(number.max),
        Kind::Count(number) => number.max.to_string(),
    }
}

fn stored(settings: &Settings) -> serde_json::Map<String, serde_json::Value> {
    serde_json::to_value(settings).expect("json").as_object().expect("an object").clone()
}

/// The name under which Raft stores the setting.
fn stored_name(setting: &Setting) -> String {
    let mut settings = Settings::of_new_cluster();
    let before = stored(&settings);
    setting.set(&mut settings, &other_value(setting)).expect("in bounds");

    let mut changed = stored(&settings);
    changed.retain(|field, value| before[field] != *value);
    assert_eq!(changed.len(), 1, "{} must change one field", setting.name);
    changed.keys().next().expect("one field").clone()
}

#[test]
fn each_field_is_stored_in_the_order_of_the_table() {
    let settings = Settings::default();
    let values = stored(&settings);
    let fields = SETTINGS.iter().map(stored_name).map(|name| format!("\"{name}\":{}", values[&name]));

    let expected = format!("{{{}}}", fields.collect::<Vec<_>>().join(","));
    assert_eq!(serde_json::to_string(&settings).expect("json"), expected);
}

#[test]
fn recorded_settings_keep_their_order_stored_form_defaults_and_bounds() {
    let of_old_log = stored(&serde_json::from_str("{}").expect("a log that is older than every setting"));
    let of_new_cluster = stored(&Settings::of_new_cluster());
    let describe = |setting: &Setting| {
        let field = stored_name(setting);
        let columns = [
            setting.name.to_owned(),
            field.clone(),
            of_old_log[&field].to_string(),
            of_new_cluster[&field].to_string(),
            setting.takes.as_str().to_owned(),
            setting.unit().to_owned(),
            setting.bounds(),
        ];
        columns.join(" | ")
    };

    let recorded: Vec<&str> = include_str!("recorded.txt").lines().filter(|line| !line.starts_with('#')).collect();
    let is_recorded = |setting: &&Setting| recorded.iter().any(|line| line.split(' ').next() == Some(setting.name));
    let actual: Vec<String> = SETTINGS.iter().filter(is_recorded).map(describe).collect();
    assert_eq!(actual.join("\n"), recorded.join("\n"));
}

#[test]
fn the_words_of_a_choice_are_those_of_its_type() {
    let of = |name: &str| Setting::find(name).expect("a setting").bounds().replace(',', "");
    for (name, error) in [
        ("sync_mode", "?".parse::<SyncMode>().expect_err("no mode").to_string()),
        ("default_durability", "?".parse::<DurabilityLevel>().expect_err("no level").to_string()),
    ] {
        let (_, listed) = error.split_once("expected ").expect("the words that would do");
        assert_eq!(of(name), listed.replace(',', "").replace(" or ", " "), "{name}");
    }
}

#[test]
fn bounds_are_inclusive() {
    for setting in &SETTINGS {
        let (Kind::Time(number) | Kind::Size(number) | Kind::Count(number)) = setting.kind else { continue };
        let text = |value: u64| match setting.kind {
            Kind::Time(_) => format_ms(value),
            Kind::StandbyNames | Kind::Choice { .. } | Kind::Text { .. } | Kind::Size(_) | Kind::Count(_) => {
                value.to_string()
            }
        };
        let holds = |value: u64| setting.set(&mut Settings::default(), &text(value)).is_ok();
        assert!(holds(number.min) && holds(number.max) && !holds(number.max + 1), "{}", setting.name);
        assert_eq!(holds(0), number.min == 0 || number.zero.is_some(), "{}", setting.name);
        assert!(number.min < 2 || !holds(number.min - 1), "{}", setting.name);
    }
}

#[test]
fn an_error_names_the_accepted_values() {
    for (name, text, hints) in [
        ("sync_mod", "async", &["no setting \"sync_mod\"", "did you mean sync_mode?"][..]),
        ("frobnicate", "1", &["no setting \"frobnicate\"", "config show"]),
        ("sync_mode", "maybe", &["sync_mode cannot be \"maybe\"", "async, preferred, required"]),
        ("primary_timeout", "499ms", &["500ms to 1h"]),
        ("primary_timeout", "5", &["250ms, 30s or 5min"]),
        ("wal_keep_size", "2TB", &["0 to 1TiB", "1GiB"]),
        ("Synchronous_Commit", "on", &["the corresponding setting is default_durability"]),
        ("wal_level", "replica", &["leave it out"]),
        ("wal_sender_timeout", "1ms", &["100ms to 1d, or 0 (never)"]),
        ("max_wal_senders", "0", &["1 to 1000"]),
        ("synchronous_standby_names", "ANY 0 (*)", &["the number of standbys at column 5 is 0", "ANY 1 (*)"]),
        ("synchronous_standby_names", "ANY 1 (", &["column"]),
        ("synchronous_standby_names", "\"a", &["no closing quote"]),
        ("archive_url", "backups", &["archive_url cannot be \"backups\"", "file:///DIRECTORY", "s3://BUCKET"]),
        ("archive_url", "s3://key:secret@bucket", &["cannot be \"s3://***@bucket\""]),
    ] {
        let message = error_text(&[(name, text)]);
        for hint in hints {
            assert!(message.contains(hint), "{name}={text}: {message}");
        }
    }
}

#[test]
fn changes_go_into_raft_in_the_released_spelling() {
    for (given, canonical) in [
        (("wal_keep_size", "1.5GB"), ("wal_keep_size", "1536MiB")),
        (("Checkpoint-Timeout", "1h30m"), ("checkpoint_timeout", "90min")),
        (("sync_mode", "REQUIRED"), ("sync_mode", "required")),
        (("automatic_failover", "false"), ("automatic_failover", "off")),
        (("default_durability", "Remote-Apply"), ("default_durability", "remote_apply")),
        (("archive_mode", "yes"), ("archive_mode", "on")),
        (("archive_url", "/mnt/backups/"), ("archive_url", "file:///mnt/backups")),
        (("backup_schedule", "@daily"), ("backup_schedule", "0 0 * * *")),
        (("synchronous_standby_names", "any 1(*)"), ("synchronous_standby_names", "any 1(*)")),
    ] {
        let (given, canonical) = (changes(&[given]), changes(&[canonical]));
        let next = apply_changes(&Settings::default(), &given).expect("valid");
        assert_eq!(canonical_changes(&next, &given), canonical);
        assert_eq!(apply_changes(&Settings::default(), &canonical), Ok(next));
    }
}

#[test]
fn a_number_that_postgresql_reads_as_megabytes_gets_a_warning() {
    let warning = |name, text| Setting::find(name).expect("a setting").warning(text);
    assert!(warning("wal_keep_size", "512").is_some_and(|warning| warning.contains("write 512MB or 512B")));
    for (name, text) in [
        ("wal_keep_size", "0"),
        ("wal_keep_size", "512B"),
        ("wal_keep_size", "16777216"),
        ("max_lag_on_failover", "512"),
    ] {
        assert_eq!(warning(name, text), None, "{name}={text}");
    }
}

#[test]
fn all_errors_are_reported_together() {
    let message =
        error_text(&[("sync_mode", "x"), ("nonsense", "y"), ("checkpoint_timeout", "1ms"), ("wal_keep_size", "0")]);
    assert_eq!(message.lines().count(), 3, "{message}");
}

#[test]
fn conflicting_settings_are_rejected() {
    let message = error_text(&[("request_id_retention", "10s")]);
    assert!(message.contains("commit_deadline (30s)"), "{message}");
}

#[test]
fn request_ids_are_kept_as_long_as_clients_need_them() {
    let kept =
        |request_id_retention_ms| Settings { request_id_retention_ms, ..Settings::default() }.request_ids_kept_ms();
    assert_eq!((kept(1_000), kept(3_600_000)), (600_000, 3_600_000));
}

#[test]
fn only_one_kind_of_archive_can_be_set() {
    let message = error_text(&[("archive_url", "s3://backups"), ("archive_command", "true")]);
    assert_eq!(message, "archive_url and archive_command cannot both be set; set one of them to an empty value");
}

#[test]
fn missing_fields_of_an_older_state_have_their_defaults() {
    let old = r#"{"synchronous_standby_names":"FIRST 1 (b)","sync_mode":"required","primary_timeout_ms":2000,"max_lag_on_failover_bytes":7}"#;
    let settings: Settings = serde_json::from_str(old).expect("an older state");
    let expected = Settings {
        synchronous_standby_names: "FIRST 1 (b)".to_owned(),
        sync_mode: SyncMode::Required,
        primary_timeout_ms: 2_000,
        adaptive_timeout: false,
        max_lag_on_failover_bytes: 7,
        ..Settings::default()
    };
    assert_eq!(settings, expected);
}

#[test]
fn error_messages_are_bounded() {
    let long = "x".repeat(1 << 20);
    assert!(error_text(&[(&long, "1")]).len() < 300);
    for setting in &SETTINGS {
        assert!(error_text(&[(setting.name, &long)]).len() < 500, "{}", setting.name);
        assert!(error_text(&[(setting.name, &format!("\"{long}"))]).len() < 500, "{}", setting.name);
    }
    let many: BTreeMap<String, String> = (0..100_000).map(|i| (format!("n{i}"), String::new())).collect();
    assert_eq!(apply_changes(&Settings::default(), &many).expect_err("an error").len(), ERRORS_MAX);
}

fn valid_text(index: usize, number: u64) -> (String, String) {
    let setting = &SETTINGS[index % SETTINGS.len()];
    let within = |of: Number| of.min + number % (of.max - of.min + 1);
    let text = match setting.kind {
        Kind::StandbyNames => ["", "ANY 1 (*)", "first 2 (a, \"b-c\")", "x"][(number % 4) as usize].to_owned(),
        Kind::Choice { words, .. } => words[(number % words.len() as u64) as usize].to_owned(),
        Kind::Text { .. } => ["", example(setting)][(number % 2) as usize].to_owned(),
        Kind::Time(of) => format_ms(within(of)),
        Kind::Size(of) => format_bytes(within(of)),
        Kind::Count(of) => within(of).to_string(),
    };
    (setting.name.to_owned(), text)
}

proptest! {
    #[test]
    fn any_text_is_rejected_or_round_trips(index in 0..SETTINGS.len(), text in ".*") {
        let setting = &SETTINGS[index];
        let mut settings = Settings::default();
        if setting.set(&mut settings, &text).is_ok() {
            let mut again = Settings::default();
            setting.set(&mut again, &setting.get(&settings)).expect("what is shown can be set");
            prop_assert_eq!(settings, again);
        } else {
            prop_assert_eq!(settings, Settings::default());
        }
    }

    #[test]
    fn valid_settings_round_trip(picks in proptest::collection::vec((0..SETTINGS.len(), any::<u64>()), 0..20)) {
        let mut settings = Settings::default();
        for (name, text) in picks.into_iter().map(|(index, number)| valid_text(index, number)) {
            Setting::find(&name).expect("known").set(&mut settings, &text).expect("in bounds");
        }
        let all = SETTINGS.iter().map(|setting| (setting.name.to_owned(), setting.get(&settings))).collect();
        match apply_changes(&Settings::default(), &all) {
            Ok(again) => prop_assert_eq!(again, settings),
            Err(errors) => prop_assert_eq!(errors, check(&settings)),
        }
    }

    #[test]
    fn configured_settings_pass_the_check(picks in proptest::collection::vec((0..SETTINGS.len(), any::<u64>()), 0..20)) {
        let picks = picks.into_iter().map(|(index, number)| valid_text(index, number)).collect();
        if let Ok(settings) = apply_changes(&Settings::default(), &picks) {
            prop_assert_eq!(check(&settings), []);
        }
    }
}
