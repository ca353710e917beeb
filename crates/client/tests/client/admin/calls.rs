//! The calls in the tables.

use std::collections::HashMap;
use std::fmt::Debug;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use understudy_client::{BackupStream, Client, NodeAnswer, RestartError, v1};
use understudy_types::SystemId;

const BRIEF: Duration = Duration::from_millis(150);
const AMPLE: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Group {
    /// These calls choose their nodes themselves.
    Asking,
    /// These take the way of commits, which never ends before its deadline.
    Routed,
    /// These wait for the effect of an order.
    Waiting,
}

pub struct Call {
    pub name: &'static str,
    pub group: Group,
    pub endpoints: &'static [usize],
    /// Gets the address of n2, and returns the result as text. The type proves that the call can be spawned.
    pub run: fn(Client, String) -> BoxFuture<'static, String>,
}

/// An entry is a name and a future. A success is shown as `Ok`, unless a function after `=>` picks something from it.
macro_rules! calls {
    ($group:ident at $endpoints:expr, |$client:ident, $address:pat_param| $($name:ident: $call:expr $(=> $pick:expr)?;)+) => {
        [$(Call {
            name: stringify!($name),
            group: Group::$group,
            endpoints: &$endpoints,
            run: |$client, address| {
                async move {
                    #[allow(unused_variables, reason = "few calls take an address")]
                    let $address = &address;
                    calls!(@show $call.await $(, $pick)?)
                }
                .boxed()
            },
        }),+]
    };
    (@show $result:expr) => {
        $result.map_or_else(|error| format!("{error:?}"), |_| "Ok".to_owned())
    };
    (@show $result:expr, $pick:expr) => {
        show($result, $pick)
    };
}

fn show<T, U: Debug>(result: Result<T, impl Debug>, pick: impl FnOnce(T) -> U) -> String {
    match result {
        Ok(value) => format!("Ok({:?})", pick(value)),
        Err(error) => format!("{error:?}"),
    }
}

fn empty<T: Default>() -> T {
    T::default()
}

fn source<T>(stream: BackupStream<T>) -> String {
    stream.address().to_owned()
}

/// Fails with the reasons of the nodes that have not answered.
fn all_answered(answers: Vec<NodeAnswer<()>>) -> Result<(), Vec<String>> {
    let why = |node: NodeAnswer<()>| Some(format!("{}: {}", node.address, node.answer.err()?));
    let whys: Vec<String> = answers.into_iter().filter_map(why).collect();
    if whys.is_empty() { Ok(()) } else { Err(whys) }
}

async fn roll(client: &Client, timeout: Duration) -> Result<Option<String>, RestartError> {
    let restarted = client.rolling_restart(Some(timeout)).await?.next().await?;
    Ok(restarted.map(|server| server.name))
}

pub fn all() -> Vec<Call> {
    let asking = calls! { Asking at [2, 0], |client, n2|
        show_settings: client.show_settings("");
        show_settings_at: client.show_settings_at(n2);
        check_settings_at: client.check_settings_at(n2, HashMap::new());
        set_settings: client.set_settings(empty());
        events: client.events(0);
        explain: client.explain();
        doctor: client.doctor() => |findings| findings.is_some();
        add_member: client.add_member("n3:7500");
        remove_member: client.remove_member("n0");
        replace_member: client.replace_member("n0", None);
        admit_member: client.admit_member("n3");
        set_vote: client.set_vote("n0", true);
        finish_upgrade: client.finish_upgrade();
        set_member_address: client.set_member_address("n0", "n0:7500");
        schedule_switchover: client.schedule_switchover(None, None);
        failover: client.failover(None, false);
        stop: client.stop("n0", empty());
        stop_a_stranger: client.stop("n9", empty());
        cancel_reseed: client.reseed_member(v1::ReseedRequest { cancel: true, ..empty() });

        replication: client.replication();
        waiting: client.waiting(0);
        cancel_waiting: client.cancel_waiting(None);
        switchover: client.switchover(None);
        create_restore_point: client.create_restore_point(&"point".parse().expect("a name"));
        switch_segment: client.switch_segment();
        promote_at_two_endpoints: client.promote(false);

        system_id: client.system_id() => |id| id.to_string();
        preferred_status: client.preferred_status() => |status| status.answered_by;
        create_backup: client.create_backup(empty(), Some("n2")) => source;
        create_backup_without: client.create_backup_without(empty(), Some("n2"), std::slice::from_ref(n2)) => source;
        fetch_backup: client.fetch_backup(empty(), None) => source;
        receive_wal: client.receive_wal(None, Some(n2)) => source;
        list_backups: client.list_backups();
        list_restorable: client.list_restorable(BRIEF);
        verify_backups: client.verify_backups("") => source;
        expire_backups: client.expire_backups(empty());

        demote: client.demote();
        cancel_demotion: client.cancel_demotion(false);
        unfence: client.unfence(SystemId::new(0xbb));

        key_usage: client.key_usage(empty(), drop);
        node_usage: client.node_usage();
        activity: client.activity(empty());
        end_connection: client.end_connection("n0", "");
        debug_bundle: client.debug_bundle();

        login: client.login("ann", "secret");
        who_am_i: client.who_am_i();
        show_access: client.show_access();
        show_access_at: client.show_access_at(n2);
        has_password_at: client.has_password_at(n2, "ann", "secret");
        enable_access: client.enable_access(true);
        add_user: client.add_user(empty());
        remove_user: client.remove_user("ann");
        set_password: client.set_password("ann", "secret");
        change_user: client.change_user(empty());
        add_role: client.add_role(empty());
        remove_role: client.remove_role("shop");
        change_role: client.change_role(empty());
        set_host_rules: client.set_host_rules("");
        change_access_at_once: client.change_access_at_once(empty());
    };
    let asking_one = calls! { Asking at [2], |client, n2|
        promote: client.promote(false);
        promote_and_replace: client.promote_with(v1::PromoteRequest { replace: true, ..empty() });
        ping: client.ping().map(all_answered);
    };
    let routed = calls! { Routed at [2, 0], |client, n2|
        raise_revisions: client.raise_revisions(1);
        reseed_member: client.reseed_member(empty());
        verify: client.verify(empty(), |_| ());
        undo_reach: client.undo_reach();
        list_subscriptions: client.list_subscriptions();
        pause_subscription: client.pause_subscription(empty());
    };
    let waiting = calls! { Waiting at [2, 0], |client, n2|
        stop_fast: client.stop_and_wait("n0", v1::StopMode::Fast, false, AMPLE) => |stopped| stopped;
        stop_fast_briefly: client.stop_and_wait("n0", v1::StopMode::Fast, false, BRIEF) => |stopped| stopped;
        stop_fast_at_once: client.stop_and_wait("n0", v1::StopMode::Fast, false, Duration::ZERO) => |stopped| stopped;
        stop_smart: client.stop_and_wait("n0", v1::StopMode::Smart, false, AMPLE) => |stopped| stopped;
        stop_smart_briefly: client.stop_and_wait("n0", v1::StopMode::Smart, false, BRIEF) => |stopped| stopped;
        restart: client.restart("n0", None) => |server| server.name;
        restart_briefly: client.restart("n0", Some(BRIEF)) => |server| server.name;
        restart_a_stranger: client.restart("n9", None);
        roll: roll(&client, AMPLE) => |name| name;
        roll_briefly: roll(&client, BRIEF) => |name| name;
    };
    asking.into_iter().chain(asking_one).chain(routed).chain(waiting).collect()
}
