//! What the nodes do while the calls of a table run.

use std::time::Duration;

use tonic::Status;
use understudy_api::error::{Reason, RpcError};
use understudy_client::{Options, v1};

use super::calls::{Call, Group};
use crate::fake::script::{Moment, Reply, Script};

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Clock {
    Runs,
    /// The deadline is shorter than any pause, and passes only when a node holds a call.
    Stands,
    /// Like `Stands`, and the node then answers the call.
    StandsAndReleases,
}

/// One call for each way of asking.
const TYPICAL: &str = "show_settings show_settings_at events explain doctor remove_member failover stop stop_a_stranger \
                       replication switchover system_id preferred_status create_backup receive_wal list_backups demote \
                       node_usage activity who_am_i add_user promote ping";

enum Selection {
    /// The names are separated by blanks.
    Named(&'static str),
    Groups(&'static [Group]),
}

pub struct Situation {
    pub title: &'static str,
    pub script: Script,
    pub down: &'static [usize],
    pub clock: Clock,
    pub options: Options,
    selection: Selection,
    left_out: Option<&'static str>,
}

impl Situation {
    /// The calls have no time for a second round.
    fn one_round(title: &'static str, reply: fn(usize, usize) -> Reply) -> Self {
        let time = Duration::from_millis(1);
        Self {
            title,
            script: Script { reply, status: |_, status| usual(status) },
            down: &[],
            clock: Clock::Stands,
            options: Options { deadline: time, attempt_timeout: time, ..Options::default() },
            selection: Selection::Named(TYPICAL),
            left_out: None,
        }
    }

    /// No time limit of the client is reached.
    fn unhurried(title: &'static str, reply: fn(usize, usize) -> Reply) -> Self {
        let time = Duration::from_secs(30);
        Self {
            clock: Clock::Runs,
            options: Options { deadline: time, attempt_timeout: time, connect_timeout: time, ..Options::default() },
            ..Self::one_round(title, reply)
        }
    }

    fn with_status(mut self, status: fn(Moment, &mut v1::StatusResponse) -> Result<(), Status>) -> Self {
        self.script.status = status;
        self
    }

    fn with_deadline(mut self, deadline: Duration) -> Self {
        self.options.deadline = deadline;
        self
    }

    fn without_waiting_for_nodes(mut self) -> Self {
        self.options.wait_for_nodes = false;
        self
    }

    fn for_every_call(self) -> Self {
        let groups: &[Group] =
            if self.clock == Clock::Runs { &[Group::Asking, Group::Routed] } else { &[Group::Asking] };
        Self { selection: Selection::Groups(groups), ..self }
    }

    fn only(self, names: &'static str) -> Self {
        Self { selection: Selection::Named(names), ..self }
    }

    /// If its server is silent, a promotion waits until its deadline has passed, which needs a clock that runs.
    fn without_promotion(self) -> Self {
        Self { left_out: Some("promote"), ..self }
    }

    pub fn includes(&self, call: &Call) -> bool {
        let is_selected = match self.selection {
            Selection::Named(names) => names.split(' ').any(|name| name == call.name),
            Selection::Groups(groups) => groups.contains(&call.group),
        };
        is_selected && self.left_out != Some(call.name)
    }
}

/// Completes the status of a fake node. A demotion ends at once.
fn usual(status: &mut v1::StatusResponse) -> Result<(), Status> {
    status.raft = Some(v1::RaftStatus { leader: "n1".to_owned(), ..Default::default() });
    status.demotion = Some(v1::DemotionStatus { end: Some(v1::Position::default()), ..Default::default() });
    Ok(())
}

fn led_by_n2(status: &mut v1::StatusResponse) -> Result<(), Status> {
    usual(status)?;
    status.raft.get_or_insert_default().leader = "n2".to_owned();
    Ok(())
}

fn without_primary(status: &mut v1::StatusResponse) -> Result<(), Status> {
    status.primary.clear();
    status.primary_address.clear();
    status.writable = false;
    status.not_writable_reason = "an election is open".to_owned();
    usual(status)
}

fn without_cluster(status: &mut v1::StatusResponse) -> Result<(), Status> {
    let answered_by = status.answered_by.clone();
    *status = v1::StatusResponse { answered_by, not_writable_reason: "it is empty".to_owned(), ..Default::default() };
    Ok(())
}

/// Leaves n2 alone in a cluster with another system id.
fn split_off_n2(node: usize, status: &mut v1::StatusResponse) {
    status.members.retain(|member| (member.name == "n2") == (node == 2));
    if node == 2 {
        status.system_id = "00000000000000a9".to_owned();
        status.primary = "n2".to_owned();
        status.primary_address = status.members[0].address.clone();
    }
}

fn answer(_: usize, _: usize) -> Reply {
    Reply::Empty
}

fn refusal(reason: Reason) -> Status {
    RpcError::new(reason, "no").into()
}

fn refuse(reason: Reason) -> Reply {
    Reply::Fail(refusal(reason))
}

fn not_ready() -> Status {
    RpcError::not_ready("the request", "it starts").into()
}

pub fn nodes() -> Vec<Situation> {
    vec![
        Situation::unhurried("Every node answers.", answer).for_every_call(),
        Situation { down: &[2], ..Situation::one_round("n2 is down.", answer) }.without_promotion(),
        Situation { down: &[1], ..Situation::one_round("The primary is down.", answer) },
        Situation::one_round("n2 refuses only status requests.", answer)
            .without_promotion()
            .with_status(|at, status| if at.node == 2 { Err(not_ready()) } else { usual(status) }),
        Situation::one_round("n2 is the Raft leader.", answer).with_status(|_, status| led_by_n2(status)),
        Situation::one_round("No node is the primary or the Raft leader.", answer).with_status(|_, status| {
            without_primary(status)?;
            status.raft = None;
            Ok(())
        }),
        Situation::one_round("n0 takes itself for the primary of an earlier timeline.", answer).with_status(
            |at, status| {
                if at.node == 0 {
                    status.primary = "n0".to_owned();
                    status.members.iter_mut().for_each(|member| member.set_state(v1::MemberState::Unreachable));
                } else {
                    status.generation += 1;
                    status.timeline += 1;
                }
                usual(status)
            },
        ),
        Situation::one_round("The primary advertises an address that leads to n0.", answer)
            .with_status(|_, status| {
                status.primary_address = status.members[0].address.clone();
                usual(status)
            })
            .only("replication switchover"),
        Situation::one_round("n2 is a fenced cluster, and the others have succeeded it.", answer)
            .for_every_call()
            .with_status(|at, status| {
                split_off_n2(at.node, status);
                if at.node == 2 {
                    status.fenced = "it is demoted".to_owned();
                } else {
                    status.succeeds = vec!["00000000000000a9".to_owned()];
                }
                usual(status)
            }),
    ]
}

pub fn ranking() -> Vec<Situation> {
    vec![
        Situation::one_round("n2 is the Raft leader, and every call gets NOT_READY.", |_, _| refuse(Reason::NotReady))
            .with_status(|_, status| led_by_n2(status))
            .only("explain doctor node_usage activity"),
        Situation::one_round("There is no primary, and each node gives another reason.", answer)
            .with_status(|at, status| {
                without_primary(status)?;
                status.not_writable_reason = format!("the reason of n{}", at.node);
                Ok(())
            })
            .only("replication switchover"),
        Situation::one_round("Only the primary knows that n0 no longer streams.", answer)
            .with_status(|at, status| {
                if at.node == 1 {
                    status.members[0].set_state(v1::MemberState::Catchup);
                }
                usual(status)
            })
            .only("fetch_backup"),
    ]
}

pub fn refusals() -> Vec<Situation> {
    vec![
        Situation::unhurried("Every call gets INVALID_ARGUMENT.", |_, _| refuse(Reason::InvalidArgument)),
        Situation::unhurried("Every call gets REFUSED.", |_, _| refuse(Reason::Refused)).for_every_call(),
        Situation::one_round("Every call gets LIMIT_EXCEEDED.", |_, _| refuse(Reason::LimitExceeded)),
        Situation::one_round("Every call gets WAL_REMOVED.", |_, _| refuse(Reason::WalRemoved)),
        Situation::unhurried("Every call gets PERMISSION_DENIED.", |_, _| refuse(Reason::PermissionDenied)),
        Situation::unhurried("Every call gets UNAUTHENTICATED.", |_, _| refuse(Reason::Unauthenticated)),
        Situation::unhurried("Every call and every status request gets UNAUTHENTICATED.", |_, _| {
            refuse(Reason::Unauthenticated)
        })
        .with_status(|_, _| Err(refusal(Reason::Unauthenticated))),
        Situation::one_round("Only the first call gets UNAUTHENTICATED.", |_, earlier| {
            if earlier == 0 { refuse(Reason::Unauthenticated) } else { Reply::Empty }
        }),
        Situation::one_round("No server knows the call.", |_, _| Reply::Fail(Status::unimplemented("")))
            .for_every_call(),
        Situation::one_round("A proxy refuses every call.", |_, _| Reply::Fail(Status::permission_denied("a proxy"))),
    ]
}

pub fn deadlines() -> Vec<Situation> {
    let hold_first = |_, earlier| if earlier == 0 { Reply::Hold } else { Reply::Empty };
    vec![
        Situation::one_round("Every call gets NOT_READY.", |_, _| refuse(Reason::NotReady)),
        Situation::one_round("Every call gets INTERNAL.", |_, _| refuse(Reason::Internal)),
        Situation::one_round("Every connection breaks.", |_, _| Reply::Fail(Status::unavailable("broken pipe")))
            .for_every_call(),
        Situation::one_round("Every call and every status request gets NOT_READY.", |_, _| refuse(Reason::NotReady))
            .with_status(|_, _| Err(not_ready()))
            .without_promotion(),
        Situation { down: &[0, 1, 2], ..Situation::one_round("All nodes are down.", answer) }.without_promotion(),
        Situation { down: &[0, 1, 2], ..Situation::unhurried("All nodes stay down.", answer) }
            .with_deadline(Duration::from_millis(250))
            .only("promote promote_and_replace"),
        Situation::one_round("No node belongs to a cluster.", answer).with_status(|_, status| without_cluster(status)),
        Situation::one_round("The primary refuses, and the nodes know why.", |_, _| refuse(Reason::NotConfirmed))
            .with_status(|_, status| {
                status.not_writable_reason = "no majority answers".to_owned();
                usual(status)
            })
            .only("replication switchover"),
        Situation {
            clock: Clock::StandsAndReleases,
            ..Situation::one_round("The first answer comes after the deadline.", hold_first)
        }
        .only("show_settings events explain replication switchover create_backup demote add_user promote ping"),
        Situation::one_round(
            "n2 answers only status requests.",
            |node, _| {
                if node == 2 { Reply::Hold } else { Reply::Empty }
            },
        )
        .only("list_backups list_restorable verify_backups expire_backups"),
    ]
}

pub fn repetitions() -> Vec<Situation> {
    let not_ready_at_first = |_, earlier| if earlier < 4 { refuse(Reason::NotReady) } else { Reply::Empty };
    vec![
        Situation::unhurried("The first four calls get NOT_READY.", not_ready_at_first).for_every_call(),
        Situation::unhurried("The same, and the client does not wait for nodes.", not_ready_at_first)
            .without_waiting_for_nodes(),
        Situation::unhurried(
            "The first four calls get RATE_LIMITED, and the client does not wait for nodes.",
            |_, earlier| {
                let limited = RpcError::rate_limited("too many calls", Duration::from_millis(1));
                if earlier < 4 { Reply::Fail(limited.into()) } else { Reply::Empty }
            },
        )
        .without_waiting_for_nodes(),
        Situation::unhurried(
            "The first four calls get RATE_LIMITED, with a pause that ends after the deadline.",
            |_, earlier| {
                let limited = RpcError::rate_limited("too many calls", Duration::from_secs(60));
                if earlier < 4 { Reply::Fail(limited.into()) } else { Reply::Empty }
            },
        ),
        Situation::unhurried("The first connection breaks.", |_, earlier| {
            if earlier == 0 { Reply::Fail(Status::unavailable("broken pipe")) } else { Reply::Empty }
        }),
        Situation {
            down: &[0, 1, 2],
            ..Situation::unhurried("All nodes are down, and the client does not wait for nodes.", answer)
        }
        .without_waiting_for_nodes(),
    ]
}

/// The calls that need a certain status before they begin.
const NEED_STATUS: &str = "replication switchover system_id create_backup receive_wal demote unfence promote";

pub fn waits() -> Vec<Situation> {
    let starting = |at: Moment, status: &mut v1::StatusResponse| {
        if at.status_requests <= 3 { Err(not_ready()) } else { usual(status) }
    };
    let forming = |at: Moment, status: &mut v1::StatusResponse| {
        if at.status_requests <= 3 { without_cluster(status) } else { usual(status) }
    };
    vec![
        Situation::unhurried("Each node refuses three status requests.", answer)
            .with_status(starting)
            .only(NEED_STATUS),
        Situation::unhurried("The same, and the client does not wait for nodes.", answer)
            .with_status(starting)
            .without_waiting_for_nodes()
            .only(NEED_STATUS),
        Situation::unhurried("Each node reports three times that it has no cluster.", answer)
            .with_status(forming)
            .only(NEED_STATUS),
        Situation::unhurried("The same, and the client does not wait for nodes.", answer)
            .with_status(forming)
            .without_waiting_for_nodes()
            .only(NEED_STATUS),
        Situation::unhurried("n2 belongs to an unrelated cluster.", answer)
            .with_status(|at, status| {
                split_off_n2(at.node, status);
                usual(status)
            })
            .only("preferred_status demote cancel_demotion unfence restart roll"),
        Situation::unhurried("A demotion takes a while.", answer)
            .with_status(|at, status| if at.status_requests <= 5 { Ok(()) } else { usual(status) })
            .without_waiting_for_nodes()
            .only("demote"),
        Situation::unhurried("A demotion never ends.", answer)
            .with_status(|_, status| {
                status.archive.get_or_insert_default().error = "the bucket is full".to_owned();
                Ok(())
            })
            .with_deadline(Duration::from_secs(2))
            .only("demote"),
        Situation::unhurried("After the call, the nodes refuse the user.", answer)
            .with_status(|at, status| if at.calls == 0 { usual(status) } else { Err(refusal(Reason::Unauthenticated)) })
            .only("demote stop_fast stop_smart restart_briefly"),
        Situation::unhurried("n0 ignores its order.", answer)
            .only("stop_fast_briefly stop_smart_briefly restart_briefly restart_a_stranger roll_briefly"),
        Situation::unhurried("n0 misses one status request after its order.", answer)
            .with_status(|at, status| {
                if at.node == 0 && at.calls > 0 && at.status_requests == 3 { Err(not_ready()) } else { usual(status) }
            })
            .only("stop_fast_briefly"),
        Situation::unhurried("n0 closes its port after its order, but the others still hear it.", answer)
            .with_status(|at, status| if at.node == 0 && at.calls > 0 { Err(not_ready()) } else { usual(status) })
            .only("stop_fast stop_fast_at_once stop_smart_briefly restart_briefly"),
        Situation::unhurried("n0 ends a while after its order.", answer)
            .with_status(|at, status| {
                if at.calls > 0 && at.status_requests > 4 {
                    status.members[0].set_state(v1::MemberState::Unreachable);
                    if at.node == 0 {
                        return Err(not_ready());
                    }
                }
                usual(status)
            })
            .only("stop_fast stop_smart"),
        Situation::unhurried("n2 is unreachable for a while, and n0 is back a while after its order.", answer)
            .with_status(|at, status| {
                if at.status_requests <= 3 {
                    status.members[2].set_state(v1::MemberState::Unreachable);
                }
                if at.calls > 0 && at.status_requests > 8 {
                    status.members[0].incarnation = "new".to_owned();
                }
                usual(status)
            })
            .only("restart roll"),
        Situation::unhurried("n2 stays unreachable.", answer)
            .with_status(|_, status| {
                status.members[2].set_state(v1::MemberState::Unreachable);
                usual(status)
            })
            .only("roll_briefly"),
    ]
}
