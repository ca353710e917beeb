use proptest::collection::vec;
use proptest::prelude::*;
use understudy_types::TimelineId;
use understudy_wal::Op;

use super::*;

/// The time of the commit is its LSN.
fn commit(lsn: u64, user: &str, request_id: Option<RequestId>, keys: &[impl ToString]) -> DecodedRecord {
    let ops = keys.iter().map(|key| Op::Delete { key: key.to_string().into() }).collect();
    let record = Record::Commit(CommitRecord { user: user.to_owned().into(), ..CommitRecord::new(request_id, ops) });
    let end = Lsn::new(lsn);
    DecodedRecord { start: Lsn::new(lsn - 1), end, timeline: TimelineId::FIRST, time_us: lsn.cast_signed(), record }
}

fn plan_of(selection: &Selection, records: &[DecodedRecord], start: Bytes, bytes_max: usize) -> Plan {
    let mut plan = Plan::new(selection.clone(), start, bytes_max);
    records.iter().for_each(|record| plan.note(record));
    plan
}

proptest! {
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
                expected.insert(Bytes::from(key.clone()), first.map_or(Fate::Changed, Fate::RevertBefore));
            }
        }

        let records: Vec<_> = numbered.iter().map(|(lsn, (user, keys))| commit(*lsn, user, None, keys)).collect();
        let selection = Selection { until: Lsn::new(until), prefix: "a".into(), user: "x".into(), ..Selection::default() };
        let mut found = Vec::new();
        let mut next = Some(Bytes::new());
        while let Some(start) = next {
            let plan = plan_of(&selection, &records, start, bytes_max);
            prop_assert!(plan.keys.len() <= 1.max(bytes_max / ENTRY_BYTES));
            found.extend(plan.keys);
            next = plan.next;
        }
        prop_assert_eq!(found, Vec::from_iter(expected));
    }
}

#[test]
fn a_repeated_undo_does_not_select_its_own_commits() {
    let selection = Selection { until: Lsn::MAX, ..Selection::default() };
    let own = RequestId::new([7; 16]).in_series_of(series_of(&selection, Lsn::new(1)));
    let records = [commit(1, "", None, &["a", "b"]), commit(2, "", Some(own), &["a"])];

    let plan = plan_of(&selection, &records, Bytes::new(), usize::MAX);
    assert_eq!(plan.summary.begun, Some(records[1].position().into()));
    assert_eq!(Vec::from_iter(plan.keys.into_values()), [Fate::Undone, Fate::RevertBefore(Lsn::new(1))]);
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
fn a_clock_that_passes_a_bound_twice_is_noticed() {
    let selection = Selection { until: Lsn::new(20), since_us: Some(10), until_us: Some(20), ..Selection::default() };
    for (lsn, time_us, fits) in
        [(15, 10, true), (20, 20, true), (21, 21, true), (15, 9, false), (15, 21, false), (21, 20, false)]
    {
        let record = DecodedRecord { time_us, ..commit(lsn, "", None, &["a"]) };
        assert_eq!(selection.check_time(&record).is_ok(), fits, "{lsn} at {time_us}");
    }
}
