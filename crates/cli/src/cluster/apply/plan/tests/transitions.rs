//! Random pairs of files. What a file allows is what a new cluster allows after only that file.

use proptest::collection::{btree_map, btree_set, vec};
use proptest::prelude::*;
use proptest::sample::select;
use serde_json::json;
use understudy_rules::access::{Caller, KeyUse, Need, check};

use super::*;

const USERS: &[&str] = &["ann", "bob", "eve"];
const ROLES: &[&str] = &["r1", "r2", "r3"];
const GRANTED: &[&str] = &["r1", "r2", "r3", "r1", "r2", "r3", "monitor", "readonly", "admin"];
const PREFIXES: &[&str] = &["a", "ab", "b", "c"];

/// It removes the users and roles that it does not have. One of `admitted` may connect, besides root.
fn any_file(admitted: &'static [&'static str]) -> impl Strategy<Value = String> {
    let grant = (select(PREFIXES), 1..4)
        .prop_map(|(prefix, bits)| json!({ "prefix": prefix, "read": bits != 1, "write": bits != 2 }));
    let roles = btree_map(select(ROLES), vec(grant, 0..3).prop_map(|grants| json!({ "grants": grants })), 0..=6);
    let users = btree_map(select(USERS), btree_set(select(GRANTED), 0..=3), 0..=6);

    (roles, users, select(admitted)).prop_map(|(roles, users, admitted)| {
        let remove_roles: BTreeSet<&str> = ROLES.iter().copied().filter(|name| !roles.contains_key(name)).collect();
        let remove_users: Vec<&str> = USERS.iter().copied().filter(|name| !users.contains_key(name)).collect();
        let rule = format!("host root,{admitted} 127.0.0.1/32 trust");
        let access = json!({
            "enabled": true, "host_rules": [rule], "remove_roles": remove_roles, "remove_users": remove_users
        });

        let mut file = json!({ "access": access, "roles": roles, "users": { "root": { "roles": ["admin"] } } });
        for (name, roles) in users {
            file["users"][name] = json!({ "roles": &roles - &remove_roles });
        }
        file.to_string()
    })
}

fn allowed(state: &ClusterState) -> BTreeSet<String> {
    let keys = PREFIXES.iter().map(|key| key.as_bytes());
    let mut uses = Vec::from_iter(keys.flat_map(|key| [KeyUse::Read(key), KeyUse::Write(key)]));
    uses.push(KeyUse::Scan { start: b"a", end: Some(b"b") });

    let mut allowed = BTreeSet::new();
    for user in USERS {
        let anonymous = Credentials::anonymous(Ipv4Addr::LOCALHOST.into(), false);
        let caller = Caller::Client(Credentials { claimed: user.parse().ok(), ..anonymous });
        for need in uses.chunks(1).map(Need::Keys).chain([Need::User, Need::Writer, Need::Monitor, Need::Admin]) {
            if check(&state.access, &caller, need).is_ok() {
                allowed.insert(format!("{user}: {need:?}"));
            }
        }
    }
    allowed
}

/// What the two files allow, and what is allowed after each step from the first to the second.
fn walk(files: &[String; 2], version: ClusterVersion) -> ([BTreeSet<String>; 2], Vec<BTreeSet<String>>) {
    let [start, goal] = files.each_ref().map(|text| applied(&new_cluster(), text));
    let all = plan(&file(&files[1]), &CurrentState { version, ..found(&start) }).unwrap();
    let way = (0..=all.len()).map(|done| allowed(&after(&start, &all[..done])));
    ([allowed(&start), allowed(&goal)], way.collect())
}

proptest! {
    #[test]
    fn each_step_allows_what_both_files_allow_and_nothing_that_neither_does(
        files in prop::array::uniform2(any_file(&["all", "all", "+r1", "+r2,ann"])),
    ) {
        let ([old, new], way) = walk(&files, ClusterVersion::NEWEST);
        for now in &way {
            prop_assert_eq!(&(&old & &new) - now, BTreeSet::new(), "refused");
            prop_assert_eq!(now - &(&old | &new), BTreeSet::new(), "allowed");
        }
        prop_assert_eq!(way.last(), Some(&new));
    }

}
