//! The data directory of a node: all its names, and the states that they show.
//!
//! [`Listing::state`] is the only place that concludes from the names what a directory is. In the crate `member`,
//! `directory/start.rs` acts on the [`State`], and `directory/moves.rs` says what may be moved or deleted, and on which proof.
//! The WAL, the store and Raft name the files within their own directories.

use std::collections::BTreeSet;

/// The node, its cluster, the format version, and the processor architecture.
pub const IDENTITY: &str = "identity";
/// Locked while a server or a command uses the directory.
pub const LOCK: &str = "lock";
/// `understudy server --dev` has created the directory, and may use it.
pub const CREATED_BY_DEV: &str = "created-by-dev";
/// Space that is released when the disk is nearly full. A WAL on its own disk has another one.
pub const RESERVE: &str = "reserve";
/// Created by `mkfs`.
pub const LOST_AND_FOUND: &str = "lost+found";

/// The WAL. This may be a link or a mount point.
pub const WAL: &str = "wal";
/// A WAL exists once it has this file.
pub const WAL_WATERMARK: &str = "wal/watermark";
/// Tells the WAL from one that the node has given up, and that may return with its disk. Other nodes lack this file.
pub const WAL_SERIAL: &str = "wal/serial";
/// The keys and values, in RocksDB.
pub const STORE: &str = "store";
/// Copies of the store for seeds and backups in progress, and other scratch data. Each start removes its directories.
pub const CHECKPOINTS: &str = "checkpoints";
/// How long the node has run a binary for a newer cluster version. It is there because 0.7.0 removes the whole directory at its
/// start, so the count begins again after a node has gone back.
pub const TRIAL: &str = "checkpoints/trial";
/// How far the data has been visible.
pub const SHOWN: &str = "shown";
/// How old the history of the keys is.
pub const AGES: &str = "ages";
/// How far the archive reaches.
pub const ARCHIVED: &str = "archived";
/// The timeline history, while `archive_command` copies it.
pub const ARCHIVED_HISTORY: &str = "archived.history";
/// The timeline whose history `archive_command` has not stored yet.
pub const ARCHIVED_PENDING: &str = "archived.pending";
/// A file about the users, while `archive_command` copies it.
pub const ARCHIVED_USERS: &str = "archived.users";
/// The repository that `archive_url` named before, while it needs WAL.
pub const ARCHIVE_MOVE: &str = "archive-move";

/// The Raft log, with the password hashes and the key for tokens.
pub const RAFT: &str = "raft";
/// The seal, whether the WAL counts, and the longest read lease that the node may have granted.
pub const PROMISES: &str = "promises";
/// How far the disks of the other members have come.
pub const MARKS: &str = "marks";
/// The addresses of the other voters, for a node that has lost its Raft log.
pub const PEERS: &str = "peers";
/// The clusters that were made from this one.
pub const SUCCESSORS: &str = "successors";
/// The id of the cluster that an interrupted `understudy recover` has claimed.
pub const RECOVERING: &str = "recovering";
/// A request of `understudy access regain`.
pub const REGAIN: &str = "regain";
/// What became of that request.
pub const REGAINED: &str = "regained";

/// The directory has gone back to an earlier state, and the node has not caught up with Raft yet.
pub const REVERTED: &str = "reverted";
/// The repository has continued the WAL of this sole voter, so the directory has gone back to an earlier state.
pub const OUTDATED: &str = "outdated";
/// The last Raft log that was set aside.
pub const RAFT_DAMAGED: &str = "raft.damaged";
/// The last promises that were set aside.
pub const PROMISES_DAMAGED: &str = "promises.damaged";
/// The fault on which the engine has failed.
pub const DAMAGE_FOUND: &str = "damage-found";
/// The last store and WAL that were set aside. An ordered seed keeps an earlier copy as `damaged.NUMBER`.
pub const DAMAGED: &str = "damaged";
/// The same, while they are being moved there.
pub const DAMAGED_NEW: &str = "damaged.new";

/// What a seed has received.
pub const SEED: &str = "seed";
/// The store and the WAL that are made from it.
pub const SEED_NEW: &str = "seed/new";
/// Once this file exists, [`SEED_NEW`] is the data of the node.
pub const SEED_COMPLETE: &str = "seed/complete";
/// The operator's order that the seed carries out.
pub const SEED_ORDER: &str = "seed/order";
/// The same file afterwards, so that no order is carried out twice.
pub const RESEEDED: &str = "reseeded";
/// A seed that is not needed any more, while it is being removed.
pub const SEED_OLD: &str = "seed.old";
/// How long a delayed standby has waited for its seed.
pub const SEED_WAIT: &str = "seed-wait";

/// The journal of a restore, or of a standby that follows an archive.
pub const RESTORING: &str = "restoring";
/// The file that `restore_command` is delivering.
pub const FETCHED: &str = "fetched.tmp";
/// What the restore command has delivered for a copy, which must not change its repository.
pub const FETCHED_WAL: &str = "fetched-wal.tmp";
/// The part of a backup's last WAL segment, until the restore has created the WAL from it.
pub const WAL_PREFIX: &str = "wal-prefix";
/// Describes the cluster that the next start creates with the data.
pub const RESTORED: &str = "restored";
/// The same, while the store and the WAL get the id of that cluster.
pub const RESTORED_NEW: &str = "restored.new";
/// The WAL with that id, until it replaces [`WAL`].
pub const WAL_NEW: &str = "wal.new";
/// What the promotion of this directory has reported, for a caller who asks again.
pub const PROMOTED: &str = "promoted";
/// The restore of a running node with `restore_from`. The node still counts as empty.
pub const STAGED_NEW: &str = "staged.new";
/// The same, once the node must create the cluster with it.
pub const STAGED: &str = "staged";

/// `former-NODE_ID` has all files of a removed member whose name was admitted again. While they move, it ends with `.new`.
pub const FORMER_PREFIX: &str = "former-";
/// The addresses of the cluster that the next node in this directory joins.
pub const FORMER_PEERS: &str = "former-peers";

/// What a directory is. If several descriptions fit, the first one counts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum State {
    /// A move was decided, and is not finished. Nothing may be opened before that.
    Moving(Move),
    /// The data is becoming that of a new cluster.
    Converting,
    /// The data waits for a server that creates its new cluster.
    Restored,
    /// The data comes from a repository, and belongs to no cluster yet. The journal says whether a server may open it.
    Restoring,
    /// A node has started here. Its identity says whether it belongs to a cluster.
    Node,
    /// A node has made promises here, but its identity is gone.
    IdentityLost,
    /// Only the files of removed members are left.
    Vacated,
    /// There is nothing but what `mkfs`, an operator or a killed first start leaves.
    Empty,
    /// The files are those of another program.
    Foreign,
}

/// A change that takes several steps. Its name on disk records that it was proved or ordered.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Move {
    /// All files of a removed member move to the directory with this name.
    Vacate(String),
    /// [`STAGED`] becomes the data of an empty node.
    Unstage,
    /// The store and the WAL move to [`DAMAGED`].
    SetAside,
    /// [`SEED_NEW`] replaces the store and the WAL.
    Swap,
}

/// The names in a data directory, and those in its [`WAL`] and [`SEED`] as `wal/NAME` and `seed/NAME`.
#[derive(Debug, Clone, Default)]
pub struct Listing(pub BTreeSet<String>);

impl Listing {
    pub fn has(&self, name: &str) -> bool {
        self.0.contains(name)
    }

    pub fn state(&self) -> State {
        let is_filling = |name: &&String| name.starts_with(FORMER_PREFIX) && name.ends_with(".new");
        if let Some(filling) = self.0.iter().find(is_filling) {
            return State::Moving(Move::Vacate(filling.clone()));
        }

        let is_node = self.has(IDENTITY);
        let has_former = self.0.iter().any(|name| name.starts_with(FORMER_PREFIX));
        let has_only = |is_allowed: fn(&str) -> bool| self.0.iter().all(|name| is_left_over(name) || is_allowed(name));
        match () {
            () if is_node && self.has(STAGED) => State::Moving(Move::Unstage),
            () if is_node && self.has(DAMAGED_NEW) => State::Moving(Move::SetAside),
            () if is_node && self.has(SEED_COMPLETE) => State::Moving(Move::Swap),
            () if self.has(RESTORED_NEW) => State::Converting,
            () if self.has(RESTORED) => State::Restored,
            () if self.has(RESTORING) => State::Restoring,
            () if is_node => State::Node,
            () if self.has(PROMISES) => State::IdentityLost,
            () if has_former && has_only(outlasts_node) => State::Vacated,
            () if has_only(|_| false) => State::Empty,
            () => State::Foreign,
        }
    }
}

/// Whether `name` stays when the files of a removed member are set aside. [`WAL`] may be a link or a mount point.
pub fn outlasts_node(name: &str) -> bool {
    [LOCK, LOST_AND_FOUND, RESERVE, WAL].contains(&name) || name.starts_with(FORMER_PREFIX) || name.starts_with("wal/")
}

fn is_left_over(name: &str) -> bool {
    [LOCK, LOST_AND_FOUND, CREATED_BY_DEV, WAL, "wal/lost+found"].contains(&name) || name.ends_with(".tmp")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_listing_has_one_state() {
        let vacate = State::Moving(Move::Vacate("former-7.new".to_owned()));
        let cases = [
            ("", State::Empty),
            ("lost+found lock created-by-dev identity.tmp", State::Empty),
            ("wal wal/lost+found", State::Empty),
            ("wal wal/watermark", State::Foreign),
            ("thesis.tex", State::Foreign),
            ("staged", State::Foreign),
            ("damaged.new seed seed/complete", State::Foreign),
            ("identity", State::Node),
            ("identity promises raft store wal wal/watermark", State::Node),
            ("identity promises raft wal", State::Node),
            ("identity damaged seed seed/new staged.new former-7 former-peers", State::Node),
            ("promises raft store wal", State::IdentityLost),
            ("promises former-7 former-peers", State::IdentityLost),
            ("lock reserve wal wal/damaged former-7 former-peers", State::Vacated),
            ("store former-7 former-peers", State::Foreign),
            ("restoring store", State::Restoring),
            ("identity promises restoring", State::Restoring),
            ("restored store wal", State::Restored),
            ("identity restoring restored", State::Restored),
            ("identity promises restoring restored.new", State::Converting),
            ("identity restored restored.new", State::Converting),
            ("identity seed seed/complete", State::Moving(Move::Swap)),
            ("identity damaged.new seed seed/complete", State::Moving(Move::SetAside)),
            ("identity staged restored", State::Moving(Move::Unstage)),
            ("identity staged damaged.new former-7.new former-peers", vacate.clone()),
            ("promises former-7.new former-peers", vacate),
        ];
        for (names, expected) in cases {
            let listing = Listing(names.split_whitespace().map(str::to_owned).collect());
            assert_eq!(listing.state(), expected, "{names}");
        }
    }
}
