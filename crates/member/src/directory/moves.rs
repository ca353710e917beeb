//! Everything that a node moves or deletes in its data directory, and the proof that allows it (INV-PROOF).
//!
//! | in the state | what | goes to | proof |
//! |---|---|---|---|
//! | `Node` | a store and a WAL that do not open | `damaged/` | [`Proof::by_primary`] |
//! | `Node` | the store and the WAL before a seed | nowhere; to `damaged/` after damage or an order | [`Proof::by_seed`] |
//! | `Node` | a store that `recover` rebuilds | `damaged.NUMBER/` | [`Proof::by_wal`] |
//! | `Node` | promises that cannot be read, and with them the trust in the WAL | `promises.damaged` | [`Proof::by_others`] |
//! | `Node` | a Raft log that does not open | `raft.damaged/` | [`RecallProof`] |
//! | `Node` | all files of a removed member | `former-NODE_ID/` | [`Proof::by_readmission`] |
//! | `Node` | a [`Note`], `checkpoints/`, and an unfinished seed or `staged.new/` | nowhere | They hold no only copy. |
//! | `Moving` | the rest of that [`Move`] | as above | Its name on disk was created with the proof. |
//! | `Restoring`, `Restored` | what the restore has fetched, and its journal | nowhere | The repository has the data. |
//! | `Converting` | the identity, promises and Raft log of the old cluster | nowhere | An operator has ordered a new cluster. |
//!
//! Nothing moves in the other states, and a `Node` with a faulty file stays one while it waits for its proof. An open WAL and
//! store remove their own old files: see docs/internals/invariants.md.
//!
//! What is set aside replaces the previous copy, except after an operator's order. `cargo xtask tidy` refuses removals and
//! renames in the other files of this crate. All functions block on IO, and the data that they move must be closed.

use std::path::{Path, PathBuf};
use std::{fs, io};

use understudy_api::internal::JoinResponse;
use understudy_backup::salvage::intact::IntactPart;
use understudy_backup::seed::{SeedReport, swap};
use understudy_raft::RecallProof;
use understudy_rules::health::assess::Assessment;
use understudy_rules::members::proof::{has_healthy_primary, have_all_commits};
use understudy_rules::state::ClusterState;
use understudy_store::{RocksConfig, RocksStore, Store, marked_damage};
use understudy_types::data_dir::{
    self as names, DAMAGED, DAMAGED_NEW, Listing, Move, RAFT, RAFT_DAMAGED, STORE, State, WAL,
};
use understudy_types::{FileError, NodeId, Position, SystemId};
use understudy_wal::files::{Files, RealFiles, replace_file};
use understudy_wal::{placement, small_file};

use super::identity::DataDirError;
use super::reseed::Order;
use super::start::state_of;
use crate::mesh::admission::Revert;

type Moved = Result<(), DataDirError>;

/// The cluster does not need what this node is about to give up.
#[derive(Debug)]
pub(crate) struct Proof(());

impl Proof {
    /// Another node is an undamaged, confirmed primary, and this node could be seeded.
    pub fn by_primary(cluster: &ClusterState, nodes: &Assessment) -> Option<Self> {
        has_healthy_primary(cluster, nodes).then_some(Self(()))
    }

    /// A complete copy from a node that follows the primary has arrived, and opens.
    pub fn by_seed(dir: &Path, system_id: SystemId, seeded: &SeedReport) -> Result<Self, String> {
        let store = RocksStore::open(&RocksConfig::new(swap::new_store(dir), system_id));
        let applied = store.and_then(|store| store.durable_applied()).map_err(|error| error.to_string())?;
        if applied != seeded.at {
            return Err(format!("the new store ends at {applied}, but the source announced {}", seeded.at));
        }
        Ok(Self(()))
    }

    /// The WAL has every commit of the store, and all of it was read.
    pub fn by_wal(intact: &IntactPart) -> Option<Self> {
        matches!(intact, IntactPart::CompleteWal { .. }).then_some(Self(()))
    }

    /// The members that have lost nothing have all commits. A node without its promises cannot wait for a primary, because that
    /// may need its seal.
    pub fn by_others(cluster: &ClusterState, recalled: &RecallProof, is_witness: bool) -> Option<Self> {
        (is_witness || have_all_commits(cluster, &recalled.intact)).then_some(Self(()))
    }

    /// An operator has removed this member, and has admitted its name again.
    pub fn by_readmission(answer: &JoinResponse) -> Option<Self> {
        answer.set_data_aside.then_some(Self(()))
    }
}

/// Files that hold no data. Their writer decides when they have served their purpose.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Note {
    DamageFound,
    Outdated,
    Regain,
    Reserve,
    Reverted,
    SeedOrder,
    Shown,
}

impl Note {
    /// Succeeds if the file does not exist.
    pub fn remove(self, files: &dyn Files, dir: &Path) -> Moved {
        let path = dir.join(match self {
            Self::DamageFound => names::DAMAGE_FOUND,
            Self::Outdated => names::OUTDATED,
            Self::Regain => names::REGAIN,
            Self::Reserve => names::RESERVE,
            Self::Reverted => names::REVERTED,
            Self::SeedOrder => names::SEED_ORDER,
            Self::Shown => names::SHOWN,
        });
        let removed = files.remove(&path).and_then(|()| files.sync_dir(dir));
        Ok(unless_missing(removed).map_err(FileError::of("remove", &path))?)
    }
}

pub(crate) fn set_data_aside(dir: &Path, _: &Proof) -> Moved {
    move_to_damaged(dir)
}

/// Returns where the store is kept; `None` if there is none.
pub(crate) fn set_store_aside(dir: &Path, _: &Proof) -> Result<Option<PathBuf>, DataDirError> {
    if !exists(&dir.join(STORE))? {
        return Ok(None);
    }
    let name = free_copy_name(dir, 1)?;
    create(dir, &name)?;
    let kept = dir.join(name).join(STORE);
    rename(&dir.join(STORE), &kept).map(|()| Some(kept))
}

/// From now on the seed, which ends `at`, is the data of the node. [`complete`] puts it in place.
pub(crate) fn begin_swap(dir: &Path, at: Position, order: Option<Order>, _: &Proof) -> Moved {
    let path = dir.join(names::SEED_ORDER);
    match order {
        Some(order) => small_file::write(&RealFiles, &path, &order).map_err(FileError::of("write", &path))?,
        None => Note::SeedOrder.remove(&RealFiles, dir)?,
    }
    Ok(swap::mark_complete(dir, at).map_err(Box::new)?)
}

/// The next start sets the files of `node` aside, and joins `peers` as a new node.
pub(crate) fn begin_vacating(dir: &Path, node: NodeId, peers: &[String], _: &Proof) -> Moved {
    let path = dir.join(names::FORMER_PEERS);
    replace_file(&RealFiles, &path, peers.join("\n").as_bytes()).map_err(FileError::of("write", &path))?;
    create(dir, &format!("{}{node}.new", names::FORMER_PREFIX))
}

/// The next start gives this empty node the data that it has restored.
pub(crate) fn begin_unstaging(dir: &Path) -> Moved {
    rename(&dir.join(names::STAGED_NEW), &dir.join(names::STAGED))
}

pub(crate) fn discard_staged(dir: &Path) -> Moved {
    remove_tree(&dir.join(names::STAGED_NEW))
}

/// `reverted` is written first, so that no crash leaves a node that has forgotten and does not know it.
pub(crate) fn set_promises_aside(files: &dyn Files, dir: &Path, revert: &Revert, _: &Proof) -> Moved {
    revert.write(files, dir)?;
    rename(&dir.join(names::PROMISES), &dir.join(names::PROMISES_DAMAGED))
}

/// Records the proof in `reverted`, so that the next start sets the Raft log aside.
pub(crate) fn give_up_raft_log(files: &dyn Files, dir: &Path, revert: Revert, _: &RecallProof) -> Moved {
    remove_tree(&dir.join(RAFT_DAMAGED))?;
    Revert { has_lost_raft: true, ..revert }.write(files, dir)
}

/// Carries out [`give_up_raft_log`]. An interrupted return begins anew, because a part of the log may name this node as the
/// only voter.
pub(super) fn clear_raft_log(dir: &Path, revert: &Revert) -> Moved {
    assert!(revert.has_lost_raft, "INV-PROOF: the Raft log was not given up");
    let kept = dir.join(RAFT_DAMAGED);
    if exists(&kept)? { remove_tree(&dir.join(RAFT)) } else { rename(&dir.join(RAFT), &kept) }
}

/// Finishes the moves that have begun, and removes what a swap has left. May be repeated after a crash at any point.
pub(crate) fn complete(dir: &Path) -> Moved {
    while let State::Moving(begun) = state_of(dir)? {
        match begun {
            Move::Vacate(filling) => vacate(dir, &dir.join(filling))?,
            Move::Unstage => unstage(dir)?,
            Move::SetAside => move_to_damaged(dir)?,
            Move::Swap => swap_in_seed(dir)?,
        }
    }
    Ok(swap::complete(dir).map_err(Box::new)?)
}

fn move_to_damaged(dir: &Path) -> Moved {
    create(dir, DAMAGED_NEW)?;
    let filling = dir.join(DAMAGED_NEW);
    move_with_wal(dir, [STORE, names::DAMAGE_FOUND], &filling)?;

    remove_tree(&dir.join(DAMAGED))?;
    rename(&filling, &dir.join(DAMAGED))
}

fn swap_in_seed(dir: &Path) -> Moved {
    let order = dir.join(names::SEED_ORDER);
    if exists(&order)? && exists(&dir.join(STORE))? {
        keep_earlier_copy(dir, Order::read(&order)?.map_or(0, |order| order.damage_epoch))?;
        move_to_damaged(dir)?;
    } else if marked_damage(&dir.join(STORE)).is_some() {
        move_to_damaged(dir)?;
    }

    rename(&order, &dir.join(names::RESEEDED))?;
    Note::DamageFound.remove(&RealFiles, dir)?;
    Ok(swap::complete(dir).map_err(Box::new)?)
}

/// Renames `damaged/`, so that repeating a command does not destroy what the first one has kept (INV-REPAIR).
fn keep_earlier_copy(dir: &Path, number: u64) -> Moved {
    let earlier = dir.join(DAMAGED);
    // A WAL disk has one place for WAL that was set aside, so this link would lead to that of another store.
    let wal = earlier.join(WAL);
    if wal.is_symlink() {
        fs::remove_file(&wal).map_err(FileError::of("remove", &wal))?;
    }
    rename(&earlier, &dir.join(free_copy_name(dir, number)?))
}

fn free_copy_name(dir: &Path, mut number: u64) -> Result<String, DataDirError> {
    while exists(&dir.join(format!("{DAMAGED}.{number}")))? {
        number += 1;
    }
    Ok(format!("{DAMAGED}.{number}"))
}

fn vacate(dir: &Path, filling: &Path) -> Moved {
    let Listing(all) = placement::list(dir).map_err(FileError::of("list", dir))?;
    let own = all.iter().map(String::as_str).filter(|name| !names::outlasts_node(name) && !name.contains('/'));
    move_with_wal(dir, own, filling)?;

    let kept = filling.with_extension("");
    tracing::warn!(kept_in = %kept.display(), "set aside the data of a removed member; delete it if it is not needed");
    rename(filling, &kept)
}

fn unstage(dir: &Path) -> Moved {
    let staged = dir.join(names::STAGED);
    let wal = staged.join(WAL);
    if exists(&wal)? {
        placement::replace(&dir.join(WAL), &wal).map_err(FileError::of("move", &wal))?;
    }
    for part in [STORE, names::RESTORED] {
        rename(&staged.join(part), &dir.join(part))?;
    }

    remove_tree(&staged)?;
    Ok(RealFiles.sync_dir(dir).map_err(FileError::of("sync", dir))?)
}

fn move_with_wal<'a>(dir: &Path, parts: impl IntoIterator<Item = &'a str>, to: &Path) -> Moved {
    let wal = dir.join(WAL);
    placement::set_aside(&wal, &to.join(WAL)).map_err(FileError::of("move", &wal))?;
    parts.into_iter().try_for_each(|part| rename(&dir.join(part), &to.join(part)))
}

/// A read error must not pass for a missing file.
fn exists(path: &Path) -> Result<bool, DataDirError> {
    Ok(path.try_exists().map_err(FileError::of("read", path))?)
}

fn create(dir: &Path, name: &str) -> Moved {
    let path = dir.join(name);
    Ok(fs::create_dir_all(&path).and_then(|()| RealFiles.sync_dir(dir)).map_err(FileError::of("create", &path))?)
}

/// Succeeds if `from` has moved already.
fn rename(from: &Path, to: &Path) -> Moved {
    Ok(unless_missing(placement::rename_durably(from, to)).map_err(FileError::of("move", from))?)
}

fn remove_tree(path: &Path) -> Moved {
    Ok(placement::remove_tree(path).map_err(FileError::of("remove", path))?)
}

fn unless_missing(outcome: io::Result<()>) -> io::Result<()> {
    outcome.or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

#[cfg(test)]
mod tests;
