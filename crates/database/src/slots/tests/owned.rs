//! The slots of users without the role `replication`.

use understudy_rules::access::{Change, Grant, Range};

use super::*;

/// Two users who may read the prefix `a`.
fn with_users(rig: &Rig) -> (Access, [Caller; 2]) {
    let role: access::Name = "r".parse().unwrap();
    let grant = Grant { range: Range { start: "a".into(), end: Some("b".into()) }, read: true, write: false };
    let mut access = Access::default().changed(&Change::AddRole { name: role.clone(), grants: vec![grant] }).unwrap();
    let callers = ["ann", "bob"].map(|name| {
        let name: access::Name = name.parse().unwrap();
        let roles = [role.clone()].into();
        let user = Change::AddUser { name: name.clone(), password: None, roles, limits: RateLimits::default() };
        access = access.changed(&user).unwrap();
        Caller::Client(Credentials {
            certified: Some(name),
            ..Credentials::anonymous(Ipv4Addr::LOCALHOST.into(), true)
        })
    });
    access.enabled = true;
    rig.node.set_access(access.clone());
    (access, callers)
}

async fn create(rig: &Rig, caller: &Caller, name: &str, new: NewSlot) -> Result<Position, RpcError> {
    rig.database.create_slot(caller, &slot(name).name, new, None, later()).await
}

#[tokio::test]
async fn a_user_has_only_its_own_logical_slots_on_keys_that_it_may_read() {
    let rig = Rig::new().await;
    let (_, [ann, bob]) = with_users(&rig);
    let database = &rig.database;
    for refused in [logical(""), logical("b"), NewSlot::default()] {
        assert_eq!(reason(create(&rig, &ann, "mail", refused).await), Reason::PermissionDenied);
    }
    create(&rig, &ann, "mail", logical("a")).await.unwrap();
    rig.create("admins", logical("a")).await;

    for (caller, name) in [(&bob, "mail"), (&ann, "admins")] {
        let denied = Reason::PermissionDenied;
        assert_eq!(reason(database.consume_slot(caller, &slot(name), id("c"), None, later()).await), denied);
        assert_eq!(reason(database.release_slot(caller, &slot(name).name, &id("c"), later()).await), denied);
        assert_eq!(reason(database.advance_slot(caller, &slot(name), None, None, later()).await), denied);
        assert_eq!(reason(database.drop_slot(caller, &slot(name), None, None, later()).await), denied);
    }
    assert_eq!(database.list_slots(&ann, later()).await.unwrap().0.len(), 1);
    assert_eq!(database.list_slots(&bob, later()).await.unwrap().0.len(), 0);

    let _open = database.consume_slot(&ann, &slot("mail"), id("c"), None, later()).await.unwrap();
    database.release_slot(&ann, &slot("mail").name, &id("other"), later()).await.unwrap();
    assert_eq!(reason(database.drop_slot(&ann, &slot("mail"), None, None, later()).await), Reason::SlotActive);
    database.release_slot(&ann, &slot("mail").name, &id("c"), later()).await.unwrap();
    database.drop_slot(&ann, &slot("mail"), None, None, later()).await.unwrap();
}

#[tokio::test]
async fn a_consumer_gets_nothing_after_its_grant_is_gone() {
    let rig = Rig::new().await;
    let (access, [ann, _]) = with_users(&rig);
    create(&rig, &ann, "mail", logical("a")).await.unwrap();
    let mut stream = rig.database.consume_slot(&ann, &slot("mail"), id("c"), None, later()).await.unwrap();

    rig.node.set_access(Access { revision: access.revision + 1, roles: Default::default(), ..access });
    rig.put("a", "secret").await;
    assert_eq!(end_of(&mut stream).await.reason, Reason::PermissionDenied);
}

#[tokio::test]
async fn owned_slots_leave_half_of_the_places() {
    let rig = Rig::new().await;
    let (_, [ann, bob]) = with_users(&rig);
    rig.node.change_cluster(|cluster| cluster.settings.max_replication_slots = 2);
    create(&rig, &ann, "first", logical("a")).await.unwrap();
    assert_eq!(reason(create(&rig, &bob, "second", logical("a")).await), Reason::LimitExceeded);
    rig.create("subscription", logical("")).await;
}

#[tokio::test]
async fn the_slot_of_a_removed_user_stays_but_frees_its_place_among_the_owned_ones() {
    let rig = Rig::new().await;
    let (access, [ann, bob]) = with_users(&rig);
    rig.node.change_cluster(|cluster| cluster.settings.max_replication_slots = 3);
    create(&rig, &ann, "first", logical("a")).await.unwrap();

    let mut without = Access { revision: access.revision + 1, ..access };
    without.users.remove("ann");
    rig.node.set_access(without);
    create(&rig, &bob, "second", logical("a")).await.unwrap();
    assert_eq!(reason(create(&rig, &bob, "third", logical("a")).await), Reason::LimitExceeded);
    assert_eq!(rig.list().await.len(), 2);
}

#[tokio::test]
async fn a_user_keeps_the_slots_that_it_has_created_or_first_consumed_in_an_open_cluster() {
    let rig = Rig::new().await;
    let (access, [ann, bob]) = with_users(&rig);
    let database = &rig.database;
    rig.node.set_access(Access { enabled: false, ..access.clone() });
    // An open cluster has no quota for owned slots.
    rig.node.change_cluster(|cluster| cluster.settings.max_replication_slots = 3);
    create(&rig, &ann, "created", logical("a")).await.unwrap();
    create(&rig, &ann, "visited", logical("a")).await.unwrap();
    let start = rig.create("older", logical("a")).await;
    let mut running = database.consume_slot(&ann, &slot("older"), id("c"), None, later()).await.unwrap();
    let mut of_bob = database.consume_slot(&bob, &slot("visited"), id("c"), None, later()).await.unwrap();

    rig.node.set_access(Access { revision: access.revision + 1, ..access });
    assert_eq!(end_of(&mut of_bob).await.reason, Reason::PermissionDenied);
    rig.put("a", "paid").await;
    while running.next().await.unwrap().unwrap().commits.is_empty() {}
    database.consume_slot(&ann, &slot("created"), id("c"), None, later()).await.unwrap();

    let own = database.list_slots(&ann, later()).await.unwrap().0;
    assert_eq!(own.len(), 3);
    assert_eq!(own[1].slot.confirmed, start, "the adoption skips no commit");
}
