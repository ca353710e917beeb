//! What a full disk accepts (INV-WAY-OUT).

use understudy_engine::{Action, CommitError, Step, Txn};
use understudy_rules::resources::disk::DiskSpace;
use understudy_store::KeyRange;

use super::rig::*;
use crate::common::*;

/// Has the keys `a` to `d`, and a reserve of 80 bytes.
async fn full_rig(free_bytes: u64) -> Rig {
    let rig = Rig::new();
    rig.run(["a", "b", "c", "d"].map(|key| put_for(key, ttl_ms(60_000))).into()).await.unwrap();
    rig.engine.set_space(DiskSpace::with_reserve(80).measured(free_bytes));
    rig
}

fn clear(prefix: &'static str) -> Step {
    Step::DeleteRange { keys: KeyRange::prefix(prefix.into()), limit: None, previous: false }
}

fn prepare(then: Vec<Step>) -> Action {
    Action::Prepare { id: "t".parse().unwrap(), txn: steps(then).into() }
}

#[tokio::test]
async fn every_kind_of_deletion_may_use_the_reserve() {
    let rig = full_rig(40).await;
    commit(&rig.engine, local(vec![delete("a")])).await.unwrap();
    rig.run(vec![clear("b")]).await.unwrap();
    rig.run(vec![clear("missing")]).await.unwrap();
    let could_put = Txn { otherwise: vec![Step::put("e", "")], ..steps(vec![clear("c")]) };
    rig.execute(None, Action::Txn(could_put.into())).await.unwrap();
    rig.execute(None, prepare(vec![clear("d")])).await.unwrap();
    rig.execute(None, Action::Finish { id: "t".parse().unwrap(), commit: true }).await.unwrap();
    assert!(["a", "b", "c", "d"].iter().all(|key| rig.get(key).is_none()));
}

#[tokio::test]
async fn a_deletion_takes_no_put_along() {
    let rig = full_rig(40).await;
    let refused = CommitError::NoSpace { free_bytes: 40, needed_bytes: 100 };
    let both = || vec![clear("a"), Step::put("e", "")];
    assert_eq!(commit(&rig.engine, local(vec![delete("a"), put("e", "")])).await.unwrap_err(), refused);
    assert_eq!(rig.run(both()).await.unwrap_err(), refused);
    assert_eq!(rig.execute(None, prepare(both())).await.unwrap_err(), refused);
}

#[tokio::test]
async fn commits_that_free_nothing_leave_room_for_deletions() {
    let rig = full_rig(20).await;
    let refused = CommitError::NoSpace { free_bytes: 20, needed_bytes: 30 };
    assert_eq!(rig.run(vec![clear("missing")]).await.unwrap_err(), refused);
    rig.run(vec![clear("a")]).await.unwrap();
}
