use proptest::prelude::*;
use understudy_types::{RequestId, TimelineId};

use super::*;
use crate::args::KeyArgs;

const TEXT_KEYS: KeyArgs = KeyArgs { hex_key: false };
const MINUTE: Duration = Duration::from_secs(60);

/// `''` is an empty word.
fn words(line: &str) -> Words {
    Words::new(line.split_whitespace().map(|word| word.replace("''", "")).collect(), TEXT_KEYS)
}

#[track_caller]
fn assert_means(words: Words, expected: Txn) {
    let id = RequestId::new([1; 16]);
    assert_eq!(parse(words, false).unwrap().0.request_id(id), expected.request_id(id));
}

#[test]
fn every_step_is_parsed_with_its_options() {
    let steps: [(&str, Step); 14] = [
        ("get k", Step::get("k")),
        ("get-prefix p", Step::range(Keys::prefix("p")).into()),
        (
            "get-range a '' keys-only limit 2 reverse",
            Step::range(Keys::range("a", "")).limit(2).reverse().keys_only().into(),
        ),
        ("count-prefix ''", Step::count(Keys::prefix(""))),
        ("PUT K ''", Step::put("K", "").into()),
        ("put k v previous ttl 1m", Step::put("k", "v").ttl(MINUTE).previous().into()),
        ("put k v lease 00000000000000ff", Step::put("k", "v").lease(LeaseId::new(255)).into()),
        ("put k v keep-expiry", Step::put("k", "v").keep_expiry().into()),
        ("delete k previous", Step::delete("k").previous().into()),
        ("delete-prefix p limit 1 previous", Step::delete_range(Keys::prefix("p")).limit(1).previous().into()),
        ("delete-range '' b", Step::delete_range(Keys::range("", "b")).into()),
        ("incr k", Step::increment("k", 1).into()),
        ("incr k ttl 1m", Step::increment("k", 1).ttl(MINUTE).into()),
        ("incr k -5", Step::increment("k", -5).into()),
    ];
    let line = steps.iter().map(|(line, _)| *line).collect::<Vec<_>>().join(" ");
    assert_means(words(&line), steps.into_iter().map(|(_, step)| step).fold(Txn::new(), Txn::then));
}

#[test]
fn every_compare_is_parsed() {
    let lsn = Lsn::new(0x0100_00A0);
    let version = Position::new(TimelineId::new(2), lsn);
    for (line, compare) in [
        ("exists k", Compare::exists("k")),
        ("missing-prefix p", Compare::absent(Keys::prefix("p"))),
        ("value k != v", Compare::value("k", Relation::NotEqual, "v")),
        ("number k gt -1", Compare::number("k", Relation::Greater, -1)),
        ("version-range a b le 0/010000A0@2", Compare::version(Keys::range("a", "b"), Relation::LessOrEqual, version)),
        ("version k = 0", Compare::version("k", Relation::Equal, Position::default())),
        ("created k < 16777376", Compare::created_lsn("k", Relation::Less, lsn)),
        ("writes k ge 2", Compare::write_count("k", Relation::GreaterOrEqual, 2)),
        ("lease k eq none", Compare::lease("k", Relation::Equal, LeaseId::default())),
        ("count-prefix p eq 3", Compare::key_count(Keys::prefix("p"), Relation::Equal, 3)),
    ] {
        assert_means(words(&format!("if {line} then")), Txn::new().when(compare));
    }
}

#[test]
fn one_if_is_the_transaction_itself_and_others_are_nested() {
    let inner = || Txn::new().when(Compare::exists("b")).then(Step::get("c"));
    let outer =
        Txn::new().when(Compare::exists("a")).when(Compare::absent("z")).then(inner()).otherwise(Step::get("d"));
    assert_means(words("if exists a and missing z then if exists b then get c end else get d"), outer);
    assert_means(words("if exists b then get c end get d"), Txn::new().then(inner()).then(Step::get("d")));
    assert_means(words("get d if exists b then get c"), Txn::new().then(Step::get("d")).then(inner()));
}

#[test]
fn keys_and_values_are_never_keywords() {
    let expected = Txn::new().when(Compare::value("then", Relation::Equal, "and")).then(Step::put("else", "end"));
    assert_means(words("if value then = and then put else end"), expected);
}

#[test]
fn json_has_the_same_words_and_any_bytes() {
    let json = r#"[["incr", "6b", -2], ["put", {"base64": "/w=="}, "6b"]]"#;
    let expected = Txn::new().then(Step::increment("k", -2)).then(Step::put(vec![0xff], "6b"));
    assert_means(Words::from_json(json, KeyArgs { hex_key: true }).unwrap(), expected);
    for (json, hint) in [
        ("", "EOF"),
        (r#"{"then": []}"#, "[\"put\", \"k\", \"v\"]"),
        (r#"["put", "k", 1.50]"#, "word 3 is neither"),
        (r#"["put", ["k", {"base64": "?"}]]"#, "word 3 is not base64"),
        (r#"[{"put": "k"}]"#, "word 1 is an object"),
        (&"[".repeat(100_000), "recursion limit"),
    ] {
        let error = Words::from_json(json, TEXT_KEYS).err().unwrap().to_string();
        assert!(error.contains(hint), "{error}");
    }
}

#[test]
fn a_mistake_is_named_with_what_was_expected() {
    for (line, hint) in [
        ("", "ends too early: expected a step"),
        ("put k", "ends too early: expected a value"),
        ("put k two words", "word 4 of the transaction is \"words\": expected a step"),
        ("put k v ttl 30", "such as 30s"),
        ("put k v ttl 1s keep-expiry", "two expiries"),
        ("put-prefix p v", "expected a step"),
        ("get k else get k", "word 3 of the transaction is \"else\""),
        ("incr k ''", "an integer"),
        ("incr k 9223372036854775808", "an integer of 64 bits"),
        ("delete-prefix p limit 0", "a limit from 1 on"),
        ("delete-prefix ''", "--yes"),
        ("delete-range '' ''", "--yes"),
        ("if k = v then", "expected a compare"),
        ("if number k 0 then", "a relation"),
        ("if version k = 0/1 then", "0/010000A0@1"),
        ("if exists k put k v", "\"and\" or \"then\""),
        ("if exists a then if exists b then get c else get d", "expected \"end\""),
        ("if exists a then else else", "expected \"end\""),
        (&"if exists k then ".repeat(100_000), "more than 16 deep"),
        ("\x1b[2J", "\\x1b[2J"),
    ] {
        let error = parse(words(line), false).unwrap_err().to_string();
        assert!(error.contains(hint), "{error}");
    }
    assert!(parse(words("delete-prefix ''"), true).is_ok());
    let quoted = Words::new(vec!["put k v".to_owned()], TEXT_KEYS);
    assert!(parse(quoted, false).unwrap_err().to_string().ends_with("give each word separately"));
}

proptest! {
    #[test]
    fn any_words_give_steps_or_one_line(line in "((if|then|else|end|and|put|get-range|incr|exists|ttl|1|'') ){0,12}") {
        match parse(words(&line), false) {
            Ok((_, label)) => prop_assert!(label.verb == "if" || !label.then.is_empty()),
            Err(error) => prop_assert_eq!(error.to_string().lines().count(), 1),
        }
    }
}
