use std::collections::HashMap;

use proptest::collection::vec;
use proptest::prelude::*;
use understudy_api::v1::UndoOutcome;
use understudy_store::KeyRange;
use understudy_types::{LeaseId, SubscriptionId, TimelineId};
use understudy_wal::{Expiry, KeyMeta};

use super::*;
use crate::undo::whole;

/// The time of the commit is its LSN.
fn commit(lsn: u64, user: &str, request_id: Option<RequestId>, keys: &[impl ToString]) -> DecodedRecord {
    let ops = keys.iter().map(|key| Op::Delete { key: key.to_string().into() }).collect();
    let record = Record::Commit(CommitRecord { user: user.to_owned().into(), ..CommitRecord::new(request_id, ops) });
    let end = Lsn::new(lsn);
    DecodedRecord { start: Lsn::new(lsn - 1), end, timeline: TimelineId::FIRST, time_us: lsn.cast_signed(), record }
}

/// No key is tied.
fn plan_of(selection: &Selection, records: &[DecodedRecord], start: Bytes, bytes_max: usize) -> Plan {
    let options = v1::UndoOptions { split_commits: true, ..Default::default() };
    let order = Order { selection: selection.clone(), options, ..Order::default() };
    let mut plan = Plan::new(Arc::new(order), start, bytes_max);
    records.iter().for_each(|record| plan.note(record));
    plan
}

/// Selects the commits of the user `x`.
fn plan_with(options: v1::UndoOptions, prefix: &'static str) -> Plan {
    let keys = KeyRange::prefix(prefix.into());
    let selection = Selection { until: Lsn::MAX, user: "x".into(), keys, ..Selection::default() };
    Plan::new(Arc::new(Order { selection, options, ..Order::default() }), Bytes::new(), usize::MAX)
}

/// Where the key goes back to, or why not.
fn target(key_outcome: &KeyOutcome) -> Result<Lsn, UndoOutcome> {
    key_outcome.outcome.map_or(Ok(key_outcome.before), Err)
}

/// `writes` are those of one key, from LSN 1 on; capitals are selected. `c` is a client's deletion, `l` the put of a lock, `s` a
/// write of a subscription, and `u2` an undo to before LSN 2.
fn key_outcome_after(writes: &str, options: v1::UndoOptions) -> String {
    let mut plan = plan_with(options, "");
    for (lsn, word) in (1..).zip(writes.split_whitespace()) {
        let lower = word.to_lowercase();
        let record = commit(lsn, if lower == word { "y" } else { "x" }, None, &["job/2a"]);
        let Record::Commit(mut commit) = record.record.clone() else { unreachable!() };
        if lower == "l" {
            let meta = KeyMeta { expiry: Expiry::Lease(LeaseId::new(0x2A)), ..KeyMeta::default() };
            commit.ops = vec![Op::Put { key: "job/2a".into(), value: Bytes::new(), meta }];
        }
        let writer = match lower.split_at(1) {
            ("u", before) => Writer::Undo(vec![Lsn::new(before.parse().unwrap())]),
            ("s", _) => Writer::Subscription(SubscriptionId::new(1)),
            _ => Writer::Client,
        };
        plan.note_commit(&record, &commit, &writer);
    }

    let key_outcome = plan.take_key_outcomes().next().unwrap();
    let mut text = target(&key_outcome).map_or_else(|why| format!("{why:?}"), |lsn| format!("before {}", lsn.get()));
    text.extend(key_outcome.changed_by.map(|commit| format!(" by {}", commit.time_us)));
    text + if key_outcome.effect_remains { ", remains" } else { "" }
}

#[test]
fn a_write_and_its_undo_cancel_out() {
    for (writes, expected) in [
        ("C c u2", "before 1"),
        ("C c u2 C", "before 1"),
        ("C c c u3", "Changed by 2, remains"),
        ("C c c u3 u2", "before 1"),
        ("C c u2 u3", "Changed by 2, remains"),
        ("C C u2", "before 1"),
        ("c C u1", "AlreadyDone"),
        ("C U1", "AlreadyDone"),
        ("C u1 u2", "before 1"),
        ("C u1 c", "Changed by 3"),
        ("c U1", "before 2"),
        ("C c C", "before 3, remains"),
        ("C c C u3", "AlreadyDone, remains"),
        (&("C c ".repeat(500) + "u1000"), "before 999, remains"),
        (&("C c ".repeat(500) + "u5"), "Changed, remains"),
    ] {
        assert_eq!(key_outcome_after(writes, v1::UndoOptions::default()), expected, "{writes}");
    }
}

#[test]
fn locks_and_the_writes_of_subscriptions_stay_unless_they_are_included() {
    let all = v1::UndoOptions { include_locks: true, include_subscribed: true, ..Default::default() };
    for (writes, expected) in [
        ("L", "LockKey, remains"),
        ("L C", "AlreadyDone"),
        ("S", "Subscribed by 1, remains"),
        ("C S", "Subscribed by 2, remains"),
        ("S C", "before 2, remains"),
    ] {
        assert_eq!(key_outcome_after(writes, v1::UndoOptions::default()), expected, "{writes}");
        assert_eq!(key_outcome_after(writes, all), "before 1", "{writes}");
    }
}

proptest! {
    #[test]
    fn a_commit_goes_back_in_one_group_unless_it_is_bulk_or_something_stops_one_of_its_keys(
        commits in vec(("x|x|x|y", any::<bool>(), vec("a[a-f]|a[g-l]|a[m-r]|[ab]", 1..4)), 0..15),
        whole_commits: bool,
    ) {
        let numbered: Vec<_> = (1..).zip(&commits).collect();
        let id = |is_bulk: bool| is_bulk.then_some(RequestId::new([1; 16]).marked_as_bulk());
        let records: Vec<_> = numbered.iter().map(|(lsn, (user, is_bulk, keys))| commit(*lsn, user, id(*is_bulk), keys)).collect();

        let mut plan = plan_with(v1::UndoOptions { whole_commits, ..Default::default() }, "a");
        records.iter().for_each(|record| plan.note(record));
        let mut key_outcomes = Vec::from_iter(plan.take_key_outcomes());
        key_outcomes.iter_mut().filter(|it| it.key == "aa").for_each(|it| it.leave(UndoOutcome::Locked));
        key_outcomes.iter_mut().for_each(|it| it.group += 1_000);
        if let Some(mut tied) = plan.take_tied() {
            records.iter().for_each(|record| tied.note(record));
            key_outcomes.extend(whole::key_outcomes(&tied, &HashMap::from([("aa".into(), UndoOutcome::Locked)])));
        }
        prop_assert_eq!(key_outcomes.iter().map(|it| &it.key).collect::<HashSet<_>>().len(), key_outcomes.len());

        let mut stopped = vec!["aa", "b"];
        for (lsn, (user, is_bulk, keys)) in numbered.into_iter().rev() {
            let goes_back = |key_outcome: &&KeyOutcome| target(key_outcome).is_ok_and(|before| before.get() <= lsn);
            let group_of = |key: &&str| key_outcomes.iter().filter(goes_back).find(|it| it.key == *key).map(|it| it.group);

            let keys: Vec<_> = keys.iter().map(String::as_str).filter(|key| whole_commits || *key != "b").collect();
            for together in keys.chunk_by(|_, _| whole_commits || !is_bulk) {
                let groups: HashSet<_> = together.iter().map(group_of).collect();
                prop_assert_eq!(groups.len(), 1);

                let stays = user != "x" || together.iter().any(|key| stopped.contains(key));
                prop_assert_eq!(groups.contains(&None), stays);
                if stays {
                    stopped.extend(together);
                }
            }
        }
    }

    #[test]
    fn plans_of_any_size_agree_with_a_look_at_each_key(
        commits in vec(("[xy]", vec("[ab][a-d]{0,2}", 0..5)), 0..30),
        until in 0..30_u64,
        bytes_max in 0..10 * ENTRY_BYTES,
    ) {
        let numbered: Vec<_> = (1..).zip(&commits).collect();
        let mut expected = BTreeMap::new();
        for key in commits.iter().flat_map(|(_, keys)| keys).filter(|key| key.starts_with('a')) {
            let writes = numbered.iter().rev().filter(|(_, (_, keys))| keys.contains(key));
            let selected: Vec<_> = writes.map(|(lsn, (user, _))| (*lsn <= until && user == "x").then_some(*lsn)).collect();
            if selected.iter().any(Option::is_some) {
                let first = selected.into_iter().map_while(|lsn| lsn.map(Lsn::new)).last();
                expected.insert(Bytes::from(key.clone()), first.ok_or(UndoOutcome::Changed));
            }
        }

        let records: Vec<_> = numbered.iter().map(|(lsn, (user, keys))| commit(*lsn, user, None, keys)).collect();
        let selection = Selection { until: Lsn::new(until), keys: KeyRange::prefix("a".into()), user: "x".into(), ..Selection::default() };
        let mut found = Vec::new();
        let mut next = Some(Bytes::new());
        while let Some(start) = next {
            let mut plan = plan_of(&selection, &records, start, bytes_max);
            prop_assert!(plan.keys.len() <= 1.max(bytes_max / ENTRY_BYTES));
            found.extend(plan.take_key_outcomes().map(|key_outcome| (key_outcome.key.clone(), target(&key_outcome))));
            next = plan.next;
        }
        prop_assert_eq!(found, Vec::from_iter(expected));
    }
}

#[test]
fn only_the_tied_keys_must_fit_into_one_plan() {
    let keys = Vec::from_iter(0..100);
    for (request_id, overflows) in [(Some(RequestId::new([1; 16]).marked_as_bulk()), false), (None, true)] {
        let mut plan = Plan { bytes_max: 10 * ENTRY_BYTES, ..plan_with(v1::UndoOptions::default(), "") };
        plan.note(&commit(1, "x", None, &["a", "b"]));
        plan.note(&commit(2, "x", request_id, &keys));
        assert_eq!(plan.overflows(), overflows);
    }
}

#[test]
fn a_repeated_undo_does_not_select_its_own_commits() {
    let selection = Selection { until: Lsn::MAX, ..Selection::default() };
    let mut plan = plan_of(&selection, &[commit(1, "", None, &["a", "b"])], Bytes::new(), usize::MAX);
    let series = plan.own_series().unwrap();
    let own = commit(2, "", Some(series), &["a"]);
    plan.note(&own);
    assert_eq!(plan.summary.begun, Some(own.position().into()));
    let targets: Vec<_> = plan.take_key_outcomes().map(|key_outcome| target(&key_outcome)).collect();
    assert_eq!(targets, [Err(UndoOutcome::AlreadyDone), Ok(Lsn::new(1))]);

    // With a further commit, it is another undo.
    plan.note(&commit(3, "", None, &["c"]));
    assert_eq!(plan.summary.begun, None);
    assert_ne!(series.in_series_of(plan.own_series().unwrap()), series);
}

#[test]
fn a_series_leaves_out_the_commits_between_its_own() {
    let [first, other] = [1, 2].map(|byte| RequestId::new([byte; 16]));
    let records = [
        commit(1, "", Some(first), &["a"]),
        commit(2, "", Some(other), &["b"]),
        commit(3, "", Some(other.in_series_of(first)), &["c"]),
    ];

    let whole = Selection { until: Lsn::MAX, series: Some(first), ..Selection::default() };
    assert_eq!(Vec::from_iter(plan_of(&whole, &records, Bytes::new(), usize::MAX).keys.into_keys()), ["a", "c"]);
    let single = Selection { until: Lsn::new(1), ..Selection::default() };
    assert_eq!(plan_of(&single, &records, Bytes::new(), usize::MAX).summary.rest_of_series, 1);
}

#[test]
fn numbered_request_ids_are_told_from_a_series() {
    for (step, is_numbered) in [(1, true), (RequestId::SERIES_STEP, false)] {
        let id = |number: u64| Some(RequestId::new((u128::from(number) * step).to_be_bytes()));
        let records = [1, 2].map(|lsn| commit(lsn, "", id(lsn), &["a"]));
        let single = Selection { until: Lsn::new(1), ..Selection::default() };
        assert_eq!(plan_of(&single, &records, Bytes::new(), usize::MAX).summary.numbered_ids, is_numbered);
    }
}
