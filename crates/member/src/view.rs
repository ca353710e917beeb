//! The state of the node and the cluster that the agent publishes for the services.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use understudy_api::error::{FENCED, Reason, RpcError};
use understudy_backup::archive::{ArchiveLocation, ArchiveStatus};
use understudy_backup::replacement::Claim;
use understudy_backup::repository::{Repository, RepositoryError};
use understudy_engine::Engine;
use understudy_raft::Leadership;
use understudy_rules::access::{self, Access, AccessDenial, Caller, Credentials, Name, Need, User};
use understudy_rules::health::assess::Assessment;
use understudy_rules::health::observation::{FetchOrder, NodeReport};
use understudy_rules::health::settled;
use understudy_rules::lifecycle::Fence;
use understudy_rules::reads::reading;
use understudy_rules::state::ClusterState;
use understudy_types::{
    DurabilityLevel, Lsn, NodeId, NodeName, Position, SystemId, TimelineHistory, TimelineId, WatchExt,
    WatchReceiverExt, command_for,
};

use crate::audit;

/// The cluster as this node knows it.
#[derive(Clone)]
pub struct NodeView {
    pub me: NodeId,
    /// The cluster state that this node has applied.
    pub cluster: Arc<ClusterState>,
    /// This process is admitted, and the last cluster state that it has applied lists it as a member.
    pub is_member: bool,
    pub leadership: Leadership,
    /// `None` while the data is not open: before the node is a member, and while seeded data replaces the old data.
    pub engine: Option<Engine>,
    /// The timeline of which this node is the primary.
    pub primary_of: Option<TimelineId>,
    /// All nodes that have ever sent a report, including this node.
    pub nodes: BTreeMap<NodeId, NodeSeen>,
    /// Which of these nodes run, and what is wrong with them.
    pub health: Arc<Assessment>,
    /// The other members whose processes answer but do not count as running yet, with their reasons. Only displayed.
    pub waiting: BTreeMap<NodeId, String>,
    /// Why the open election cannot end yet, or why none begins although the primary has failed. Set only on the Raft leader.
    pub blocked: Option<String>,
    /// The order of the Raft leader in the open election, if the winner lacks WAL.
    pub fetch: Option<FetchOrder>,
    /// Where WAL is archived, and what the archiver of this node did; `None` if WAL is not archived.
    pub archive: Option<(String, ArchiveStatus)>,
    /// The server setting.
    pub archive_key_file: Option<Arc<Path>>,
    /// Why the node does not take part in the cluster now.
    pub waiting_for: Option<String>,
    /// Set if the node belongs to no cluster, but has the data of one.
    pub recovery: Option<RecoveryState>,
    /// The Raft log was lost, so access control only seems to be off.
    pub has_lost_users: bool,
    /// Who gets in while the cluster is open, if that is not everybody; see [`crate::exposure`]. It ends when the node has seen
    /// access control on.
    pub gate: Option<Arc<Access>>,
    /// What this node showed before its restart, as long as it shows less.
    pub shown_before: Option<Position>,
    /// The engine is fenced before this is set.
    pub fence: Option<Fence>,
}

/// A node that shows restored data; see [`crate::restored`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecoveryState {
    /// The repository from which the data comes.
    pub url: String,
    /// Whether the data stays as it was restored. Otherwise it follows the archive.
    pub is_paused: bool,
    /// Whether the WAL comes from `restore_command` instead of the repository.
    pub has_restore_command: bool,
    /// Why the archive cannot be read or replayed now.
    pub problem: Option<String>,
    /// The Unix time of the followed cluster's last liveness note.
    pub last_seen_ms: Option<i64>,
    /// Of the promotion that is running.
    pub claim: Option<Claim>,
}

impl RecoveryState {
    /// `cluster` is the one whose data the node has.
    pub fn describe(&self, cluster: SystemId) -> String {
        if let Some(claim) = self.claim {
            return format!("this server is being promoted, and waits for the old cluster; {claim}");
        }
        let what = if self.is_paused { "shows a paused restore from" } else { "follows the archive" };
        format!(
            "this server {what} {}: to read the data, add --eventual; to make it a cluster that accepts writes, run: {}, or for a drill the same with --copy",
            self.url,
            command_for(cluster, "promote --replace")
        )
    }
}

pub fn denial(operation: &str, denied: &AccessDenial) -> RpcError {
    let reason = if denied.is_unauthenticated() { Reason::Unauthenticated } else { Reason::PermissionDenied };
    let problem = format!("{operation} is refused: {}", denied.without_advice());

    match denied.advice() {
        Some(advice) => RpcError::advised(reason, problem, advice),
        None => RpcError::new(reason, problem),
    }
}

/// Returns when `caller` no longer has what a stream needs. A token that expires meanwhile does not end the stream.
pub async fn until_denied(
    mut view: watch::Receiver<Arc<NodeView>>,
    caller: &Caller,
    operation: &str,
    need: Need<'_>,
) -> RpcError {
    let mut checked = None;
    loop {
        let access = Arc::clone(view.get_and_update().access());
        if checked.replace(access.revision) != Some(access.revision)
            && let Err(denied) = access::check(&access, caller, need)
        {
            let error = denial(operation, &denied);
            audit::refusal(caller, operation, &error);
            return error;
        }
        if view.changed().await.is_err() {
            return RpcError::not_ready(operation, "this node is stopping");
        }
    }
}

/// The last report of a node, and the connection to it.
#[derive(Clone)]
pub struct NodeSeen {
    pub heard_ms_ago: u64,
    pub report: Arc<NodeReport>,
    /// Why this node has no heartbeat stream to it; `None` if it has one.
    pub problem: Option<String>,
}

impl NodeView {
    /// The repository of `archive_url`, which must be set.
    pub fn repository(&self) -> Result<Repository, RepositoryError> {
        Repository::of_state(&self.cluster, self.archive_key_file.as_deref())
    }

    /// Where `member` archives; `None` if WAL is not archived.
    pub fn archive_location(&self, member: &NodeName) -> Option<ArchiveLocation> {
        ArchiveLocation::of(&self.cluster, member, self.archive_key_file.as_deref())
    }

    /// The view of a node that has just started.
    pub fn starting(me: NodeId) -> Self {
        Self {
            me,
            cluster: Arc::new(ClusterState::default()),
            is_member: false,
            leadership: Leadership::default(),
            engine: None,
            primary_of: None,
            nodes: BTreeMap::new(),
            health: Arc::default(),
            waiting: BTreeMap::new(),
            blocked: None,
            fetch: None,
            archive: None,
            archive_key_file: None,
            waiting_for: Some("the node is starting".to_owned()),
            recovery: None,
            has_lost_users: false,
            gate: None,
            shown_before: None,
            fence: None,
        }
    }

    /// The users by which this node checks its callers.
    pub fn access(&self) -> &Arc<Access> {
        let stored = &self.cluster.access;
        // A gate without users would make a node that is not ready yet look as if it refused its callers.
        let applies = |gate: &&Arc<Access>| !stored.enabled && (self.knows_users() || !gate.users.is_empty());
        self.gate.as_ref().filter(applies).unwrap_or(stored)
    }

    /// The initial admin, if this node admits only that user because its cluster is open.
    pub fn only_admin(&self) -> Option<&Name> {
        self.gate.as_ref().filter(|_| !self.cluster.access.enabled)?.users.keys().next()
    }

    /// Call this after a change of the users in this view.
    pub(crate) fn lift_gate(&mut self) {
        if self.knows_users() && self.cluster.access.enabled {
            self.gate = None;
        }
    }

    /// The one check of every method of the database and of the operators' interface. `operation` is for example "a commit".
    /// Returns the user; `None` if none was necessary.
    ///
    /// A node that does not [know the users](Self::knows_users) only tells about itself.
    pub fn authorize(
        &self,
        caller: &Caller,
        operation: &str,
        need: Need<'_>,
    ) -> Result<Option<(&Name, &User)>, RpcError> {
        if matches!(caller, Caller::Client(_)) && !matches!(need, Need::Discovery | Need::User | Need::Monitor) {
            self.check_knows_users(operation)?;
        }
        self.authorize_by_last_known(caller, operation, need)
    }

    /// Goes by the users that this node has, even if the cluster may have others. Only for stopping the process and for lifting
    /// a fence, which must be possible on a node that is no member.
    pub fn authorize_by_last_known(
        &self,
        caller: &Caller,
        operation: &str,
        need: Need<'_>,
    ) -> Result<Option<(&Name, &User)>, RpcError> {
        if self.has_lost_users && matches!(caller, Caller::Client(_)) {
            let why = "it has lost its Raft log, and waits for the other members; if most of them have lost theirs, too, \
                       check their disks, or stop all nodes and run understudy recover --replace on one";
            return Err(RpcError::not_ready(operation, why));
        }
        let user =
            access::check(self.access(), caller, need).map_err(|denied| self.refuse(caller, operation, &denied))?;
        if user.is_some() && matches!(need, Need::Admin | Need::Replication) {
            audit::admission(caller, operation);
        }
        Ok(user)
    }

    /// Logs a refusal, and returns its error.
    pub fn refuse(&self, caller: &Caller, operation: &str, denied: &AccessDenial) -> RpcError {
        if let Caller::Client(Credentials { login: Some(Ok(login)), .. }) = caller
            && login.password_epoch > self.access().revision
        {
            return RpcError::not_ready(operation, "it has not applied the last changes of the users yet");
        }
        let error = denial(operation, denied);
        audit::refusal(caller, operation, &error);
        error
    }

    /// Whether the users in this view are those of the cluster, apart from the usual lag. A new node has none, and receives the
    /// Raft log from its beginning, when access control was off. Access control is turned on only while all members run, so a state
    /// in which the node is a member is new enough.
    pub fn knows_users(&self) -> bool {
        if self.recovery.is_some() { self.cluster.is_bootstrapped() } else { self.is_member }
    }

    pub fn check_knows_users(&self, operation: &str) -> Result<(), RpcError> {
        if self.knows_users() { Ok(()) } else { Err(RpcError::not_ready(operation, &self.no_primary_reason())) }
    }

    /// Without a primary, an export of this node may be taken for all that is left. So it must not lack what the node has shown.
    pub fn check_export(&self, operation: &str) -> Result<(), RpcError> {
        let has_primary = self.open_primary().is_some_and(|primary| self.health.runs(primary));
        let Some(shown) = self.shown_before.filter(|_| !has_primary) else { return Ok(()) };
        let why = format!(
            "it lacks commits up to {shown}, which it may have shown before its restart; start the other members, or if they \
             are lost permanently, run: understudy recover --replace"
        );
        Err(RpcError::not_ready(operation, &why))
    }

    /// The id, name and address of the promoted primary; `None` during an election.
    pub fn primary(&self) -> Option<(NodeId, &str, &str)> {
        if self.cluster.election.is_some() {
            return None;
        }
        let id = self.cluster.primary()?.node;
        let member = self.cluster.members.get(&id)?;
        Some((id, member.name.as_str(), member.tags.client_address.as_str()))
    }

    /// The primary, once it has opened the current timeline.
    pub fn open_primary(&self) -> Option<NodeId> {
        let (id, ..) = self.primary()?;
        self.nodes.get(&id)?.report.has_opened(self.cluster.timeline()).then_some(id)
    }

    /// Whether the primary runs, has opened its timeline, and reports that a majority confirms it.
    pub fn has_confirmed_primary(&self) -> bool {
        self.open_primary().is_some_and(|id| self.health.runs(id) && self.nodes[&id].report.confirmed)
    }

    /// The report of a running standby that streams from another standby; `None` for all other nodes.
    pub fn relayed_report(&self, node: NodeId) -> Option<&NodeReport> {
        Some(&*self.health.running(node)?.report).filter(|report| report.is_relayed)
    }

    /// Follows the name of a member that does not count as running.
    pub fn absence_of(&self, node: NodeId) -> String {
        self.waiting.get(&node).map_or_else(|| "is unreachable".to_owned(), |why| format!("runs, but waits: {why}"))
    }

    /// Whether this node takes part as a witness, which never has data open.
    pub fn is_witness(&self) -> bool {
        self.waiting_for.is_none() && self.cluster.members.get(&self.me).is_some_and(|member| !member.kind.has_data())
    }

    /// Why the data is not open; `None` if it is, or if this node is a witness.
    pub fn not_open(&self) -> Option<String> {
        let is_open = self.engine.is_some() || self.is_witness();
        let why = self.waiting_for.as_deref().or(self.data_fault()).unwrap_or("the node is starting");
        (!is_open).then(|| why.to_owned())
    }

    /// Why clients should not read here, for the probes of all ports. `hot_standby` is the setting.
    pub fn not_readable(&self, history: &TimelineHistory, hot_standby: bool) -> Option<String> {
        if let Some(own) = self.health.of(self.me)
            && let Some(handicap) = own.gravest(|effects| effects.no_clients)
        {
            return Some(handicap.describe(&own.report));
        }
        let Some(engine) = &self.engine else {
            return self.not_open().or_else(|| Some("this node is a witness, which holds no data".to_owned()));
        };
        if !hot_standby && self.primary_of.is_none() {
            let why = "this node is a warm standby (hot_standby = false), which answers once it is the primary";
            return Some(why.to_owned());
        }
        reading::refusal(history, engine.visible().get())
    }

    /// Why this node can neither make writes nor pass them on; `None` also during an ordinary failover.
    pub fn not_connected(&self) -> Option<String> {
        if let Some(fence) = self.fence.as_ref().filter(|_| self.is_fenced()) {
            return Some(fence.describe(self.cluster.system_id));
        }
        if !self.can_forward() {
            return Some(self.no_primary_reason());
        }
        self.health.is_cut_off().then(|| "this node reaches no primary that a majority of voters confirms".to_owned())
    }

    /// A primary that is cut off appends nothing. It could not acknowledge the write, whose outcome would stay unknown.
    pub fn check_not_cut_off(&self, operation: &str) -> Result<(), RpcError> {
        if self.primary_of.is_some() && self.health.is_cut_off() {
            let why = "it is cut off from them and may have been replaced, so this attempt wrote nothing";
            return Err(RpcError::not_confirmed(operation, why));
        }
        Ok(())
    }

    /// Set while this node takes part in the cluster although its data does not open.
    pub fn data_fault(&self) -> Option<&str> {
        let own = self.nodes.get(&self.me).filter(|_| self.engine.is_none() && self.waiting_for.is_none())?;
        own.report.health.stays_out.as_deref()
    }

    /// Why the others cannot rely on this node; see [`settled`].
    pub fn not_settled(&self) -> Option<String> {
        let apart = self.not_open().or_else(|| self.recovery.as_ref().map(|it| it.describe(self.cluster.system_id)));
        apart.or_else(|| settled::check(&self.cluster, &self.health).err())
    }

    /// Whether this node shows old data on purpose.
    pub fn is_delayed(&self) -> bool {
        self.cluster.is_delayed(self.me)
    }

    /// The member with this name. The error lists the members.
    pub fn member_named(&self, name: &NodeName) -> Result<NodeId, RpcError> {
        let members = &self.cluster.members;
        if members.is_empty() {
            return Err(RpcError::not_ready("a change of the members", &self.no_primary_reason()));
        }
        self.cluster.member_named(name).ok_or_else(|| {
            let mut names: Vec<&str> = members.values().map(|member| member.name.as_str()).collect();
            names.sort_unstable();
            let names = names.join(", ");
            RpcError::invalid_argument(format!("{name} is not a member of the cluster; the members are {names}"))
        })
    }

    /// Whether this node takes writes and linearizable reads even if it is not the primary.
    pub fn forwards(&self) -> bool {
        self.cluster.settings.forward_to_primary && self.can_forward()
    }

    /// Whether this cluster descends from `ancestor`, and has taken over its data at `position` or later.
    pub fn has_inherited(&self, ancestor: SystemId, position: Position) -> bool {
        let first_own = self.cluster.history.iter().find(|entry| entry.parent_cluster() == Some(ancestor));
        first_own
            .is_some_and(|entry| position.timeline <= entry.switch.parent && position.lsn <= entry.switch.switch_lsn)
    }

    /// Whether this node has a cluster to whose primary it could pass requests.
    pub fn can_forward(&self) -> bool {
        self.is_member && self.recovery.is_none()
    }

    /// The longest time that a write waits, even if its client allows more.
    pub fn commit_deadline(&self) -> Duration {
        Duration::from_millis(self.cluster.settings.commit_deadline_ms)
    }

    /// The level of the caller's commits that do not specify one.
    pub fn default_durability(&self, caller: &Caller) -> DurabilityLevel {
        self.cluster.access.default_durability(caller).unwrap_or(self.cluster.settings.default_durability)
    }

    /// Every write, and every read that promises recent data, makes this check (INV-REPLACED).
    pub fn check_fence(&self, operation: &str) -> Result<(), RpcError> {
        let Some(fence) = &self.fence else { return Ok(()) };
        let why = fence.describe(self.cluster.system_id);
        Err(match fence.lasting() {
            Some(word) => RpcError::new(Reason::NoPrimary, format!("{operation} is refused: {why}")).with(FENCED, word),
            None => RpcError::not_ready(operation, &why),
        })
    }

    /// Whether the cluster is demoted or replaced.
    pub fn is_fenced(&self) -> bool {
        self.fence.as_ref().and_then(Fence::lasting).is_some()
    }

    /// The end of the archive, as far as this node knows.
    pub fn archived(&self) -> Option<Lsn> {
        Some(self.archive.as_ref()?.1.progress?.reached.lsn)
    }

    /// An archive that reaches this position has all commits that are safe on this node.
    pub fn to_archive(&self) -> Option<Lsn> {
        let engine = self.engine.as_ref()?;
        let has_all = self.archived().filter(|reached| engine.is_only_housekeeping_from(*reached));
        Some(has_all.unwrap_or_else(|| engine.safe().get()))
    }

    /// The error for `operation`, which needs the primary, while this node is not the primary.
    pub fn refusal(&self, operation: &str) -> RpcError {
        if let Some(recovery) = &self.recovery {
            let recovery = recovery.describe(self.cluster.system_id);
            return RpcError::new(Reason::NoPrimary, format!("{operation} needs the primary of a cluster: {recovery}"));
        }
        if let Some(fenced) = self.check_fence(operation).err().filter(|_| !self.is_member || self.primary_of.is_some())
        {
            return fenced;
        }
        // A node that does not take part in the cluster may know a primary of the past.
        match self.primary().filter(|_| self.waiting_for.is_none()) {
            Some((id, name, address)) if id != self.me => RpcError::not_primary(operation, name, address),
            Some(_) if self.primary_of.is_some() => RpcError::no_primary(operation, "this node is stepping down"),
            Some(_) => RpcError::no_primary(operation, "this node was promoted and has not opened its timeline yet"),
            None => RpcError::no_primary(operation, &self.no_primary_reason()),
        }
    }

    pub fn no_primary_reason(&self) -> String {
        if let Some(waiting_for) = &self.waiting_for {
            return waiting_for.clone();
        }
        if let Some(recovery) = &self.recovery {
            return recovery.describe(self.cluster.system_id);
        }
        match &self.cluster.election {
            Some(election) => {
                let detail = self.blocked.clone().or_else(|| self.describe_fetch());
                let blocked = detail.map(|text| format!("; {text}")).unwrap_or_default();
                format!("an election for timeline {} is in progress ({}){blocked}", election.timeline, election.reason)
            }
            None => "no primary has been promoted yet".to_owned(),
        }
    }

    /// What the winner of the open election still fetches; `None` if it fetches nothing.
    fn describe_fetch(&self) -> Option<String> {
        let order = self.fetch.filter(|order| order.election == self.cluster.newest_timeline())?;
        let left_bytes = order.until.saturating_since(self.nodes.get(&order.winner)?.report.wal.end.lsn);
        let [winner, source] = [order.winner, order.source].map(|node| self.cluster.name_of(node));
        Some(format!("{winner} has won, and fetches the last {left_bytes} bytes of WAL from {source}"))
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use understudy_rules::access::{Access, Login};

    use super::*;

    fn stranger() -> Credentials {
        Credentials::anonymous(Ipv4Addr::LOCALHOST.into(), false)
    }

    fn reason(view: &NodeView, from: Credentials, need: Need<'_>) -> Option<Reason> {
        view.authorize(&Caller::Client(from), "it", need).err().map(|error| error.reason)
    }

    #[test]
    fn a_node_that_is_no_member_yet_only_tells_about_itself_and_stops() {
        let starting = NodeView::starting(NodeId::new(1));
        let recovery = Some(RecoveryState {
            last_seen_ms: None,
            claim: None,
            url: String::new(),
            is_paused: true,
            has_restore_command: false,
            problem: None,
        });
        for view in [NodeView { recovery, is_member: true, ..starting.clone() }, starting] {
            for need in [Need::Keys(&[]), Need::Catalog, Need::Replication, Need::Admin] {
                assert_eq!(reason(&view, stranger(), need), Some(Reason::NotReady), "{need:?}");
            }
            assert_eq!([Need::User, Need::Monitor].map(|need| reason(&view, stranger(), need)), [None, None]);
            assert!(view.authorize_by_last_known(&Caller::Client(stranger()), "the stop", Need::Admin).is_ok());
        }
    }

    #[test]
    fn a_restarting_node_goes_by_the_users_on_its_disk_and_knows_when_a_token_is_newer() {
        let mut view = NodeView::starting(NodeId::new(1));
        let access = Arc::new(Access { enabled: true, revision: 2, ..Access::default() });
        view.cluster = Arc::new(ClusterState { access, ..ClusterState::default() });
        assert_eq!(reason(&view, stranger(), Need::User), Some(Reason::Unauthenticated));
        assert!(view.authorize_by_last_known(&Caller::Client(stranger()), "the stop", Need::Admin).is_err());
        for (password_epoch, expected) in [(2, Reason::Unauthenticated), (3, Reason::NotReady)] {
            let login = Some(Ok(Login { user: "ann".parse().unwrap(), password_epoch }));
            assert_eq!(reason(&view, Credentials { login, ..stranger() }, Need::User), Some(expected));
        }
    }
}
