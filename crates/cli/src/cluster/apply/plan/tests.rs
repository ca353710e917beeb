//! Runs plans on the state machine of the servers.

mod transitions;

use std::net::Ipv4Addr;

use understudy_rules::access::Secret;
use understudy_rules::state::ClusterState;
use understudy_rules::state::command::{Command, Outcome, apply};
use understudy_types::SystemId;

use super::*;
use crate::cluster::apply::members::tests::status;

const FIRST: &str = "
    cluster = { sync_mode = 'async', backup_keep = 3, commit_deadline = '60000ms' }
    roles.shop.grants = [{ prefix = 'a', read = true, write = true }]
    roles.old = {}
    users = { root.roles = ['admin'], app.roles = ['shop', 'monitor'], old = {} }";
const SECOND: &str = "
    cluster = { backup_keep = 4, commit_deadline = '1min', max_wal_senders = 5 }
    roles.shop.grants = [{ prefix = 'a', read = true }, { key = 'k', write = true }]
    users = { root.roles = ['admin'], app.roles = ['shop', 'readonly'] }
    [access]
    enabled = true
    host_rules = ['host  all,+admin  127.0.0.0/8  password']
    remove_users = ['old']
    remove_roles = ['old']";

fn file(text: &str) -> File {
    let mut file = File::parse(text).unwrap();
    file.users.values_mut().for_each(|user| user.password = Some(Secret::new("password".to_owned())));
    file
}

fn found(state: &ClusterState) -> CurrentState {
    let anonymous = Credentials::anonymous(Ipv4Addr::LOCALHOST.into(), false);
    CurrentState {
        version: ClusterVersion::NEWEST,
        settings: state.settings.clone(),
        access: Access::clone(&state.access),
        right_passwords: state.access.users.keys().cloned().collect(),
        managed: state.managed.clone(),
        caller: Some(Credentials { claimed: "root".parse().ok(), ..anonymous }),
    }
}

fn steps(state: &ClusterState, text: &str) -> Vec<Step> {
    plan(&file(text), &found(state)).unwrap()
}

fn lines(steps: &[Step]) -> Vec<String> {
    steps.iter().flat_map(Step::lines).collect()
}

fn warnings(steps: &[Step]) -> Vec<&str> {
    steps.iter().filter_map(|step| if let Step::Warn(text) = step { Some(text.as_str()) } else { None }).collect()
}

fn after(state: &ClusterState, steps: &[Step]) -> ClusterState {
    let mut state = state.clone();
    for step in steps {
        let generation = state.generation;
        let change_access = |change| Command::ChangeAccess {
            revision: state.access.revision,
            change,
            author: String::new(),
            token_key: Secret::new(String::new()),
        };
        let command = match step {
            Step::Remember(entries) => Command::SetManaged { generation, entries: entries.clone() },
            Step::Configure { after, .. } => Command::Configure { generation, changes: after.clone() },
            Step::Access { change, .. } => change_access(change.clone()),
            Step::Warn(_) => continue,
            Step::Admit(_) | Step::Remove(_) => panic!("a plan has no members"),
        };
        assert!(matches!(apply(&mut state, &command), Outcome::Applied { .. }), "{step:?}");
    }
    state
}

fn applied(state: &ClusterState, text: &str) -> ClusterState {
    after(state, &steps(state, text))
}

fn new_cluster() -> ClusterState {
    ClusterState { system_id: SystemId::new(1), settings: Settings::of_new_cluster(), ..Default::default() }
}

fn first() -> ClusterState {
    applied(&new_cluster(), FIRST)
}

#[test]
fn a_file_takes_away_what_files_have_given_and_leaves_what_an_operator_has_added() {
    let by_hand = file(
        "cluster.primary_timeout = '2s'
         roles.shop.grants = [{ prefix = 'b', write = true }]
         users = { app.roles = ['replication'], ann = {} }",
    );
    let protected = applied(&first(), &format!("{FIRST}\naccess.enabled = true"));
    let state = ClusterState { managed: first().managed, ..after(&protected, &plan(&by_hand, &unrecorded()).unwrap()) };
    assert_eq!(
        lines(&steps(&state, SECOND)),
        [
            "change backup_keep from 3 to 4",
            "change max_wal_senders from 10 to 5",
            "change sync_mode from async to preferred",
            "let role shop write the key \"k\"",
            "grant role readonly to user app",
            "add host rule host all,+admin 127.0.0.0/8 password",
            "remove host rule hostssl all,+admin,+replication all cert-password",
            "remove host rule host all,+admin,+replication 127.0.0.0/8 password",
            "remove host rule host all,+admin,+replication ::1/128 password",
            "no longer let role shop write the keys with the prefix \"a\"",
            "revoke role monitor from user app",
            "remove user old",
            "remove role old",
        ]
    );
    assert_eq!(
        warnings(&steps(&state, SECOND)),
        [
            "user app keeps the role replication, which this file does not give",
            "role shop keeps the right to write the keys with the prefix \"b\", which this file does not give",
        ]
    );
}

#[test]
fn access_control_is_not_turned_on_beside_access_that_the_file_does_not_name() {
    const WANTED: &str = "access.enabled = true\nusers.root.roles = ['admin']";
    const TRUST: &str = "access.host_rules = ['host all,+admin all trust']";
    const ADMIN: &str = "users.app.roles = ['admin']";
    // Each is added by a file of another owner, because anybody could have applied that too.
    for (added, rest, unnamed, remedy) in [
        ("users.eve.roles = ['admin']", "", "user eve", "access.remove_users = ['eve']"),
        (ADMIN, "users.app.roles = []", "the role admin of user app", ADMIN),
        (ADMIN, "users.app.password_file = 'p'", "the role admin of user app", ADMIN),
        (
            "roles.r.grants = [{ key = 'k', read = true }]",
            "roles.r.grants = []",
            "the right of role r to read the key \"k\"",
            "roles.r = {}",
        ),
        (TRUST, "", "the host rule \"host all,+admin all trust\"", "access.host_rules = []"),
        (TRUST, "", "the host rule \"host all,+admin all trust\"", TRUST),
    ] {
        let open = applied(&new_cluster(), &format!("owner = 'other'\n{added}"));
        let error = plan(&file(&format!("{WANTED}\n{rest}")), &found(&open)).unwrap_err().to_string();
        assert!(error.contains(&format!(": {unnamed};")), "{error}");
        assert!(applied(&open, &format!("{WANTED}\n{remedy}")).access.enabled);
    }

    let open = applied(&new_cluster(), "[users.root]");
    let error = plan(&File::parse(WANTED).unwrap(), &found(&open)).unwrap_err().to_string();
    assert!(error.contains(": the password of user root;"), "{error}");

    let as_it_is = File::parse("access.enabled = true\n[users.root]").unwrap();
    plan(&as_it_is, &found(&applied(&new_cluster(), "users.root.roles = ['admin']"))).unwrap();
}

#[test]
fn the_same_file_or_a_part_of_it_needs_no_step() {
    assert_eq!(steps(&first(), FIRST), []);
    assert_eq!(steps(&first(), "[users.app]\n[roles.shop]"), []);
    assert_eq!(steps(&first(), "users.root.roles = ['admin']\naccess.host_rules = []"), []);
    assert_eq!(steps(&applied(&first(), SECOND), SECOND), []);
}

#[test]
fn a_run_that_is_killed_after_any_step_can_be_finished_or_rolled_back() {
    let start = first();
    let all = steps(&start, SECOND);
    for done in 0..=all.len() {
        let killed = after(&start, &all[..done]);
        assert_eq!(applied(&killed, SECOND), after(&start, &all), "after {done} steps");

        let back = applied(&killed, FIRST);
        assert_eq!(back.settings, start.settings);
        assert_eq!(back.access.roles, start.access.roles);
        assert_eq!(back.access.users["app"], start.access.users["app"]);
        assert_eq!(back.managed, start.managed);
    }
}

/// A cluster that remembers no file.
fn unrecorded() -> CurrentState {
    CurrentState { managed: BTreeMap::new(), ..found(&first()) }
}

#[test]
fn a_list_of_settings_counts_only_while_the_cluster_remembers_none() {
    let file = File { adopted: ["Sync-Mode".to_owned()].into(), ..file("cluster.backup_keep = 9") };
    let status = v1::StatusResponse { writable: true, ..status("a") };
    let prepared = |managed| lines(&prepare(&file, &CurrentState { managed, ..found(&first()) }, &status).unwrap());
    assert_eq!(prepared(BTreeMap::new()), ["change sync_mode from async to preferred"]);
    assert!(prepared([("cluster".to_owned(), "[]".to_owned())].into()).is_empty());
}

#[test]
fn new_values_precede_a_rollout_only_for_writes_or_a_removal() {
    let file = file("cluster = { sync_mode = 'preferred', archive_url = '/a' }\nmembers.remove = ['b']");
    let prepared = |writable, members| {
        let status = v1::StatusResponse { writable, ..status(members) };
        lines(&prepare(&file, &unrecorded(), &status).unwrap())
    };
    assert!(prepared(true, "a").is_empty());
    assert_eq!(prepared(false, "a"), ["change sync_mode from async to preferred"]);
    assert_eq!(prepared(true, "a b"), prepared(false, "a"));
}

#[test]
fn a_file_that_the_cluster_would_refuse_has_no_plan() {
    let mut found = found(&applied(&first(), SECOND));
    found.access.removed_users = vec!["old".parse().unwrap()];
    for (text, hint) in [
        ("users.old = {}", "--reuse-name"),
        ("access.enabled = false", "never turns it off"),
        ("users.app.roles = ['shpo']", "no role shpo"),
        ("users.root.roles = []", "role admin"),
        ("users.ann.roles = ['admin']\naccess.remove_users = ['root']", "lock you out"),
        ("access.host_rules = ['hostssl all all cert']", "lock you out"),
        ("cluster = { archive_url = '/a', archive_command = 'cp %p /b/%f' }", "cannot both be set"),
    ] {
        let file = file(text);
        let error = check_access(&file, &found.access).and_then(|()| plan(&file, &found)).unwrap_err().to_string();
        assert!(error.contains(hint), "{text}: {error}");
    }
}

#[test]
fn settings_that_belong_together_wait_for_each_other() {
    let old = "[cluster]\narchive_url = '/a'\narchive_encryption = true\nbackup_keep = 30\nsync_mode = 'required'\nmax_wal_senders = 5";
    let new = "cluster = { archive_url = '/b', synchronous_standby_names = 'ANY 2 (*)' }";
    let start = applied(&first(), old);
    let status = v1::StatusResponse { writable: true, ..status("a") };

    let early = prepare(&file(new), &found(&start), &status).unwrap();
    assert_eq!(lines(&early), ["change max_wal_senders from 5 to 10"]);
    assert_eq!(applied(&after(&start, &early), new).settings, applied(&start, new).settings);
}

#[test]
fn what_two_owners_give_stays_until_both_have_dropped_it() {
    const NOTHING: &str = "cluster = {}\nroles.shop.grants = []\nusers.app.roles = []";
    let owned = |text| format!("owner = 'team'\n{text}");
    assert!(lines(&steps(&first(), &owned(NOTHING))).is_empty());

    let both = applied(&first(), &owned(FIRST));
    for (one, other) in [(NOTHING, owned(NOTHING).as_str()), (owned(NOTHING).as_str(), NOTHING)] {
        assert!(lines(&steps(&both, one)).is_empty());
        assert_eq!(lines(&steps(&applied(&both, one), other)), lines(&steps(&first(), NOTHING)));
    }

    let contested = steps(&both, &owned("cluster.backup_keep = 4\n[users.app]"));
    assert_eq!(
        warnings(&contested),
        [
            "a file of another owner sets backup_keep too, and the last run wins",
            "user root keeps the role admin, which this file does not give"
        ]
    );
}

#[test]
fn an_owner_adopts_only_its_earlier_file_and_only_once() {
    let chart = |text| format!("owner = 'chart'\nrollout.adopt = true\n{text}");
    assert_eq!(lines(&steps(&first(), &chart(SECOND))), lines(&steps(&first(), SECOND)));
    assert_eq!(lines(&steps(&first(), &chart("cluster.max_wal_senders = 5"))), ["change max_wal_senders from 10 to 5"]);

    let adopted = applied(&first(), &chart(FIRST));
    let own = "cluster.max_wal_senders = 5\nusers.app.roles = ['readonly']";
    assert_eq!(
        lines(&steps(&adopted, own)),
        ["change max_wal_senders from 10 to 5", "grant role readonly to user app"]
    );
    assert!(lines(&steps(&applied(&adopted, own), &chart(FIRST))).is_empty());
}

#[test]
fn a_large_file_is_recorded_in_several_requests_or_has_no_plan() {
    let text = |roles: usize, grants: usize| {
        let grant = |number| format!("{{ prefix = '{number}{}', read = true }}", "x".repeat(1000));
        let grants = Vec::from_iter((0..grants).map(grant)).join(",");
        Vec::from_iter((0..roles).map(|role| format!("roles.r{role}.grants = [{grants}]"))).join("\n")
    };
    assert!(matches!(steps(&first(), &text(2, 100))[..], [Step::Remember(_), Step::Remember(_), Step::Access { .. }]));

    for (roles, grants, hint) in [(1, 200, "split the role"), (3, 100, "remove some"), (6, 100, "fewer at once")] {
        let error = plan(&file(&text(roles, grants)), &found(&first())).unwrap_err().to_string();
        assert!(error.contains(hint), "{error}");
    }
}
