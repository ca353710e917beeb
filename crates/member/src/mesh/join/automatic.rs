//! The setting `auto_join`: one command creates a cluster, joins it, and returns to it.
//!
//! ```text
//! empty and listed -> all listed nodes are empty, and no member calls -> create the cluster,
//!        |                                                               or restore and start again
//!        v a cluster exists
//! ask the members whenever this node is not one -> added, or in place of a lost member
//!                                               -> removed and admitted again: set the data aside, start again
//! ```
//!
//! A process that has seen a cluster never creates one (INV-IDENTITY). The asked member decides with
//! [`understudy_rules::members::joining`].

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use tokio::time::sleep;
use understudy_backup::repository::{Encryption, Repository, RepositoryError};
use understudy_backup::restore::Request;
use understudy_rules::settings::{Settings, apply_changes};
use understudy_types::data_dir::FORMER_PEERS;
use understudy_types::{FileError, NodeName, SystemId, WatchExt, run_blocking};
use understudy_wal::files::{RealFiles, read_file};

use super::{RETRY_INTERVAL, Refusal, ask_all, describe_added};
use crate::directory::identity::DataDirError;
use crate::directory::moves::{self, Proof};
use crate::directory::staging;
use crate::error::NodeError;
use crate::mesh::bootstrap::{Bootstrapper, identify, kind_of};
use crate::node::{NodeConfig, NodeHandles};

const RESTORE_RETRY_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug, Clone)]
pub struct AutoJoin {
    /// The setting `auto_replace`.
    pub replaces: bool,
    /// The setting `survivor` names this node.
    pub is_survivor: bool,
    /// `None` on a node that could not be the first primary.
    pub restore: Option<InitialRestore>,
}

/// Where the data of a new cluster comes from.
#[derive(Debug, Clone)]
pub struct InitialRestore {
    pub request: Request,
    /// The cluster settings that were given to the server, by name.
    pub given_settings: BTreeMap<String, String>,
    /// The other nodes of `initial_cluster` with their addresses. They join the restored cluster.
    pub others: Vec<(NodeName, String)>,
}

impl InitialRestore {
    /// A cluster that these very settings may have created before, and that has archived to another repository since.
    async fn descendant(&self, config: &NodeConfig) -> Result<Option<SystemId>, RepositoryError> {
        let given = &config.settings;
        if given.archive_url.is_empty() {
            return Ok(None);
        }

        let source = self.request.repository(self.request.system_id).await?;
        let may_be_encrypted = given.archive_encryption || !self.given_settings.contains_key("archive_encryption");
        let encryption = Encryption::with_key_file(config.archive_key_file.as_deref().filter(|_| may_be_encrypted));
        let own = Repository::open(&given.archive_url, source.system_id(), encryption)?;
        if own.url() == source.url() { Ok(None) } else { own.descendant().await }
    }

    /// The settings of the new cluster: the given ones override the `restored` ones.
    pub(crate) fn settings(&self, restored: &Settings) -> Result<Settings, NodeError> {
        apply_changes(restored, &self.given_settings).map_err(|errors| {
            let errors: Vec<String> = errors.iter().map(ToString::to_string).collect();
            NodeError::Failed(format!("the given cluster settings do not fit the restored ones: {}", errors.join("; ")))
        })
    }
}

/// Runs beside the agent. Returns when the server must start again, because its data directory changes. `is_restored` means that
/// the directory has restored data, for which no cluster has been created yet.
pub(crate) async fn run(node: &NodeHandles, is_restored: bool) -> Result<(), NodeError> {
    let data_dir = node.config.data_dir.clone();
    let path = data_dir.join(FORMER_PEERS);
    let stored = run_blocking(move || read_file(&RealFiles, &path).map_err(FileError::of("read", &path)))
        .await
        .map_err(DataDirError::from)?;
    let former_peers: Vec<String> =
        String::from_utf8_lossy(&stored.unwrap_or_default()).lines().map(str::to_owned).collect();

    // No member calls a removed node, so only its directory tells it that the cluster exists.
    if is_restored || (former_peers.is_empty() && node.config.initial_cluster.contains_key(&node.config.name)) {
        let mut founder = Bootstrapper::new(node, is_restored);
        match node.config.restore() {
            Some(restore) if !is_restored => {
                if restore_in_turn(node, &mut founder, restore).await {
                    tracing::info!("restored the data, so this server starts again to create the cluster");
                    return Ok(run_blocking(move || moves::begin_unstaging(&data_dir)).await?);
                }
            }
            Some(_) | None => founder.initialize_raft().await,
        }
    }
    if let Err(error) = staging::discard(&data_dir).await {
        tracing::warn!(%error, "cannot remove a restore that is not needed any more");
    }

    let proof = ask_until_readmitted(node, &former_peers).await?;
    tracing::info!("the name of this removed node is admitted again, so this server starts again as a new node");
    let me = node.me.node_id;
    let peers = known_addresses(node, &former_peers);
    Ok(run_blocking(move || moves::begin_vacating(&data_dir, me, &peers, &proof)).await?)
}

/// Returns whether the data is restored, and this node must create the cluster with it.
async fn restore_in_turn(node: &NodeHandles, founder: &mut Bootstrapper<'_>, restore: &InitialRestore) -> bool {
    let request = &restore.request;
    while founder.wait_for_turn().await.is_some() {
        node.report_waiting_to_join(format!("this node restores the data of the new cluster from {}", request.url));
        let restoring = async {
            if let Some(newer) = restore.descendant(&node.config).await.map_err(|error| error.to_string())? {
                let url = &node.config.settings.archive_url;
                return Err(format!(
                    "archive_url has cluster {newer}, which was made from this data and has later commits; to restore that \
                     one, set restore_from to {url}, with its system id; to begin again, choose another archive_url"
                ));
            }
            staging::restore(&node.config.data_dir, request).await.map_err(|error| error.to_string())
        };
        match restoring.await {
            // A member of an existing cluster may have called meanwhile.
            Ok(()) => return founder.wait_for_turn().await.is_some(),
            Err(error) => {
                let why = format!("cannot restore from {}: {error}", request.url);
                tracing::error!(%why, "no cluster was created; trying again");
                node.set_waiting_for(Some(why));
            }
        }
        sleep(RESTORE_RETRY_INTERVAL).await;
    }
    false
}

/// The other initial members that could be sync standbys of the cluster that this node creates with `restore_from`. One that does not
/// answer counts. A survivor awaits nobody, because the others are lost.
pub(crate) async fn awaited_standbys(node: &NodeHandles) -> BTreeSet<NodeName> {
    let Some(AutoJoin { is_survivor: false, restore: Some(restore), .. }) = &node.config.auto_join else {
        return BTreeSet::new();
    };

    let asked = Vec::from_iter(restore.others.iter().map(|(_, address)| identify(&node.machine.dialer, address)));
    let answers = join_all(asked).await;

    let mut awaited = BTreeSet::new();
    for ((name, _), answer) in restore.others.iter().zip(answers) {
        if answer.is_none_or(|answer| kind_of(&answer).is_relied_on() && !answer.no_sync) {
            awaited.insert(name.clone());
        }
    }
    awaited
}

/// Asks to join whenever this node is not a member. Returns when it is a former member whose name is admitted again.
async fn ask_until_readmitted(node: &NodeHandles, former_peers: &[String]) -> Result<Proof, NodeError> {
    let mut logged = String::new();
    loop {
        sleep(RETRY_INTERVAL).await;
        if node.view.with(|view| view.is_member) {
            continue;
        }

        let answer = ask_all(node, &known_addresses(node, former_peers)).await;
        let why = match answer {
            Ok(answer) => match Proof::by_readmission(&answer) {
                Some(proof) => return Ok(proof),
                None => describe_added(&answer),
            },
            Err(Refusal::Forever(why)) => return Err(NodeError::CannotJoin { why }),
            Err(Refusal::ForNow(why)) if why.is_empty() => "no other member is known yet".to_owned(),
            Err(Refusal::ForNow(why)) => why,
        };

        // Once the node has a Raft log, the agent describes it in `status`.
        if node.control.is_pristine() {
            node.report_waiting_to_join(why);
        } else if why != logged {
            tracing::info!(reason = %why, "waiting to become a member");
            logged = why;
        }
    }
}

/// The cluster may have outgrown the configured addresses. Members that have called come first, because they are known to run.
fn known_addresses(node: &NodeHandles, former_peers: &[String]) -> Vec<String> {
    let config = &node.config;
    let mut addresses = Vec::from_iter(node.mesh.foreign_heartbeats.addresses());
    addresses.extend(config.initial_cluster.values().chain(&config.join).cloned());
    addresses.extend(node.control.state().get().state.members.values().map(|member| member.address.clone()));
    addresses.extend_from_slice(former_peers);

    let mut seen = BTreeSet::from([config.address.clone()]);
    addresses.retain(|address| seen.insert(address.clone()));
    addresses
}
