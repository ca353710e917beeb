//! The move of a fake cluster to another site.

use understudy_api::error::{Reason, RpcError};

use super::Cluster;

pub const DEMOTED: &str = "the cluster was demoted; promote its standby";

#[derive(Default)]
pub(super) struct Site {
    /// Determines the system id.
    pub moves: u64,
    pub is_fenced: bool,
    pub is_standby: bool,
}

pub(super) fn refusal() -> RpcError {
    RpcError::new(Reason::NoPrimary, DEMOTED).with("fenced", "demoted")
}

impl Cluster {
    pub fn demote(&self) {
        self.lock().site.is_fenced = true;
    }

    /// The nodes become standbys of the archive of `other`.
    pub fn follow(&self, other: &Self) {
        let mut world = self.lock();
        world.site = Site { moves: other.lock().site.moves, is_fenced: false, is_standby: true };
        world.primary = None;
        self.users().tokens.clear();
    }

    /// The nodes become a new cluster with the data of `other`.
    pub fn take_over(&self, other: &Self) {
        let mut world = self.lock();
        let old = other.lock();
        world.site = Site { moves: old.site.moves + 1, ..Site::default() };
        world.primary = Some(0);
        world.timeline = old.timeline + 1;
        world.lsn = old.lsn;
        world.data.clone_from(&old.data);
        world.done.clone_from(&old.done);
        self.users().tokens.clear();
    }
}
