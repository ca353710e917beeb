//! Finds out who calls, checks the caller of each request, and applies the caller's limits. [`understudy_rules::access`] decides.
//!
//! | module | what it does |
//! |---|---|
//! | `logins` | turns passwords into tokens, and what a request shows into a caller |
//! | [`token`] | signs and verifies tokens |
//! | `passwords`, `attempts` | hash passwords, and slow down guessing |
//! | `writes` | checks the rights and limits of a write |

mod attempts;
mod logins;
mod passwords;
pub mod token;
pub(crate) mod writes;

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::watch;
use understudy_api::error::{Reason, RpcError};
use understudy_engine::{Author, Step, Txn};
use understudy_member::audit;
use understudy_member::view::{NodeView, until_denied};
use understudy_rules::access::{BuiltIn, Caller, KeyUse, Name, Need, Range, User, check};
use understudy_store::{KeyRange, KeySet};
use understudy_types::WatchExt;

pub use self::logins::{Identity, Logins};
pub use self::passwords::{Passwords, hash_password, origin, token_key_of};
use crate::activity::note_read;
use crate::quotas::{Quota, Quotas};

/// Clones share the limits.
#[derive(Clone)]
pub(crate) struct Guard {
    view: watch::Receiver<Arc<NodeView>>,
    quotas: Arc<Quotas>,
}

/// Who a request is for, which decides the error of a node that takes no part in a cluster.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum RequestTarget {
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
        node: RequestTarget,
    ) -> Result<Option<Quota>, RpcError> {
        self.authorize_in(&self.view.get(), caller, operation, need, node)
    }

    fn authorize_in(
        &self,
        view: &NodeView,
        caller: &Caller,
        operation: &str,
        need: Need<'_>,
        node: RequestTarget,
    ) -> Result<Option<Quota>, RpcError> {
        user_in(view, caller, operation, need, node).map(|user| self.quotas.of(user))
    }

    pub fn view_changes(&self) -> watch::Receiver<Arc<NodeView>> {
        self.view.clone()
    }

    pub fn view(&self) -> Arc<NodeView> {
        self.view.get()
    }

    /// Changes whenever the users, roles or host rules do.
    pub fn access_revision(&self) -> u64 {
        self.view.with(|view| view.access().revision)
    }

    /// Admits a request that has `bytes` of keys and values.
    pub fn admit(
        &self,
        caller: &Caller,
        operation: &str,
        need: Need<'_>,
        node: RequestTarget,
        bytes: usize,
    ) -> Result<AuthorizedCaller, RpcError> {
        if let Need::Keys(keys) = need {
            note_read(keys);
        }

        let view = self.view.get();
        let user = user_in(&view, caller, operation, need, node)?;
        let quota = self.quotas.of(user);
        admit(quota.as_ref(), caller, operation, 1, || bytes)?;
        let is_monitor = user.is_some_and(|(_, user)| user.has(BuiltIn::Monitor));
        Ok(AuthorizedCaller { author: author_of(user), is_monitor, quota })
    }

    /// The keys that the description of a lease must not show to the caller.
    pub fn unreadable(&self, caller: &Caller, operation: &str) -> Result<KeySet, RpcError> {
        let view = self.view.get();
        let user = user_in(&view, caller, operation, Need::User, RequestTarget::Primary)?;
        Ok(user.map_or(KeySet::EMPTY, |(_, user)| key_set(view.access().unreadable(user))))
    }

    /// The parts of `range` that the caller may read, in ascending order.
    pub fn readable_parts(
        &self,
        caller: &Caller,
        operation: &str,
        range: &KeyRange,
    ) -> Result<Vec<KeyRange>, RpcError> {
        let view = self.view.get();
        let user = user_in(&view, caller, operation, Need::User, RequestTarget::AnyNode)?;
        let gaps = user.map(|(_, user)| view.access().unreadable(user)).unwrap_or_default();
        Ok(without_gaps(range.clone(), gaps))
    }

    /// For the calls that the consumer of a slot repeats all the time, which must not flood the audit log.
    pub fn authorize_repeated(
        &self,
        caller: &Caller,
        operation: &str,
        need: Need<'_>,
    ) -> Result<Option<Quota>, RpcError> {
        let view = self.view.get();
        if matches!(caller, Caller::Client(_)) && !view.knows_users() {
            return Err(view.refusal(operation));
        }
        let user = check(view.access(), caller, need);
        let user = user.map_err(|denied| view.refuse(caller, operation, &denied))?;
        if user.is_some() && need == Need::Replication {
            audit::repeated_admission(caller, operation);
        }
        Ok(self.quotas.of(user))
    }

    /// Like [`Self::authorize_repeated`], but counts against the caller's limits.
    pub fn admit_repeated(&self, caller: &Caller, operation: &str) -> Result<Option<Quota>, RpcError> {
        let quota = self.authorize_repeated(caller, operation, Need::Replication)?;
        admit(quota.as_ref(), caller, operation, 1, || 0).map(|()| quota)
    }

    /// Every branch must be allowed, so that a refusal tells nothing about the data.
    pub fn admit_txn(
        &self,
        caller: &Caller,
        operation: &str,
        txn: &Txn,
        node: RequestTarget,
    ) -> Result<AuthorizedCaller, RpcError> {
        let bytes = txn.check()?.bytes;
        self.admit(caller, operation, Need::Keys(&keys_of_txn(txn)), node, bytes)
    }

    pub fn admit_read(
        &self,
        caller: &Caller,
        operation: &str,
        keys: KeyUse<'_>,
        node: RequestTarget,
    ) -> Result<Option<Quota>, RpcError> {
        note_read(&[keys]);
        let quota = self.authorize(caller, operation, Need::Keys(&[keys]), node)?;
        admit(quota.as_ref(), caller, operation, 1, || 0)?;
        Ok(quota)
    }
}

pub(crate) struct AuthorizedCaller {
    pub author: Author,
    pub is_monitor: bool,
    pub quota: Option<Quota>,
}

fn author_of(user: Option<(&Name, &User)>) -> Author {
    let Some((name, user)) = user else { return Author::ANYONE };
    Author { user: name.to_string(), user_id: user.id, is_admin: user.has(BuiltIn::Admin), unwritable: KeySet::EMPTY }
}

fn key_set(ranges: Vec<Range>) -> KeySet {
    let convert = |range: Range| KeyRange { start: range.start.into(), end: range.end.map(Bytes::from) };
    KeySet::new(&ranges.into_iter().map(convert).collect::<Vec<_>>())
}

/// `gaps` are in ascending order.
fn without_gaps(mut rest: KeyRange, gaps: Vec<Range>) -> Vec<KeyRange> {
    let mut parts = Vec::new();
    for gap in gaps {
        let gap_start = Bytes::from(gap.start);
        let end = rest.end.as_ref().map_or(&gap_start, |end| end.min(&gap_start)).clone();
        parts.push(KeyRange { start: rest.start.clone(), end: Some(end) });
        match gap.end {
            Some(gap_end) => rest.start = rest.start.max(gap_end.into()),
            None => rest.end = Some(Bytes::new()),
        }
    }
    parts.push(rest);
    parts.retain(|part| !part.is_empty());
    parts
}

fn user_in<'v>(
    view: &'v NodeView,
    caller: &Caller,
    operation: &str,
    need: Need<'_>,
    node: RequestTarget,
) -> Result<Option<(&'v Name, &'v User)>, RpcError> {
    view.authorize(caller, operation, need).map_err(|error| {
        let is_outside = error.reason == Reason::NotReady && node == RequestTarget::Primary && !view.knows_users();
        if is_outside { view.refusal(operation) } else { error }
    })
}

/// A step reads a key if it returns anything of it but whether it existed.
fn keys_of_txn(txn: &Txn) -> Vec<KeyUse<'_>> {
    fn read(range: &KeyRange) -> KeyUse<'_> {
        range.as_single().map_or_else(|| keys_of(range), |key| KeyUse::Read(key))
    }
    let steps = txn.all_steps().flat_map(|step| match step {
        Step::Get { key } => [Some(KeyUse::Read(key)), None],
        Step::Range { keys, .. } => [Some(read(keys)), None],
        Step::Put { key, previous, .. } | Step::Delete { key, previous } => {
            [previous.then_some(KeyUse::Read(key)), Some(KeyUse::Write(key))]
        }
        Step::DeleteRange { keys, limit, previous } => {
            let clear = KeyUse::Clear { start: &keys.start, end: keys.end.as_deref() };
            [(*previous || limit.is_some()).then(|| read(keys)), Some(clear)]
        }
        Step::Increment { key, .. } => [Some(KeyUse::Read(key)), Some(KeyUse::Write(key))],
        Step::Txn(_) => [None, None],
    });
    txn.all_compares().map(|compare| read(&compare.keys)).chain(steps.flatten()).collect()
}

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

pub(crate) fn keys_of(range: &KeyRange) -> KeyUse<'_> {
    KeyUse::Scan { start: &range.start, end: range.end.as_deref() }
}

/// The caller of a scan, whose grants and limits may change while the scan runs.
#[derive(Clone)]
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
        let access = self.guard.view.with(|view| Arc::clone(view.access()));
        let quota = self.guard.quotas.of(access.users.get_key_value(credentials.name()?).filter(|_| access.enabled))?;
        while let Some(wait) = quota.bytes_wait().filter(|wait| !wait.is_zero()) {
            tokio::time::sleep(wait).await;
        }
        Some(quota)
    }
}

#[cfg(test)]
mod tests;
