use understudy_types::ClusterVersion;
use understudy_types::limits::{ACCESS_BYTES_MAX, REMOVED_USERS_MAX, USERS_MAX};

use super::*;
use crate::failover::election::fixture::new_cluster;
use crate::state::ClusterState;
use crate::state::command::{Command, Outcome, Rejection, apply};

fn name(text: &str) -> Name {
    text.parse().unwrap()
}

fn hash() -> Secret {
    Secret::new("h".repeat(100))
}

fn add_user(user: &str, roles: &[&str]) -> Change {
    let roles = roles.iter().copied().map(name).collect();
    Change::AddUser { name: name(user), password: Some(hash()), roles, limits: RateLimits::default() }
}

fn grant(start: &str, end: &str, write: bool) -> Grant {
    Grant { range: Range { start: start.into(), end: Some(end.into()) }, read: !write, write }
}

fn set_rules(text: &str) -> Change {
    Change::SetHostRules { rules: parse_host_rules(text).unwrap() }
}

fn after(access: Access, changes: impl IntoIterator<Item = Change>) -> Access {
    changes.into_iter().fold(access, |access, change| access.changed(&change).unwrap())
}

/// One user for each built-in role, named like it, and `app`, who reads from a to before e, and writes from w to before x.
fn cluster() -> Access {
    let users = BuiltIn::ALL.map(|role| add_user(role.as_str(), &[role.as_str()]));
    let app = [
        Change::AddRole { name: name("one"), grants: vec![grant("a", "c", false), grant("w", "x", true)] },
        Change::AddRole { name: name("two"), grants: vec![grant("c", "e", false)] },
        add_user("app", &["one", "two"]),
        Change::Enable(true),
    ];
    after(Access::default(), users.into_iter().chain(app))
}

fn from(address: &str, is_tls: bool) -> Credentials {
    Credentials::anonymous(address.parse().unwrap(), is_tls)
}

fn logged_in(access: &Access, user: &str, from: Credentials) -> Caller {
    let login = Login { user: name(user), password_epoch: access.users[user].password.as_ref().unwrap().epoch };
    Caller::Client(Credentials { login: Some(Ok(login)), ..from })
}

fn certified(user: &str) -> Caller {
    Caller::Client(Credentials { certified: Some(name(user)), ..from("10.0.0.1", true) })
}

/// INV-ACCESS
#[test]
fn each_role_may_do_only_its_own() {
    let access = cluster();
    let needs = [
        Need::User,
        Need::Keys(&[KeyUse::Read(b"z")]),
        Need::Keys(&[KeyUse::Write(b"z")]),
        Need::Monitor,
        Need::Catalog,
        Need::Replication,
        Need::Admin,
    ];
    let row = |access: &Access, caller: &Caller| -> String {
        needs.iter().map(|need| if check(access, caller, *need).is_ok() { 'x' } else { '.' }).collect()
    };
    for (user, expected) in [
        ("admin", "xxxxxxx"),
        ("monitor", "x..xx.."),
        ("replication", "xx..xx."),
        ("readwrite", "xxx...."),
        ("readonly", "xx....."),
        ("app", "x......"),
        ("stranger", "......."),
    ] {
        assert_eq!(row(&access, &certified(user)), expected, "{user}");
    }
    let nobody = Caller::Client(from("127.0.0.1", true));
    assert_eq!(row(&access, &nobody), ".......");
    assert_eq!(row(&access, &Caller::Server), "xxxxxxx");
    assert_eq!(row(&after(access, [Change::Enable(false)]), &nobody), "xxxxxxx");
}

#[test]
fn a_scan_must_lie_within_the_grants_and_writing_does_not_include_reading() {
    let may = |uses: &[KeyUse<'_>]| check(&cluster(), &certified("app"), Need::Keys(uses)).is_ok();
    assert!(may(&[KeyUse::Scan { start: b"a", end: Some(b"e") }, KeyUse::Read(b"dzz"), KeyUse::Write(b"w1")]));
    assert!(!may(&[KeyUse::Scan { start: b"a", end: Some(b"e\0") }]));
    assert!(!may(&[KeyUse::Scan { start: b"", end: Some(b"b") }]));
    assert!(!may(&[KeyUse::Scan { start: b"d", end: None }]));
    assert!(!may(&[KeyUse::Write(b"w1"), KeyUse::Read(b"w1")]));
    assert!(!may(&[KeyUse::Write(b"a")]));
}

#[test]
fn a_token_ends_with_its_password_and_does_not_return_with_a_new_user_of_the_name() {
    let access = cluster();
    let caller = logged_in(&access, "app", from("127.0.0.1", false));
    assert!(check(&access, &caller, Need::User).is_ok());
    for changes in [
        vec![Change::SetPassword { name: name("app"), password: Some(hash()) }],
        vec![Change::SetPassword { name: name("app"), password: None }],
        vec![Change::RemoveUser { name: name("app") }, add_user("app", &[])],
    ] {
        let denied = check(&after(cluster(), changes), &caller, Need::User).unwrap_err();
        assert_eq!(denied, AccessDenial::Token(TokenProblem::Revoked));
    }
}

#[test]
fn the_first_matching_host_rule_decides_and_all_does_not_cover_replication() {
    let rules =
        "host app 10.9.0.0/16 reject\nhostssl +admin all cert\nhost monitor 10.1.0.1 trust\nhostssl all all password";
    let access = after(cluster(), [set_rules(rules)]);
    let by_password =
        |user, address, is_tls| check(&access, &logged_in(&access, user, from(address, is_tls)), Need::User);
    assert!(by_password("app", "10.1.0.1", true).is_ok());
    for (user, address, is_tls) in
        [("app", "::ffff:10.9.0.1", true), ("app", "10.1.0.1", false), ("replication", "10.1.0.1", true)]
    {
        assert!(matches!(by_password(user, address, is_tls), Err(AccessDenial::NoHostRule { .. })), "{user} {address}");
    }
    assert!(matches!(by_password("admin", "10.1.0.1", true), Err(AccessDenial::Unproved { method: Method::Cert, .. })));
    assert!(check_login(&access, &name("admin"), &from("10.1.0.1", true)).is_err());
    assert_eq!(check_login(&access, &name("stranger"), &from("10.1.0.1", true)), Ok(None));
    assert!(check(&access, &certified("app"), Need::User).is_err());

    let claiming = |user| {
        let certified = Some(name("app"));
        let credentials = Credentials { claimed: Some(name(user)), certified, ..from("10.1.0.1", true) };
        check(&access, &Caller::Client(credentials), Need::User).map(drop)
    };
    assert_eq!(
        ["monitor", "admin", "stranger"].map(claiming),
        [Ok(()), Err(AccessDenial::Anonymous), Err(AccessDenial::Anonymous)]
    );

    let wide = after(cluster(), [set_rules("host all all cert")]);
    assert!(check(&wide, &certified("admin"), Need::Admin).is_ok());
    assert!(check(&wide, &certified("admin"), Need::Replication).is_err());
}

#[test]
fn by_default_a_password_leaves_the_machine_only_over_tls() {
    let may = |address, is_tls| check_login(&cluster(), &name("app"), &from(address, is_tls)).is_ok();
    assert_eq!([may("10.0.0.1", true), may("::1", false), may("10.0.0.1", false)], [true, true, false]);
}

#[test]
fn nobody_can_lock_themselves_or_the_last_admin_out() {
    let outcome = |access: &Access, author: &Caller, change: Change| {
        access.changed(&change).and_then(|next| access.check_author_remains(&next, author))
    };
    let remove_admin = || Change::RemoveUser { name: name("admin") };
    assert_eq!(outcome(&cluster(), &Caller::Server, remove_admin()), Err(ChangeError::NoAdmin));

    let access = after(cluster(), [add_user("second", &["admin"])]);
    let author = logged_in(&access, "admin", from("10.0.0.1", true));
    let demote = Change::ChangeUser {
        name: name("admin"),
        add_roles: BTreeSet::new(),
        remove_roles: [name("admin")].into(),
        requests_per_second: None,
        bytes_per_second: None,
        default_durability: None,
    };
    let no_password = Change::SetPassword { name: name("admin"), password: None };
    for change in [remove_admin(), demote, no_password, set_rules("hostssl all all cert")] {
        assert!(matches!(outcome(&access, &author, change.clone()), Err(ChangeError::LockedOut(_))), "{change}");
    }
    assert_eq!(outcome(&access, &author, Change::SetPassword { name: name("admin"), password: Some(hash()) }), Ok(()));
    assert_eq!(outcome(&access, &certified("second"), remove_admin()), Ok(()));

    let off = after(access, [Change::Enable(false)]);
    assert!(outcome(&off, &Caller::Client(from("127.0.0.1", false)), Change::Enable(true)).is_err());
    assert!(outcome(&off, &certified("app"), Change::Enable(true)).is_err());
    assert_eq!(outcome(&off, &author, Change::Enable(true)), Ok(()));
}

#[test]
fn regaining_access_overrides_the_host_rules() {
    let rule = "host app 127.0.0.1 password".parse().unwrap();
    let regain = Change::Regain { name: name("app"), password: hash(), rule };
    let access = after(cluster(), [set_rules("host all all reject"), regain.clone(), regain]);
    assert!(check(&access, &logged_in(&access, "app", from("127.0.0.1", false)), Need::Admin).is_ok());
    assert_eq!(access.host_rules.len(), 2);
}

#[test]
fn a_removed_role_does_not_return_to_its_users_with_a_new_role_of_the_name() {
    let again = Change::AddRole { name: name("one"), grants: vec![grant("a", "z", false)] };
    let access = after(cluster(), [Change::RemoveRole { name: name("one") }, again]);
    assert_eq!(access.users["app"].roles, [name("two")].into());
    assert_eq!(access.changed(&Change::RemoveRole { name: name("admin") }), Err(ChangeError::BuiltIn(name("admin"))));
    assert_eq!(access.changed(&add_user("ann", &["typo"])), Err(ChangeError::NoRole(name("typo"))));
}

#[test]
fn users_and_grants_are_bounded() {
    let mut access = cluster();
    assert!(serde_json::to_vec(&access).unwrap().len() <= access.stored_bytes());
    let huge = vec![grant(&"k".repeat(ACCESS_BYTES_MAX / 4), "l", false)];
    let refused = access.changed(&Change::AddRole { name: name("huge"), grants: huge });
    assert!(matches!(refused, Err(ChangeError::TooMany { .. })));
    access.users.extend((access.users.len()..USERS_MAX).map(|number| (name(&format!("u{number}")), User::default())));
    assert!(matches!(access.changed(&add_user("last", &[])), Err(ChangeError::TooMany { .. })));
}

#[test]
fn a_command_applies_only_to_the_users_that_its_author_was_checked_against_and_shows_no_secret() {
    let mut state = new_cluster(3);
    let command = |revision, user, key: &str| Command::At {
        time_ms: 1,
        command: Box::new(Command::ChangeAccess {
            revision,
            change: add_user(user, &["admin"]),
            author: "ann at 10.0.0.1".to_owned(),
            token_key: Secret::new(key.to_owned()),
        }),
    };
    assert!(matches!(apply(&mut state, &command(0, "a", "first-key")), Outcome::Applied { .. }));
    let stale = Outcome::Rejected { reason: Rejection::Access(ChangeError::Stale) };
    assert_eq!(apply(&mut state, &command(0, "b", "other-key")), stale);
    assert!(matches!(apply(&mut state, &command(1, "b", "other-key")), Outcome::Applied { .. }));
    assert_eq!(state.access.token_key.as_ref().unwrap().expose(), "first-key");
    assert_eq!(state.events[0].text, "ann at 10.0.0.1 added user a with the roles [admin]");
    let shown = format!("{state:?} {}", command(2, "c", "first-key"));
    assert!(!shown.contains("first-key") && !shown.contains("hhhh"), "{shown}");
    assert_eq!(serde_json::from_str::<ClusterState>(&serde_json::to_string(&state).unwrap()).unwrap(), state);
}

fn set_durability(default_durability: Option<DefaultDurability>) -> Change {
    Change::ChangeUser {
        name: name("app"),
        add_roles: BTreeSet::new(),
        remove_roles: BTreeSet::new(),
        requests_per_second: None,
        bytes_per_second: Some(1),
        default_durability,
    }
}

const LOCAL: Option<DefaultDurability> = Some(DefaultDurability::Own(DurabilityLevel::Local));

#[test]
fn a_default_durability_belongs_to_one_user_and_lasts_until_it_is_removed() {
    let access = after(cluster(), [set_durability(LOCAL), set_durability(None)]);
    let [app, admin] = ["app", "admin"].map(|user| logged_in(&access, user, from("10.0.0.1", true)));
    assert_eq!(access.default_durability(&app), Some(DurabilityLevel::Local));
    assert_eq!([access.default_durability(&admin), access.default_durability(&Caller::Server)], [None; 2]);
    for change in [Change::Enable(false), set_durability(Some(DefaultDurability::OfCluster))] {
        assert_eq!(after(access.clone(), [change]).default_durability(&app), None);
    }
    assert_eq!(set_durability(LOCAL).to_string(), "changed user app; its default durability is local");
}

#[test]
fn a_default_durability_is_stored_only_if_it_is_set() {
    let command = |level| Command::ChangeAccess {
        revision: 0,
        change: set_durability(level),
        author: String::new(),
        token_key: hash(),
    };
    let stored = serde_json::to_string(&(command(None), cluster())).unwrap();
    assert!(!stored.contains("durability"), "{stored}");
    let access = after(cluster(), [set_durability(LOCAL)]);
    assert_eq!(serde_json::from_str::<Access>(&serde_json::to_string(&access).unwrap()).unwrap(), access);
}

/// INV-RIGHTS: giving a user the role `replication` must not take its other calls past a rule that rejects them.
#[test]
fn strict_rights_exempt_only_the_calls_of_replication_from_a_rule_for_all() {
    let needs = [
        Need::Discovery,
        Need::Catalog,
        Need::Replication,
        Need::User,
        Need::Keys(&[KeyUse::Read(b"z")]),
        Need::Keys(&[KeyUse::Write(b"z")]),
    ];
    for (rules, expected) in [
        ("host all 10.0.0.0/8 reject\nhost replication all cert", "xxx..."),
        ("host all all password\nhost replication all cert", "xxx..."),
        ("host replication all cert\nhost all all reject", "xxxxxx"),
        ("host all all cert", "......"),
        ("", "xxxxxx"),
    ] {
        // The stored flag has no effect.
        for is_strict in [false, true] {
            let user = add_user("both", &["replication", "readwrite"]);
            let access = after(cluster(), [user, set_rules(rules), Change::Strict(is_strict)]);
            let row = needs.map(|need| if check(&access, &certified("both"), need).is_ok() { 'x' } else { '.' });
            assert_eq!(String::from_iter(row), expected, "{rules}, strict: {is_strict}");
        }
    }
}

#[test]
fn only_a_cluster_that_is_created_with_version_9_begins_with_strict_rights() {
    for (version, is_strict) in [(8, false), (9, true)] {
        let ClusterState { system_id, members, segment_size, settings, .. } = new_cluster(3);
        let version = ClusterVersion::new(version);
        let segment_size = segment_size.unwrap();
        let mut state = ClusterState::default();
        apply(
            &mut state,
            &Command::Bootstrap { system_id, members, segment_size, settings, version, origin: None, access: None },
        );

        let raise = Command::RaiseVersion { generation: state.generation, version: ClusterVersion::new(10) };
        assert!(matches!(apply(&mut state, &raise), Outcome::Applied { .. }));
        let stored: ClusterState = serde_json::from_str(&serde_json::to_string(&state).unwrap()).unwrap();
        assert_eq!(stored.access.strict, is_strict);
    }
}

#[test]
fn a_user_who_is_added_again_gets_another_id_once_all_members_know_ids() {
    let without = after(cluster(), [Change::RemoveUser { name: name("app") }]);
    let again = |version| without.changed_in(ClusterVersion::new(version), &add_user("app", &[])).unwrap();
    assert!(!serde_json::to_string(&again(8)).unwrap().contains("\"id\""));

    let access = again(9);
    assert_eq!(access.users["app"].id, access.revision);
    assert_eq!(access.users["admin"].id, 0);

    let change = Change::SetPassword { name: name("app"), password: None };
    assert_eq!(access.changed_in(ClusterVersion::NEWEST, &change).unwrap().users["app"].id, access.revision);
}

fn without_app(access: &Access, version: ClusterVersion) -> Access {
    access.changed_in(version, &Change::Batch(vec![Change::RemoveUser { name: name("app") }])).unwrap()
}

/// INV-RIGHTS
#[test]
fn the_name_of_a_removed_user_is_reserved_while_a_certificate_or_a_trust_rule_could_prove_it() {
    let access = without_app(&cluster(), ClusterVersion::NEWEST);
    let trusting = after(access.clone(), [set_rules("host app 10.0.0.1 trust")]);
    let regain = Change::Regain { name: name("app"), password: hash(), rule: default_host_rules()[0].clone() };
    let refused = Err(ChangeError::ReservedName(name("app")));
    for change in [add_user("app", &[]), Change::Batch(vec![add_user("app", &[])]), regain] {
        assert_eq!(access.check_new_names(&change, true), refused);
        assert_eq!(trusting.check_new_names(&change, false), refused);
        assert_eq!(access.check_new_names(&change, false), Ok(()));
        assert_eq!(access.changed(&change).unwrap().removed_users, []);
    }
    assert_eq!(access.check_new_names(&add_user("ann", &[]), true), Ok(()));
}

#[test]
fn removed_names_are_bounded_and_stored_only_once_all_members_know_them() {
    assert!(!serde_json::to_string(&without_app(&cluster(), ClusterVersion::OLDEST)).unwrap().contains("removed"));

    let removed_users = (0..REMOVED_USERS_MAX).map(|number| name(&format!("u{number}"))).collect();
    let access = without_app(&Access { removed_users, ..cluster() }, ClusterVersion::NEWEST);
    assert_eq!(access.removed_users.len(), REMOVED_USERS_MAX);
    assert_eq!(access.removed_users.last(), Some(&name("app")));
    assert!(serde_json::to_vec(&access).unwrap().len() <= access.stored_bytes());
}

#[test]
fn a_removed_initial_admin_returns_with_a_restore_only_if_there_is_no_other_admin() {
    let admin = InitialAdmin { name: name("app"), password: None, token_key: None };
    let open = after(without_app(&cluster(), ClusterVersion::NEWEST), [Change::Enable(false)]);
    let is_admitted =
        |restored: Access| check(&restored.with_admin(Some(&admin)), &certified("app"), Need::User).is_ok();

    assert!(!is_admitted(open.clone()));
    assert!(is_admitted(after(open, [Change::RemoveUser { name: name("admin") }])));
}

#[test]
fn the_first_command_closes_a_cluster_with_an_initial_admin() {
    let admin = InitialAdmin { name: name("root"), password: None, token_key: None };
    let command = |version| {
        let ClusterState { system_id, members, segment_size, settings, .. } = new_cluster(3);
        let access = Some(Box::new(Access::default().with_admin(Some(&admin))));
        let segment_size = segment_size.unwrap();
        Command::Bootstrap { system_id, members, segment_size, settings, version, origin: None, access }
    };

    let mut state = ClusterState::default();
    apply(&mut state, &command(ClusterVersion::NEWEST));
    assert!(state.access.strict);
    assert!(check(&state.access, &certified("root"), Need::Admin).is_ok());
    assert!(check(&state.access, &certified("ann"), Need::User).is_err());
}

#[test]
fn an_initial_admin_is_added_to_restored_users() {
    let restored = after(cluster(), [Change::Enable(false)]);
    let access =
        restored.clone().with_admin(Some(&InitialAdmin { name: name("app"), password: Some(hash()), token_key: None }));

    assert!(access.enabled);
    assert_eq!(access.strict, restored.strict);
    assert_eq!(access.users["admin"], restored.users["admin"]);
    assert!(access.users["app"].has(BuiltIn::Admin));
    assert_eq!(access.users["app"].id, restored.users["app"].id, "the user keeps its leases");
    assert_eq!(access.users["app"].password.as_ref().unwrap().epoch, access.revision);
}
