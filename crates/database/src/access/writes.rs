//! The rights that each kind of write needs, and how much it counts against the caller's limits.
//!
//! [`crate::write`] makes these checks before it submits a write to the engine (INV-ACCESS). To *authorize* a write is
//! to check the rights, and to *admit* it is to count it against the limits as well. The two are separate because a
//! write that waits is authorized again (INV-RIGHTS), but counts only once.

use understudy_api::error::RpcError;
use understudy_engine::{Action, Author, Commit};
use understudy_member::view::NodeView;
use understudy_rules::access::{Caller, KeyUse, Need, check};

use super::{Guard, RequestTarget, admit, author_of, key_set, keys_of_txn, user_in};
use crate::quotas::Quota;
use crate::write::WriteRequest;

/// The name of a plain commit, and of a batch, in errors and in the audit log.
pub(crate) const COMMIT: &str = "a commit";

/// The name of the action in errors and in the audit log.
pub(crate) fn operation_of(action: &Action) -> &'static str {
    match action {
        Action::Commit(_) | Action::Merge(_) => COMMIT,
        Action::Revert(_) => "an undo",
        Action::Txn(_) => "a transaction",
        Action::Grant { .. } => "the grant of a lease",
        Action::KeepAlive(_) => "a keep-alive",
        Action::Revoke(_) => "the revocation of a lease",
        Action::Prepare { .. } => "preparing a transaction",
        Action::Finish { .. } => "finishing a prepared transaction",
        Action::Slot(..) => "a change of a slot",
        Action::Subscription(..) => "a change of a subscription",
        Action::Sweep { .. } => "a sweep of deletions",
        Action::Revisions(_) => "a change of the revisions",
    }
}

impl Guard {
    /// Checks that the caller may make a write. Returns the author of the write and the caller's limits, and counts
    /// nothing against those limits.
    pub fn authorize_write(
        &self,
        view: &NodeView,
        caller: &Caller,
        action: &Action,
    ) -> Result<(Author, Option<Quota>), RpcError> {
        // The size of a transaction is checked first. Every node then refuses one that is too large, without the work
        // of checking its keys.
        if let Some(txn) = action.txn() {
            txn.check()?;
        }

        let require = |need: Need<'_>| user_in(view, caller, operation_of(action), need, RequestTarget::Primary);

        // Without access control, the keys do not have to be listed.
        if !view.access().enabled {
            require(Need::Writer)?;
            return Ok((Author::ANYONE, None));
        }

        let user = match action {
            Action::Commit(commit) => require(Need::Keys(&Vec::from_iter(keys_of_commit(commit))))?,
            Action::Revert(revert) => {
                let keys = revert.keys.iter().flat_map(|old| [KeyUse::Read(&old.key), KeyUse::Write(&old.key)]);
                require(Need::Keys(&Vec::from_iter(keys)))?
            }
            // Every branch of a transaction must be allowed, so that a refusal tells nothing about the data.
            Action::Txn(txn) => require(Need::Keys(&keys_of_txn(txn)))?,
            // A prepared transaction keeps others from writing the keys that it has read, so its caller needs the grant
            // to write those keys, too.
            Action::Prepare { txn, .. } => {
                let keys = keys_of_txn(txn);
                require(Need::Writer)?;
                require(Need::Keys(&Vec::from_iter(keys.iter().copied().map(as_write))))?;
                require(Need::Keys(&keys))?
            }
            Action::Grant { .. } | Action::KeepAlive(_) | Action::Revoke(_) | Action::Finish { .. } => {
                require(Need::Writer)?
            }
            Action::Slot(..)
            | Action::Subscription(..)
            | Action::Merge(_)
            | Action::Sweep { .. }
            | Action::Revisions(_) => require(Need::Admin)?,
        };

        let mut author = author_of(user);
        // Revoking a lease and finishing a prepared transaction write keys that only the sequencer knows. The author
        // therefore carries the ranges that the user may not write.
        if matches!(action, Action::Revoke(_) | Action::Finish { .. })
            && let Some((_, user)) = user
        {
            author.unwritable = key_set(view.access().unwritable(user));
        }
        Ok((author, self.quotas.of(user)))
    }

    /// Like [`Self::authorize_write`], but also counts the write against the caller's limits.
    pub fn admit_write(
        &self,
        view: &NodeView,
        caller: &Caller,
        action: &Action,
    ) -> Result<(Author, Option<Quota>), RpcError> {
        let (author, quota) = self.authorize_write(view, caller, action)?;

        // A keep-alive is exempt, because a limit must not end a lease (INV-WAIT).
        if !matches!(action, Action::KeepAlive(_)) {
            admit(quota.as_ref(), caller, operation_of(action), 1, || bytes_of(action))?;
        }
        Ok((author, quota))
    }

    /// Checks the caller of a batch, and counts each write as one request against the caller's limits.
    ///
    /// Returns the author if all writes are plain commits that the caller may make. This usual case needs only one pass
    /// over the host rules. After `None`, each write must be checked with [`Self::authorize_write`].
    pub fn admit_batch(
        &self,
        view: &NodeView,
        caller: &Caller,
        batch: &[WriteRequest],
    ) -> Result<Option<Author>, RpcError> {
        let quota = self.authorize_in(view, caller, COMMIT, Need::Keys(&[]), RequestTarget::Primary)?;
        let bytes = || batch.iter().map(|request| bytes_of(&request.action)).sum();
        admit(quota.as_ref(), caller, COMMIT, batch.len(), bytes)?;

        let mut keys = Vec::new();
        for request in batch {
            let Action::Commit(commit) = &request.action else { return Ok(None) };
            if view.access().enabled {
                keys.extend(keys_of_commit(commit));
            }
        }

        // A refusal does not fail the batch, because the caller may still make some of the writes.
        match check(view.access(), caller, Need::Keys(&keys)) {
            Ok(user) => Ok(Some(author_of(user))),
            Err(_) => Ok(None),
        }
    }
}

/// The keys that a commit writes, and those that its preconditions read.
fn keys_of_commit(commit: &Commit) -> impl Iterator<Item = KeyUse<'_>> {
    let reads = commit.preconditions.iter().map(|precondition| KeyUse::Read(&precondition.key));
    commit.ops.iter().map(|op| KeyUse::Write(op.key())).chain(reads)
}

/// Turns a read of a key or a range into a write of the same keys.
fn as_write(key_use: KeyUse<'_>) -> KeyUse<'_> {
    match key_use {
        KeyUse::Read(key) | KeyUse::Write(key) => KeyUse::Write(key),
        KeyUse::Scan { start, end } | KeyUse::Clear { start, end } => KeyUse::Clear { start, end },
    }
}

/// The bytes that a write counts against the caller's limits. Zero unless it is a commit, an undo or a transaction.
fn bytes_of(action: &Action) -> usize {
    if let Action::Commit(commit) = action {
        return commit.bytes();
    }
    if let Action::Revert(revert) = action {
        return revert.size().bytes;
    }

    let Some(txn) = action.txn() else { return 0 };
    txn.check().map_or(0, |size| size.bytes)
}
