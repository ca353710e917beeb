//! Keys get an earlier state back only if nothing has touched them since.

use std::sync::Arc;
use std::time::Duration;

use understudy_engine::{
    Action, Author, OldState, Output, Refusal, Revert, RevertOutcome, Step, Write, Writer, lock_keys,
};
use understudy_types::{LeaseId, Lsn, WatchExt};
use understudy_wal::{CommitRecord, Expiry, Op, Record};

use super::rig::{Rig, asked, refusal, steps};
use crate::common::deadline;
use crate::writes::Submit;

/// An expiry stands for the value `old`, and `None` for an absent key.
fn revert(checked: Lsn, is_dry_run: bool, keys: &[(&'static str, Option<Expiry>)]) -> Action {
    let keys = keys.iter().enumerate().map(|(group, &(key, expiry))| old_state(key, expiry, group));
    Action::Revert(Arc::new(Revert { checked, keys: keys.collect(), is_dry_run }))
}

fn old_state(key: &'static str, expiry: Option<Expiry>, group: usize) -> OldState {
    OldState { key: key.into(), value: expiry.map(|it| ("old".into(), it)), before: Lsn::new(group as u64), group }
}

/// Those that have changed keys.
fn commits_after(rig: &Rig, mut after: Lsn) -> Vec<CommitRecord> {
    let mut commits = Vec::new();
    while let Some(decoded) = rig.engine.records_after(after, 1).unwrap().into_iter().next() {
        after = decoded.end;
        if let Record::Commit(commit) = decoded.record {
            commits.push(commit);
        }
    }
    commits.retain(|commit| !commit.ops.is_empty());
    commits
}

fn create_and_delete(key: &'static str) -> [Write; 2] {
    [Op::put(key.into(), "1".into()), Op::Delete { key: key.into() }].map(|op| asked(None, Action::commit(vec![op])))
}

fn by(user: &str, action: Action) -> Write {
    Write { author: Author { user: user.to_owned(), is_admin: false, ..Author::ANYONE }, ..asked(None, action) }
}

#[tokio::test]
async fn a_key_that_was_created_and_deleted_since_stays_absent() {
    let rig = Rig::new();
    rig.run(vec![Step::put("created", "1"), Step::put("written", "1")]).await.unwrap();
    let checked = rig.visible();
    rig.run(vec![Step::put("written", "1")]).await.unwrap();
    for write in create_and_delete("stored") {
        rig.engine.execute(write, deadline()).await.unwrap();
    }

    let old = Some(Expiry::Never);
    let keys = [("stored", old), ("pending", old), ("written", old), ("lost", old), ("created", None)];
    let writes = create_and_delete("pending").into_iter().chain([asked(None, revert(checked, false, &keys))]);
    let mut tickets = rig.engine.submit(writes);
    let output = tickets.pop().unwrap().outcome(deadline()).await.unwrap().output;

    let changed = RevertOutcome::Changed;
    assert_eq!(
        output,
        Output::Reverted(vec![changed, changed, changed, RevertOutcome::Restored, RevertOutcome::Deleted])
    );
    let values = keys.map(|(key, _)| rig.get(key).map(|item| item.value));
    assert_eq!(values, [None, None, Some("1".into()), Some("old".into()), None]);
}

#[tokio::test]
async fn old_values_keep_their_expiry_and_respect_leases_and_locks() {
    let rig = Rig::new();
    let [own, foreign, ended] = [1, 2, 3].map(LeaseId::new);
    for (user, lease) in [("ada", own), ("bob", foreign)] {
        rig.engine.execute(by(user, Action::Grant { lease, ttl: Duration::from_secs(600) }), deadline()).await.unwrap();
    }
    let txn = Arc::new(steps(vec![Step::put("locked", "1")]));
    rig.execute(None, Action::Prepare { id: "g".parse().unwrap(), txn }).await.unwrap();
    rig.run(vec![Step::put("expired", "wrong")]).await.unwrap();
    rig.advance_ms(100).await;

    let cases = [
        ("ttl", Expiry::At(200), RevertOutcome::Restored),
        ("expired", Expiry::At(50), RevertOutcome::Expired),
        ("own", Expiry::Lease(own), RevertOutcome::Restored),
        ("foreign", Expiry::Lease(foreign), RevertOutcome::ForeignLease),
        ("ended", Expiry::Lease(ended), RevertOutcome::LeaseEnded),
        ("locked", Expiry::Never, RevertOutcome::Locked),
    ];
    let checked = rig.visible();
    // If the dry run wrote anything, the second run would find it changed.
    for is_dry_run in [true, false] {
        let action = revert(checked, is_dry_run, &cases.map(|(key, expiry, _)| (key, Some(expiry))));
        let output = rig.engine.execute(by("ada", action), deadline()).await.unwrap().output;
        assert_eq!(output, Output::Reverted(cases.map(|(.., outcome)| outcome).to_vec()));
    }
    for (key, expiry, outcome) in cases {
        assert_eq!(
            rig.get(key).map(|item| item.meta.expiry),
            (outcome == RevertOutcome::Restored).then_some(expiry),
            "{key}"
        );
    }

    rig.execute(None, Action::Revoke(own)).await.unwrap();
    assert_eq!(rig.get("own"), None);
    rig.advance_ms(200).await;
    rig.until_gone("ttl").await;
}

#[tokio::test]
async fn nothing_is_reverted_once_deletions_may_be_forgotten() {
    let rig = Rig::new();
    let checked = rig.visible();
    rig.engine.set_history_retention(Duration::ZERO);
    while rig.engine.horizon().get() <= checked {
        rig.run(vec![Step::put("other", "1")]).await.unwrap();
        rig.advance_ms(200).await;
    }

    let outcome = rig.execute(None, revert(checked, false, &[("k", Some(Expiry::Never))])).await;
    assert_eq!(refusal(outcome), Refusal::HistoryGone(checked));
}

#[tokio::test]
async fn a_commit_names_its_user() {
    let rig = Rig::new();
    let write = by("ada", Action::commit(vec![Op::put("k".into(), "1".into())]));
    let end = rig.engine.execute(write, deadline()).await.unwrap().committed.position.lsn;
    let record = rig.engine.records_after(Lsn::new(end.get() - 1), 1).unwrap().remove(0).record;
    assert!(matches!(&record, Record::Commit(commit) if commit.user == "ada"), "{record:?}");
}

#[tokio::test]
async fn a_changed_key_stops_its_whole_group_and_no_other() {
    let rig = Rig::new();
    let checked = rig.visible();
    rig.run(vec![Step::put("b", "1")]).await.unwrap();

    let keys = [("a", 1), ("b", 1), ("c", 2)].map(|(key, group)| old_state(key, Some(Expiry::Never), group));
    let action = Action::Revert(Arc::new(Revert { checked, keys: keys.into(), is_dry_run: false }));
    let output = rig.execute(None, action).await.unwrap().output;
    assert_eq!(
        output,
        Output::Reverted(vec![RevertOutcome::GroupStays, RevertOutcome::Changed, RevertOutcome::Restored])
    );
    assert_eq!(rig.get("a"), None);
}

#[tokio::test]
async fn the_wal_shows_the_writer_and_the_locks_of_a_commit() {
    let rig = Rig::new();
    let lease = LeaseId::new(0x2A);
    rig.execute(None, Action::Grant { lease, ttl: Duration::from_secs(600) }).await.unwrap();
    let start = rig.visible();

    let leased = Some(Expiry::Lease(lease));
    let timed = Some(Expiry::At(200));
    let keys = [("absent", None), ("job/2a", leased), ("job/2b", leased), ("deleted", timed), ("expired", timed)];
    rig.execute(None, revert(start, false, &keys)).await.unwrap();
    for key in ["job/2a", "deleted"] {
        rig.execute(None, Action::commit(vec![Op::Delete { key: key.into() }])).await.unwrap();
    }
    rig.advance_ms(300).await;
    rig.until_gone("expired").await;

    let commits = commits_after(&rig, start);
    let undo = Writer::Undo([1, 2, 3, 4].map(Lsn::new).into());
    assert_eq!(Vec::from_iter(commits.iter().map(Writer::of)), [undo, Writer::Client, Writer::Client, Writer::Expiry]);
    assert_eq!(Vec::from_iter(commits.iter().flat_map(lock_keys)), ["job/2a", "job/2a"]);
}
