//! Checks the caller of each request, and applies the caller's limits.

use std::sync::Arc;

use tokio::sync::watch;
use understudy_api::error::{Reason, RpcError};
use understudy_engine::{Commit, Condition};
use understudy_member::audit;
use understudy_member::view::{NodeView, until_denied};
use understudy_rules::access::{Caller, KeyUse, Need, check};
use understudy_store::KeyRange;
use understudy_types::WatchExt;
use understudy_wal::Op;

use crate::quotas::{Quota, Quotas};

/// Clones share the limits.
#[derive(Clone)]
pub(crate) struct Guard {
    view: watch::Receiver<Arc<NodeView>>,
    quotas: Arc<Quotas>,
}

/// Who a request is for, which decides the error of a node that takes no part in a cluster.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum For {
    Primary,
    AnyNode,
}

impl Guard {
    pub fn new(view: watch::Receiver<Arc<NodeView>>) -> Self {
        Self { view, quotas: Arc::default() }
    }

    /// Returns the caller's limits, and takes nothing from them.
    pub fn authorize(
        &self,
        caller: &Caller,
        operation: &str,
        need: Need<'_>,
        node: For,
    ) -> Result<Option<Quota>, RpcError> {
        self.authorize_in(&self.view.get(), caller, operation, need, node)
    }

    fn authorize_in(
        &self,
        view: &NodeView,
        caller: &Caller,
        operation: &str,
        need: Need<'_>,
        node: For,
    ) -> Result<Option<Quota>, RpcError> {
        match view.authorize(caller, operation, need) {
            Ok(user) => Ok(self.quotas.of(user)),
            Err(error) if error.reason == Reason::NotReady && node == For::Primary && !view.knows_users() => {
                Err(view.refusal(operation))
            }
            Err(error) => Err(error),
        }
    }

    pub fn admit_read(
        &self,
        caller: &Caller,
        operation: &str,
        keys: KeyUse<'_>,
        node: For,
    ) -> Result<Option<Quota>, RpcError> {
        let quota = self.authorize(caller, operation, Need::Keys(&[keys]), node)?;
        admit(quota.as_ref(), caller, operation, 1, || 0)?;
        Ok(quota)
    }

    pub fn admit_commit(&self, caller: &Caller, commit: &Commit) -> Result<(), RpcError> {
        let quota = self.authorize_commit(&self.view.get(), caller, commit)?;
        admit(quota.as_ref(), caller, COMMIT, 1, || bytes_of(commit))
    }

    /// Removes the commits that the caller may not make, and returns the refusal or `None` for each of the given ones. Each commit
    /// counts as a request.
    pub fn admit_batch(&self, caller: &Caller, commits: &mut Vec<Commit>) -> Result<Vec<Option<RpcError>>, RpcError> {
        let view = self.view.get();
        let quota = self.authorize_in(&view, caller, COMMIT, Need::Keys(&[]), For::Primary)?;
        admit(quota.as_ref(), caller, COMMIT, commits.len(), || commits.iter().map(bytes_of).sum())?;
        // Usually all are allowed, and then one walk over the host rules is enough.
        let keys = keys_of_commits(&view, commits);
        if check(&view.cluster.access, caller, Need::Keys(&keys)).is_ok() {
            return Ok(vec![None; commits.len()]);
        }
        let mut refusals = Vec::with_capacity(commits.len());
        commits.retain(|commit| {
            let refusal = self.authorize_commit(&view, caller, commit).err();
            let is_allowed = refusal.is_none();
            refusals.push(refusal);
            is_allowed
        });
        Ok(refusals)
    }

    fn authorize_commit(&self, view: &NodeView, caller: &Caller, commit: &Commit) -> Result<Option<Quota>, RpcError> {
        let keys = keys_of_commits(view, std::slice::from_ref(commit));
        self.authorize_in(view, caller, COMMIT, Need::Keys(&keys), For::Primary)
    }
}

const COMMIT: &str = "a commit";

fn admit(
    quota: Option<&Quota>,
    caller: &Caller,
    operation: &str,
    requests: usize,
    bytes: impl FnOnce() -> usize,
) -> Result<(), RpcError> {
    let admitted = quota.map_or(Ok(()), |quota| quota.admit(requests, bytes()));
    admitted.inspect_err(|error| audit::refusal(caller, operation, error))
}

/// Empty while access control is off, so that an open cluster allocates nothing.
fn keys_of_commits<'a>(view: &NodeView, commits: &'a [Commit]) -> Vec<KeyUse<'a>> {
    let keys = commits.iter().flat_map(|commit| {
        let reads = commit.preconditions.iter().map(|precondition| KeyUse::Read(&precondition.key));
        commit.ops.iter().map(|op| KeyUse::Write(op.key())).chain(reads)
    });
    if view.cluster.access.enabled { keys.collect() } else { Vec::new() }
}

fn bytes_of(commit: &Commit) -> usize {
    let ops = commit.ops.iter().map(|op| match op {
        Op::Put { key, value } => key.len() + value.len(),
        Op::Delete { key } => key.len(),
    });
    let preconditions = commit.preconditions.iter().map(|precondition| match &precondition.condition {
        Condition::ValueEquals(value) => precondition.key.len() + value.len(),
        Condition::Absent | Condition::Present | Condition::VersionEquals(_) => precondition.key.len(),
    });
    ops.chain(preconditions).sum()
}

pub(crate) fn keys_of(range: &KeyRange) -> KeyUse<'_> {
    KeyUse::Scan { start: &range.start, end: range.end.as_deref() }
}

/// The caller of a scan, whose grants and limits may change while the scan runs.
pub(crate) struct Reader {
    pub guard: Guard,
    pub caller: Caller,
}

impl Reader {
    pub async fn until_denied(&self, range: &KeyRange) -> RpcError {
        let keys = [keys_of(range)];
        until_denied(self.guard.view.clone(), &self.caller, "the rest of the scan", Need::Keys(&keys)).await
    }

    /// Waits until the caller may read more bytes, and returns the present limits.
    pub async fn pace(&self) -> Option<Quota> {
        let Caller::Client(credentials) = &self.caller else { return None };
        let access = self.guard.view.with(|view| Arc::clone(&view.cluster.access));
        let quota = self.guard.quotas.of(access.users.get_key_value(credentials.name()?).filter(|_| access.enabled))?;
        while let Some(wait) = quota.bytes_wait().filter(|wait| !wait.is_zero()) {
            tokio::time::sleep(wait).await;
        }
        Some(quota)
    }
}

#[cfg(test)]
mod tests;
