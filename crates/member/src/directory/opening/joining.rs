//! How this node comes to belong to a cluster.

use std::sync::Arc;
use std::time::Duration;

use understudy_backup::new_cluster::NewCluster;
use understudy_rules::state::command::Origin;
use understudy_rules::state::{ClusterState, MemberKind};
use understudy_types::{ClusterVersion, SegmentSize, SystemId, WatchExt, command_for};

use super::DataOpener;
use crate::agent::tags;
use crate::directory::identity::random_u64;
use crate::directory::lost_raft_state;
use crate::error::NodeError;
use crate::mesh::bootstrap::{Bootstrapper, InitialState, check_move, identify};
use crate::mesh::{bootstrap, foreign, join, upgrade};
use crate::repository;
use crate::users::{self, regain};

/// How often a node that has moved looks for other members that have.
const SEARCH_INTERVAL: Duration = Duration::from_millis(500);

/// Compares the kind that this member has in the cluster with the one that its settings ask for. Whether a member with data votes
/// is up to the cluster, so the setting `non_voter` counts only when it joins.
fn check_kind(kind: MemberKind, configured: MemberKind) -> Result<(), NodeError> {
    if kind.has_data() == configured.has_data() {
        return Ok(());
    }

    let why = format!(
        "it is {kind}, so start it {}; to change this, remove the member, and let it join again with a new data directory",
        kind.flags()
    );
    Err(NodeError::CannotJoin { why })
}

impl DataOpener {
    /// Waits until the cluster has its system id and this node is a member, and binds the data directory to the
    /// cluster.
    pub(super) async fn join_cluster(&mut self) -> Result<(), NodeError> {
        let node = &self.node;
        upgrade::check_at_start(node).await?;
        node.set_waiting_for(Some("no cluster has been made yet, or none has been reached".to_owned()));
        let (system_id, segment_size) = self.wait_for_cluster().await?;
        self.data_dir.join_cluster(Arc::clone(&node.machine.files), system_id, segment_size).await?;
        if !node.is_new && !node.config.join.is_empty() {
            let node = Arc::clone(node);
            tokio::spawn(async move { join::warn_about_other_cluster(&node, system_id).await });
        }
        self.wait_for_membership(system_id).await?;
        self.wait_for_address().await?;
        if node.is_new {
            // An operator may have added this node to a cluster whose addresses it did not know.
            upgrade::check_at_start(node).await?;
        }
        upgrade::raise_to_oldest(node).await;
        let config = &node.config;
        let member = node.control.state().with(|applied| applied.state.members.get(&node.me.node_id).cloned());
        if let Some(member) = member {
            check_kind(member.kind, config.kind)?;
        }
        let keeping =
            tags::keep(node.control.clone(), node.me.node_id, node.tags.subscribe(), node.stop_serving.clone());
        tokio::spawn(keeping);
        tokio::spawn(node.stop.clone().run_until_cancelled_owned(foreign::report(Arc::clone(node))));
        tokio::spawn(
            node.stop_serving.clone().run_until_cancelled_owned(lost_raft_state::keep_peers(Arc::clone(node))),
        );
        tokio::spawn(upgrade::count_trial(Arc::clone(node)));
        crate::lifecycle::spawn(node);
        tokio::spawn(regain::serve(Arc::clone(node)));
        if config.kind.has_data() {
            tokio::spawn(users::keep_stored(Arc::clone(node)));
            tokio::spawn(
                node.stop_serving.clone().run_until_cancelled_owned(repository::key::keep_checked(Arc::clone(node))),
            );
            tokio::spawn(
                node.stop_serving.clone().run_until_cancelled_owned(repository::access::keep_checked(Arc::clone(node))),
            );
            let reporting = repository::lost_commits::keep_reported(Arc::clone(node));
            tokio::spawn(node.stop.clone().run_until_cancelled_owned(reporting));
        }
        node.voter_state.send_modify(|voter_state| voter_state.system_id = system_id);
        node.set_waiting_for(None);
        Ok(())
    }

    /// Joins an existing cluster, or takes part in making a new one if this node is one of its initial members. Returns
    /// the id of the cluster and the size of its WAL segments.
    async fn wait_for_cluster(&self) -> Result<(SystemId, SegmentSize), NodeError> {
        let (control, dialer, config) = (&self.node.control, &self.node.machine.dialer, &self.node.config);
        let me = self.node.me.node_id;
        // In that case `join::automatic` asks to join, or initializes Raft.
        let is_automatic = config.auto_join.is_some();
        let joins = self.node.is_new && (is_automatic || !config.join.is_empty());
        let mut states = control.state();
        let made = async {
            // A new node receives the Raft log from its beginning, when it was not a member yet.
            let is_known =
                |state: &ClusterState| state.is_bootstrapped() && (!joins || state.members.contains_key(&me));
            let applied = states.wait_for(|applied| is_known(&applied.state)).await;
            let applied = applied.map_err(|_| NodeError::Failed("raft ended".to_owned()))?;
            let segment_size = applied.state.segment_size.unwrap_or(self.data_dir.identity().segment_size);
            Ok((applied.state.system_id, segment_size))
        };
        tokio::pin!(made);
        if joins && !is_automatic {
            return tokio::select! {
                made = made => made,
                refused = join::ask_to_join(&self.node) => Err(refused),
            };
        }
        let mut founding = self.founding()?;
        let is_restored = founding.origin.is_some();
        if is_restored && let Some(restore) = config.restore() {
            founding.settings = restore.settings(&founding.settings)?;
        }
        let making = async {
            if !is_automatic {
                Bootstrapper::new(&self.node, is_restored).initialize_raft().await;
            }
            if let Some(origin) = &mut founding.origin {
                origin.awaited_standbys = join::automatic::awaited_standbys(&self.node).await;
            }
            bootstrap::write_first_command(control, dialer, &config.initial_cluster, &founding).await;
        };
        tokio::select! {
            made = &mut made => made,
            () = making => made.await,
        }
    }

    /// What the first command says if this node makes a new cluster.
    fn founding(&self) -> Result<InitialState, NodeError> {
        let initial_users = users::initial(&self.node.config, &self.data_dir)?;
        Ok(match self.data_dir.new_cluster().cloned() {
            Some(NewCluster {
                system_id,
                settings,
                history,
                reason,
                former_members,
                access,
                predecessor,
                rewind,
                version,
                ..
            }) => {
                let origin = Origin {
                    history,
                    reason,
                    former_members,
                    access: users::with_new_key(access)?,
                    predecessor,
                    rewind,
                    awaited_standbys: [].into(),
                };
                let version_max = version.max(ClusterVersion::OLDEST);
                InitialState { system_id, settings, origin: Some(Box::new(origin)), initial_users, version_max }
            }
            None => {
                let system_id = SystemId::new(random_u64()?);
                let settings = self.node.config.settings.clone();
                InitialState { system_id, settings, origin: None, initial_users, version_max: ClusterVersion::NEWEST }
            }
        })
    }

    /// A node whose directory was replaced has a new identity: it waits until an operator makes it a member.
    async fn wait_for_membership(&self, system_id: SystemId) -> Result<(), NodeError> {
        let me = self.node.me.node_id;
        let mut states = self.node.control.state();
        if !states.get().state.members.contains_key(&me) {
            let why = bootstrap::explain_not_a_member(&self.node.config.name, me, system_id);
            tracing::warn!(%why, "waiting to become a member");
            self.node.set_waiting_for(Some(why));
        }
        let joined = states.wait_for(|applied| applied.state.members.contains_key(&me)).await;
        joined.map(drop).map_err(|_| NodeError::Failed("raft ended".to_owned()))
    }

    /// Waits until the cluster has the address of this node. If this directory is a copy, no other node connects to this
    /// one, and it neither votes nor confirms.
    async fn wait_for_address(&self) -> Result<(), NodeError> {
        let (me, config) = (self.node.me.node_id, &self.node.config);
        let mut states = self.node.control.state();
        let known = states.get().state.address_of(me).unwrap_or_default();
        if known != config.address {
            let (name, given) = (&config.name, &config.address);
            let set_address = command_for(states.get().state.system_id, format!("members set-address {name} {given}"));
            let why = format!(
                "the cluster knows {name} at {known}, but this server advertises {given}: if the node has moved, run: \
                 {set_address}; if this data directory is a copy, stop the server, and make it a \
                 cluster of its own with: understudy recover --copy"
            );
            tracing::error!(%why, "waiting for the new address");
            self.node.set_waiting_for(Some(why));
        }
        let is_known = |address: Option<String>| address.is_some_and(|known| known == config.address);
        let moved = async { states.wait_for(|applied| is_known(applied.state.address_of(me))).await.map(drop) };
        tokio::select! {
            biased;
            moved = moved => moved.map_err(|_| NodeError::Failed("raft ended".to_owned())),
            never = self.find_moved_members() => never,
        }
    }

    /// Lets Raft reach the members that have moved together with this node, at their addresses in `initial_cluster`.
    async fn find_moved_members(&self) -> ! {
        let (control, dialer) = (&self.node.control, &self.node.machine.dialer);
        loop {
            let applied = control.state().get();
            for (id, member) in &applied.state.members {
                let listed = self.node.config.initial_cluster.get(&member.name);
                let Some(new) = listed.filter(|new| **new != member.address) else { continue };
                let (at_old, at_new) = tokio::join!(identify(dialer, &member.address), identify(dialer, new));
                if check_move(*id, (&member.address, at_old), (new, at_new)).is_ok() {
                    control.redirect(*id, member.address.clone(), new.clone());
                }
            }
            tokio::time::sleep(SEARCH_INTERVAL).await;
        }
    }
}
