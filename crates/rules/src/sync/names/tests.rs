use proptest::prelude::*;

use super::*;
use crate::failover::election::fixture::member;

fn named(text: &str) -> Member {
    Member { name: text.parse().expect("a node name"), ..member(1) }
}

fn on_site(site: &str) -> Member {
    let mut member = member(1);
    site.clone_into(&mut member.tags.site);
    member
}

/// PostgreSQL accepts the same texts (`ALTER SYSTEM SET synchronous_standby_names`).
#[test]
fn accepts_what_postgresql_accepts() {
    for (text, printed) in [
        ("", ""),
        ("a", "FIRST 1 (a)"),
        ("a, b", "FIRST 1 (a, b)"),
        ("a\t,\n b", "FIRST 1 (a, b)"),
        ("*", "FIRST 1 (*)"),
        ("\"*\"", "FIRST 1 (*)"),
        ("a,*", "FIRST 1 (a, *)"),
        ("1", "FIRST 1 (1)"),
        ("1, 2", "FIRST 1 (1, 2)"),
        ("0", "FIRST 1 (0)"),
        ("1 (a)", "FIRST 1 (a)"),
        ("01 (a)", "FIRST 1 (a)"),
        ("first 2 (a,b,c)", "FIRST 2 (a, b, c)"),
        ("ANY 5 (a)", "ANY 5 (a)"),
        ("aNy 1(*)", "ANY 1 (*)"),
        ("ANY 1 (1, 2)", "ANY 1 (1, 2)"),
        ("a, a", "FIRST 1 (a, a)"),
        ("anyx", "FIRST 1 (anyx)"),
        ("\"any\"", "FIRST 1 (\"any\")"),
        ("\"a-b\"", "FIRST 1 (\"a-b\")"),
        ("\"a\"\"b\"", "FIRST 1 (\"a\"\"b\")"),
        ("\"plain\"", "FIRST 1 (plain)"),
        ("\"\"", "FIRST 1 (\"\")"),
        ("a$1", "FIRST 1 (a$1)"),
        ("_x", "FIRST 1 (_x)"),
        ("ä", "FIRST 1 (ä)"),
    ] {
        let names = StandbyNames::parse(text).expect(text);
        assert_eq!(names.to_string(), printed, "{text:?}");
    }
}

/// PostgreSQL rejects the same texts, at the same position.
#[test]
fn rejects_what_postgresql_rejects() {
    for (text, message) in [
        (" ", "found the end at column 2"),
        ("any", "found the end at column 4, expected the number of standbys"),
        ("(a)", "found \"(\" at column 1, expected a standby name"),
        ("FIRST 1 a", "found \"a\" at column 9, expected ( and the list"),
        ("FIRST (a)", "found \"(\" at column 7, expected the number"),
        ("FIRST 1 (any)", "found \"any\" at column 10, expected a standby name (FIRST and ANY"),
        ("ANY \"1\" (a)", "found \"\\\"1\\\"\" at column 5, expected the number"),
        ("ANY 1 ()", "found \")\" at column 8"),
        ("-1 (a)", "found \"-\" at column 1"),
        (
            "a-b",
            "found \"-\" at column 2, expected a comma or the end (names with other characters need double quotes)",
        ),
        ("a.b", "found \".\" at column 2"),
        ("a,", "found the end at column 3"),
        (",a", "found \",\" at column 1"),
        ("a b", "found \"b\" at column 3"),
        ("ä b", "found \"b\" at column 3"),
        ("1a", "found \"a\" at column 2"),
        ("$a", "found \"$\" at column 1"),
        ("'a'", "found \"'\" at column 1"),
        ("2 (a", "found the end at column 5, expected a comma or )"),
        ("2 (a))", "found \")\" at column 6, expected nothing after the list"),
        ("* (a)", "found \"(\" at column 3"),
        ("1.5 (a)", "found \".\" at column 2"),
        ("a, \"b", "the quoted name at column 4 has no closing quote"),
        ("0 (a)", "the number of standbys at column 1 is 0, expected 1 to 2147483647"),
        ("ANY 00 (a)", "the number of standbys at column 5 is 00"),
        ("ANY 2147483648 (a)", "the number of standbys at column 5 is 2147483648"),
        ("ANY 99999999999 (a)", "the number of standbys at column 5 is 99999999999"),
    ] {
        let error = StandbyNames::parse(text).expect_err(text).to_string();
        assert!(error.contains(message), "{text:?}: {error}");
        assert!(error.contains(&format!("{text:?}")), "the message quotes the text: {error}");
    }
}

#[test]
fn the_place_in_the_list_is_the_priority() {
    let names = StandbyNames::parse("FIRST 2 (c, \"node-1\", A, c)").expect("a setting");
    assert_eq!(names.priority_of(&named("C"), ""), Some(1));
    assert_eq!(names.priority_of(&named("NODE-1"), ""), Some(2));
    assert_eq!(names.priority_of(&named("a"), ""), Some(3));
    assert_eq!(names.priority_of(&named("d"), ""), None);
    assert_eq!((names.method(), names.wanted_acks()), (SyncMethod::First, 2));
}

#[test]
fn a_star_matches_all_other_names() {
    let names = StandbyNames::parse("c, *").expect("a setting");
    assert_eq!(names.priority_of(&named("c"), ""), Some(1));
    assert_eq!(names.priority_of(&named("x"), ""), Some(2));
}

#[test]
fn standbys_on_another_site_can_be_preferred() {
    let names = StandbyNames::parse("FIRST 1 (@Other_Site, *)").expect("a setting");
    assert_eq!(names.to_string(), "FIRST 1 (@other_site, *)");
    assert_eq!(names.priority_of(&on_site("east"), "west"), Some(1));
    assert_eq!(names.priority_of(&on_site("west"), "west"), Some(2));
    let names = StandbyNames::parse("ANY 1 (@other_site)").expect("a setting");
    let elsewhere = |standby, primary| names.priority_of(&on_site(standby), primary).is_some();
    assert!(elsewhere("east", "west"));
    // Without both names, they may be on the same site.
    assert!(!elsewhere("west", "west") && !elsewhere("", "west") && !elsewhere("east", "") && !elsewhere("", ""));
    let error = StandbyNames::parse("@east").expect_err("unknown").to_string();
    assert!(error.contains("found \"@east\" at column 1") && error.contains("@other_site"), "{error}");
}

#[test]
fn with_any_all_have_the_same_priority() {
    let names = StandbyNames::parse("ANY 2 (a, b)").expect("a setting");
    assert_eq!(names.priority_of(&named("a"), ""), Some(1));
    assert_eq!(names.priority_of(&named("b"), ""), Some(1));
    assert_eq!(names.priority_of(&named("c"), ""), None);
    assert_eq!((names.method(), names.wanted_acks()), (SyncMethod::Any, 2));
}

#[test]
fn the_empty_setting_requires_no_standby() {
    let names = StandbyNames::parse("").expect("a setting");
    assert!(names.is_empty());
    assert_eq!(names, StandbyNames::empty());
    assert_eq!((names.wanted_acks(), names.priority_of(&named("a"), "")), (0, None));
}

#[test]
fn the_text_and_its_printed_form_have_a_length_limit() {
    let long = "a".repeat(StandbyNames::BYTES_MAX + 1);
    assert_eq!(StandbyNames::parse(&long), Err(StandbyNamesError::TooLong { bytes: long.len() }));
    let dense = vec!["a"; StandbyNames::BYTES_MAX / 2].join(",");
    assert!(matches!(StandbyNames::parse(&dense), Err(StandbyNamesError::TooLong { bytes }) if bytes > dense.len()));
    let fits = "a".repeat(StandbyNames::BYTES_MAX - "FIRST 1 ()".len());
    assert!(StandbyNames::parse(&fits).is_ok());
}

/// Generates texts that are valid or nearly valid.
fn nearly_valid() -> impl Strategy<Value = String> {
    let piece = prop_oneof![
        Just("FIRST "),
        Just("any "),
        Just("1"),
        Just("2 "),
        Just("0"),
        Just("("),
        Just(")"),
        Just(","),
        Just(" "),
        Just("a"),
        Just("b1"),
        Just("*"),
        Just("\"x-y\""),
        Just("\"\"\"\""),
        Just("\""),
        Just("-"),
        Just("é"),
    ];
    proptest::collection::vec(piece, 0..9).prop_map(|pieces| pieces.concat())
}

proptest! {
    #[test]
    fn parses_what_it_prints(names in proptest::collection::vec("[a-zA-Z0-9*\" $é-]{0,6}", 1..6), acks in 1_u32..9, any: bool) {
        let quoted: Vec<String> = names.iter().map(|name| format!("\"{}\"", name.replace('"', "\"\""))).collect();
        let text = format!("{} {acks} ({})", if any { "any" } else { "first" }, quoted.join(" ,"));
        let parsed = StandbyNames::parse(&text).expect("in the grammar");
        prop_assert_eq!(StandbyNames::parse(&parsed.to_string()), Ok(parsed));
    }

    #[test]
    fn nearly_valid_texts_are_rejected_or_round_trip(text in nearly_valid()) {
        match StandbyNames::parse(&text) {
            Ok(parsed) => {
                prop_assert_eq!(parsed.wanted_acks() == 0, text.is_empty());
                prop_assert_eq!(StandbyNames::parse(&parsed.to_string()), Ok(parsed));
            }
            Err(error) => prop_assert!(error.to_string().contains("synchronous_standby_names")),
        }
    }

    #[test]
    fn any_text_is_rejected_or_round_trips(text: String) {
        prop_assert!(StandbyNames::parse(&text).map_or(true, |parsed| parsed.to_string().parse() == Ok(parsed)));
    }
}
