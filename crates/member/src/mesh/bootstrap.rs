//! Creates a new cluster: the IO around [`understudy_raft::bootstrap::decide`].
//!
//! Every initial member asks all others for their identity. When all of them answer, are empty and were started with
//! the same list, the first of them by name initializes Raft. The Raft leader then writes the first command, which
//! gives the cluster its system id. A node that lost its data directory finds that the other members are not empty. It
//! never creates a second cluster, but waits and reports what the operator has to do. So does a node that the members of an
//! existing cluster [call](super::foreign), unless it has restored data, which is meant to replace that cluster. Nodes
//! that find their own backups in the repository wait too; see `objection`.

pub(crate) mod objection;

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::Instant;
use understudy_api::internal::mesh_client::MeshClient;
use understudy_api::internal::{Greeting, IdentifyRequest, IdentifyResponse};
use understudy_net::{Dialer, Tuning};
use understudy_raft::Control;
use understudy_raft::bootstrap::{Decision, IdentifyAnswer, cluster_exists, decide};
use understudy_rules::access::Access;
use understudy_rules::state::command::{Command, Origin, Outcome};
use understudy_rules::state::{Member, MemberKind, Settings, Tags};
use understudy_types::address::is_loopback;
use understudy_types::text::shown;
use understudy_types::{
    ClusterVersion, NodeId, NodeName, SegmentSize, SystemId, WatchExt, WatchReceiverExt, command_for,
};

use crate::exposure::Unprotected;
use crate::mesh::upgrade::check_release;
use crate::node::NodeHandles;

/// One round trip for the connection, and one for the call.
const ATTEMPT_ROUND_TRIPS: u32 = 2;
/// How long a new server may take until it answers.
const START_MAX: Duration = Duration::from_secs(5);
const ATTEMPT_INTERVAL: Duration = Duration::from_millis(200);
/// How long a node listens for the heartbeats of an existing cluster before it creates one. Members call 20 times a second, but TCP
/// waits a second before it repeats an attempt that found no host.
const LISTEN_TIME: Duration = Duration::from_secs(2);
/// The same on loopback, where no attempt is lost.
const LOOPBACK_LISTEN_TIME: Duration = Duration::from_millis(200);
/// The pause after the first command was rejected. Each attempt is a record in the Raft log.
const REJECTED_PAUSE: Duration = Duration::from_secs(10);

/// Returns the identity of the node at `address`; `None` if it does not answer in time, or with another name than its
/// certificate has.
pub async fn identify(dialer: &Dialer, address: &str) -> Option<IdentifyResponse> {
    identify_with(dialer, address, None).await
}

pub(crate) async fn identify_with(
    dialer: &Dialer,
    address: &str,
    greeting: Option<Greeting>,
) -> Option<IdentifyResponse> {
    let dialer = dialer.to_one_member();
    let ask = async {
        let mut client = MeshClient::new(dialer.connect(address, &Tuning::PEER).await.ok()?);
        Some(client.identify(IdentifyRequest { greeting, knows_non_voters: true }).await.ok()?.into_inner())
    };
    let limit = dialer.round_trip_max() * (ATTEMPT_ROUND_TRIPS + dialer.handshake_round_trips());
    tokio::time::timeout(limit, ask).await.ok().flatten().filter(|answer| dialer.may_be(&answer.name))
}

pub async fn runs_at(dialer: &Dialer, node: NodeId, address: &str) -> bool {
    identify(dialer, address).await.is_some_and(|answer| NodeId::new(answer.node_id) == node)
}

/// Judges the answers at the `old` and the `new` address of `node`. One process may give both, if they lead to the same port.
/// The error continues a sentence that begins with the name of the node.
pub fn check_move(
    node: NodeId,
    (old, at_old): (&str, Option<IdentifyResponse>),
    (new, at_new): (&str, Option<IdentifyResponse>),
) -> Result<(), String> {
    let [at_old, at_new] = [at_old, at_new].map(|answer| answer.filter(|answer| NodeId::new(answer.node_id) == node));
    let stays = |there: IdentifyResponse| match &at_new {
        Some(moved) => moved.incarnation != there.incarnation,
        None => there.address != new,
    };
    if at_old.is_some_and(stays) {
        return Err(format!("runs at {old}: first stop it there"));
    }

    match at_new {
        Some(moved) if moved.address == new => Ok(()),
        Some(moved) => Err(format!(
            "advertises {}: start it with --peer-advertise {new}, or give that address",
            shown(&moved.address)
        )),
        None => {
            Err(format!("does not answer at {new}: first start it there; this is the address of its --peer-listen"))
        }
    }
}

/// Like [`identify`], but gives a server that was just started time to answer.
pub async fn identify_new(dialer: &Dialer, address: &str) -> Option<IdentifyResponse> {
    let until = Instant::now() + START_MAX;
    loop {
        match identify(dialer, address).await {
            None if Instant::now() < until => tokio::time::sleep(ATTEMPT_INTERVAL).await,
            answer => return answer,
        }
    }
}

/// The answer of an initial member: `identity` is the input of the decision, the rest goes into the first command.
struct Answer {
    identity: IdentifyAnswer,
    segment_size: SegmentSize,
    newest_version: ClusterVersion,
    kind: MemberKind,
    tags: Tags,
    initial_admin: String,
}

pub fn kind_of(answer: &IdentifyResponse) -> MemberKind {
    MemberKind::from_flags(answer.witness, answer.non_voter)
}

/// The answer lacks the site, the upstream and the etcd URL; [`crate::agent::tags`] adds them.
pub fn tags_of(answer: &IdentifyResponse) -> Tags {
    Tags {
        failover_priority: answer.failover_priority,
        no_sync: answer.no_sync,
        apply_delay_ms: answer.apply_delay_ms,
        client_address: answer.client_address.clone(),
        ..Tags::default()
    }
}

/// Returns `None` if the answer is invalid, or comes from a server that is too old to found a cluster with.
fn parse_answer(answer: IdentifyResponse) -> Option<Answer> {
    check_release(&answer).ok()?;
    let identity = IdentifyAnswer {
        node_id: NodeId::new(answer.node_id),
        name: answer.name.parse().ok()?,
        system_id: SystemId::new(answer.system_id),
        empty: answer.empty,
        called_by: SystemId::new(answer.called_by),
        initial_cluster: answer.initial_cluster.clone(),
        segment_size: answer.segment_size,
        restores: answer.restores,
        members: answer.members.iter().filter_map(|name| name.parse().ok()).collect(),
        objection: (!answer.objection.is_empty()).then(|| answer.objection.clone()),
    };
    Some(Answer {
        identity,
        segment_size: SegmentSize::new(answer.segment_size).ok()?,
        newest_version: ClusterVersion::new(answer.newest_version),
        kind: kind_of(&answer),
        tags: tags_of(&answer),
        initial_admin: answer.initial_admin,
    })
}

/// The initial members of a new cluster and their addresses.
pub type InitialCluster = BTreeMap<NodeName, String>;

async fn ask_all(dialer: &Dialer, initial_cluster: &InitialCluster) -> BTreeMap<NodeName, Option<Answer>> {
    let asked = initial_cluster.iter().map(|(name, address)| async move {
        let answer =
            identify(dialer, address).await.and_then(parse_answer).filter(|answer| answer.identity.name == *name);
        (name.clone(), answer)
    });
    join_all(asked).await.into_iter().collect()
}

/// Gives an existing cluster the time to call. That time begins when all initial members answer at their advertised addresses,
/// which may be long after their start: no call can arrive before a host name or a route leads to the new machine.
struct Listening {
    time: Duration,
    since: Option<Instant>,
}

impl Listening {
    fn new(initial_cluster: &InitialCluster, creation_wait: Option<Duration>, is_restored: bool) -> Self {
        let time = if is_restored {
            Duration::ZERO
        } else if let Some(time) = creation_wait {
            time
        } else if initial_cluster.values().all(|address| is_loopback(address)) {
            LOOPBACK_LISTEN_TIME
        } else {
            LISTEN_TIME
        };
        Self { time, since: None }
    }

    /// `decision` follows from the answers to questions that were sent at `asked_at`.
    fn hold_back(&mut self, decision: Decision, asked_at: Instant) -> Decision {
        if !matches!(decision, Decision::Initialize { .. }) {
            // A member that is away hears no calls.
            self.since = None;
            return decision;
        }

        let since = *self.since.get_or_insert_with(Instant::now);
        if asked_at.saturating_duration_since(since) < self.time {
            return Decision::Wait {
                why: "this node listens for an existing cluster before it creates one".to_owned(),
            };
        }
        decision
    }
}

/// An empty node that may have to create the cluster.
pub(crate) struct Bootstrapper<'a> {
    node: &'a NodeHandles,
    is_restored: bool,
    listening: Listening,
}

impl<'a> Bootstrapper<'a> {
    pub fn new(node: &'a NodeHandles, is_restored: bool) -> Self {
        let listening = Listening::new(&node.config.initial_cluster, node.config.creation_wait, is_restored);
        Self { node, is_restored, listening }
    }

    /// Waits until this node belongs to a Raft group, and creates the group if this is the task of this node. With `auto_join`,
    /// also returns if there is a cluster to join.
    pub async fn initialize_raft(&mut self) {
        while let Some(members) = self.wait_for_turn().await {
            match self.node.control.initialize(members).await {
                Ok(()) => {
                    tracing::info!("initialized raft for a new cluster");
                    return;
                }
                Err(error) => self.node.report_waiting_to_join(error.to_string()),
            }
            tokio::time::sleep(ATTEMPT_INTERVAL).await;
        }
    }

    /// Returns the initial members when this node must create the cluster, or `None` when it never will.
    pub async fn wait_for_turn(&mut self) -> Option<BTreeMap<NodeId, String>> {
        let node = self.node;
        tokio::select! {
            biased;
            members = self.ask_until_decided() => members,
            never = objection::keep_current(node) => never,
        }
    }

    async fn ask_until_decided(&mut self) -> Option<BTreeMap<NodeId, String>> {
        let NodeHandles { control, config, machine, .. } = self.node;
        let mut states = control.state();
        let began = Instant::now();
        while !states.get_and_update().state.is_bootstrapped() && control.is_pristine() {
            if config.initial_cluster.is_empty() {
                let why = "this node is empty and was started without --initial-cluster and --join; it waits until it replaces a \
                           lost member (for a node on its own, run `understudy server --dev`)";
                tracing::warn!(reason = why, "waiting to join a cluster");
                self.node.set_waiting_for(Some(why.to_owned()));
                return None;
            }

            let asked_at = Instant::now();
            let answers = ask_all(&machine.dialer, &config.initial_cluster).await.into_iter();
            let identity = |answer: Answer| match self.is_restored {
                true => IdentifyAnswer { called_by: SystemId::default(), ..answer.identity },
                false => answer.identity,
            };
            let identities = answers.map(|(name, answer)| (name, answer.map(identity))).collect();
            if config.auto_join.is_some() && cluster_exists(&identities) {
                return None;
            }

            if asked_at >= began + self.listening.time
                && let Err(unprotected) = self.check_founding(&identities)
            {
                self.node.failure.send_replace(Some(unprotected.to_string()));
                return std::future::pending().await;
            }

            match self.listening.hold_back(decide(&config.name, &config.initial_cluster, &identities), asked_at) {
                Decision::Initialize { members } => return Some(members),
                Decision::Wait { why } | Decision::Refuse { why } => self.node.report_waiting_to_join(why),
            }
            tokio::select! {
                () = tokio::time::sleep(ATTEMPT_INTERVAL) => {}
                changed = states.changed() => changed.ok()?,
            }
        }
        None
    }

    /// Fails if the `answers` show that this node would found an open cluster, in which it may not run.
    fn check_founding(&self, answers: &BTreeMap<NodeName, Option<IdentifyAnswer>>) -> Result<(), Unprotected> {
        let restores = self.is_restored || answers.values().flatten().any(|answer| answer.restores);
        if restores || cluster_exists(answers) {
            return Ok(());
        }
        self.node.config.exposure.check(&Access::default(), answers.len() > 1)
    }
}

/// What the first command says about a new cluster, apart from its members.
#[derive(Debug, Clone)]
pub struct InitialState {
    pub system_id: SystemId,
    pub settings: Settings,
    /// Set if this node starts with data.
    pub origin: Option<Box<Origin>>,
    /// Set if this node has an initial admin.
    pub initial_users: Option<Box<Access>>,
    /// A cluster that is made from data keeps the version of that data, and with it the way back to the release before.
    pub version_max: ClusterVersion,
}

/// Waits until the cluster has its system id. On the Raft leader, writes the first command, which sets it, after all
/// initial members have answered.
pub async fn write_first_command(
    control: &Control,
    dialer: &Dialer,
    initial_cluster: &InitialCluster,
    founding: &InitialState,
) {
    let mut states = control.state();
    let mut leadership = control.leadership();
    loop {
        if states.get_and_update().state.system_id != SystemId::default() {
            return;
        }
        if leadership.get_and_update().is_leader
            && let Some(command) = first_command(control, dialer, initial_cluster, founding).await
        {
            match control.propose(command).await {
                Ok(Outcome::Rejected { reason }) => {
                    tracing::warn!(%reason, "no cluster was created");
                    let created = states.wait_for(|applied| applied.state.system_id != SystemId::default());
                    drop(tokio::time::timeout(REJECTED_PAUSE, created).await);
                }
                Ok(Outcome::Applied { .. }) => tracing::info!(system_id = %founding.system_id, "created the cluster"),
                Err(error) => tracing::warn!(%error, "cannot write the first command yet"),
            }
        }
        tokio::select! {
            changed = states.changed() => if changed.is_err() { return },
            changed = leadership.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(ATTEMPT_INTERVAL) => {}
        }
    }
}

/// Returns `None` until every initial member has answered, and if the answers come from other nodes than the Raft group
/// was created with. A node that lost its data directory in between has a new identity and would never become a voter.
async fn first_command(
    control: &Control,
    dialer: &Dialer,
    initial_cluster: &InitialCluster,
    founding: &InitialState,
) -> Option<Command> {
    let answers = ask_all(dialer, initial_cluster).await;
    let mut members = BTreeMap::new();
    let mut segment_size = None;
    let mut version = founding.version_max;
    for (name, address) in initial_cluster {
        let answer = answers.get(name)?.as_ref()?;
        segment_size = Some(answer.segment_size);
        version = version.min(answer.newest_version);
        let member = Member {
            name: name.clone(),
            address: address.clone(),
            voter: true,
            kind: answer.kind,
            tags: answer.tags.clone(),
        };
        members.insert(answer.identity.node_id, member);
    }
    let voters = control.leadership().get().voters;
    if !members.keys().eq(voters.iter()) {
        let found: Vec<String> = members.keys().map(ToString::to_string).collect();
        tracing::error!(
            voters = Vec::from_iter(voters.iter().map(ToString::to_string)).join(","),
            found = found.join(","),
            "cannot create the cluster: a data directory was replaced in the meantime; start all initial members \
             again with new data directories, and keep the old ones"
        );
        return None;
    }

    // Otherwise the choice of the Raft leader would decide whether the cluster is open.
    let admins: BTreeMap<_, _> =
        answers.values().flatten().map(|it| (&it.initial_admin, it.identity.name.as_str())).collect();
    if admins.len() > 1 {
        let admins: Vec<_> = admins.iter().map(|(admin, node)| format!("{node}={admin}")).collect();
        tracing::error!(
            admins = admins.join(","),
            "cannot create the cluster: start all initial members with the same --initial-admin"
        );
        tokio::time::sleep(REJECTED_PAUSE).await;
        return None;
    }

    let InitialState { system_id, settings, origin, initial_users: access, .. } = founding.clone();
    Some(Command::Bootstrap { system_id, members, segment_size: segment_size?, settings, origin, version, access })
}

/// Explains why the cluster does not know this node, and which command adds it.
pub fn explain_not_a_member(name: &NodeName, node_id: NodeId, system_id: SystemId) -> String {
    format!(
        "node \"{name}\" ({node_id}) is not a member of cluster {system_id}: it was removed, or its data directory was \
         replaced; to add it in place of the lost one, run: {} --endpoints (any other node)",
        command_for(system_id, format!("members replace {name}"))
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_process_at_both_addresses_has_moved_and_two_are_a_clone() {
        let process = |incarnation, address: &str| {
            Some(IdentifyResponse { node_id: 7, incarnation, address: address.to_owned(), ..Default::default() })
        };
        for (at_old, at_new, refusal) in [
            (None, process(1, "new"), ""),
            (process(1, "new"), process(1, "new"), ""),
            (process(2, "old"), process(1, "new"), "runs at old"),
            (process(2, "new"), process(1, "new"), "runs at old"),
            (process(1, "old"), None, "runs at old"),
            (process(1, "old"), process(1, "old"), "advertises old"),
            (process(1, "new"), None, "does not answer at new"),
        ] {
            let why = check_move(NodeId::new(7), ("old", at_old), ("new", at_new)).err().unwrap_or_default();
            assert_eq!(why.split(':').next(), Some(refusal));
        }
    }

    fn creates(listening: &mut Listening) -> bool {
        let decision = listening.hold_back(Decision::Initialize { members: BTreeMap::new() }, Instant::now());
        matches!(decision, Decision::Initialize { .. })
    }

    #[tokio::test(start_paused = true)]
    async fn the_time_in_which_a_founder_cannot_be_reached_is_no_listening() {
        let members = InitialCluster::from([("a".parse().expect("a name"), "a.example:7500".to_owned())]);
        let mut listening = Listening::new(&members, None, false);
        listening.hold_back(Decision::Wait { why: "a does not answer".to_owned() }, Instant::now());

        for (passed, expected) in [(10 * LISTEN_TIME, false), (LISTEN_TIME / 2, false), (LISTEN_TIME / 2, true)] {
            tokio::time::advance(passed).await;
            assert_eq!(creates(&mut listening), expected);
        }
        listening.hold_back(Decision::Wait { why: "a does not answer".to_owned() }, Instant::now());
        assert!(!creates(&mut listening), "the time begins again");
        assert!(creates(&mut Listening::new(&members, None, true)), "restored data is meant to replace its cluster");
    }
}
