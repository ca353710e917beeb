//! The users, roles and host rules of the cluster: `access/00000000000000000042.json`, named by their revision.
//!
//! Only the newest copy is kept and used, so that a restore to an earlier moment does not revive a revoked user. It has the password
//! hashes, but not the key that signs tokens. It is sealed like a manifest.
//!
//! A client that may not see the hashes stores a [`placeholder`] instead, so that no restore takes older users for the newest.
//!
//! A restore that stores WAL without knowing its users leaves the note `access/unknown.json`. A placeholder cannot say this: its
//! revision would be a guess, and would hide the real users if they have not changed.

use serde::{Deserialize, Serialize};
use understudy_rules::access::Access;

use super::manifest::{seal, unseal};
use super::{Repository, RepositoryError};

const FORMAT_VERSION: u32 = 1;
const UNKNOWN_USERS: &str = "access/unknown.json";
/// How often the copies are listed if the newest one is replaced meanwhile.
const LISTINGS_MAX: usize = 3;

#[derive(Serialize, Deserialize)]
struct Stored {
    format_version: u32,
    access: Access,
}

/// The users as they may leave their cluster.
pub fn without_key(access: &Access) -> Access {
    Access { token_key: None, ..access.clone() }
}

/// What everybody may know of `access`. Data that is restored with it admits nobody, unless access control was off.
pub fn placeholder(access: &Access) -> Access {
    Access { revision: access.revision, enabled: access.enabled, ..Access::default() }
}

fn is_placeholder(access: &Access) -> bool {
    *access == placeholder(access)
}

/// The content of a file with these users.
pub fn access_text(access: &Access) -> String {
    seal(&Stored { format_version: FORMAT_VERSION, access: without_key(access) })
}

/// The error says what is wrong with `text`.
pub(crate) fn parse_access(text: &[u8]) -> Result<Access, String> {
    let Stored { access, .. } = unseal(text, FORMAT_VERSION)?;
    Ok(without_key(&access))
}

impl Repository {
    pub(super) fn access_path(&self, revision: u64) -> String {
        self.path(&format!("access/{revision:020}.json"))
    }

    /// In ascending order. A file that cannot be examined is an error, because it may be the newest.
    async fn access_revisions(&self) -> Result<Vec<u64>, RepositoryError> {
        let mut revisions = Vec::new();
        for listed in self.list("access", None).await? {
            self.check_listed("access", &listed)?;
            revisions.extend(listed.name.strip_suffix(".json").and_then(|number| number.parse::<u64>().ok()));
        }
        Ok(revisions)
    }

    async fn read_access(&self, revision: u64) -> Result<Option<Access>, RepositoryError> {
        let path = self.access_path(revision);
        let damaged = |reason| RepositoryError::DamagedAccess { object: self.store.url_of(&path), reason };
        let stored = match self.store.read(&path).await {
            Err(RepositoryError::Damaged { reason, .. }) => return Err(damaged(reason)),
            read => read?,
        };
        let Some(stored) = stored else { return Ok(None) };
        let access = parse_access(&stored).map_err(damaged)?;
        if access.revision != revision {
            return Err(damaged(format!("it has revision {}", access.revision)));
        }
        Ok(Some(access))
    }

    /// The newest users, if their revision is at least `revision_min`. An older copy never stands in for a damaged one.
    pub async fn access(&self, revision_min: u64) -> Result<Option<Access>, RepositoryError> {
        let mut vanished = None;
        for _ in 0..LISTINGS_MAX {
            match self.access_revisions().await?.pop() {
                Some(newest) if newest < revision_min => return Ok(None),
                Some(newest) => match self.read_access(newest).await? {
                    Some(access) => return Ok(Some(access)),
                    None => vanished = Some(newest),
                },
                // A listing may miss both a copy that is being removed and its successor.
                None => {}
            }
        }
        let missing = |revision| RepositoryError::Missing { object: self.store.url_of(&self.access_path(revision)) };
        vanished.map_or(Ok(None), |revision| Err(missing(revision)))
    }

    /// Whether the repository may have WAL from a time of which it does not know the users.
    pub(crate) async fn has_unknown_users(&self) -> Result<bool, RepositoryError> {
        self.store.exists(&self.path(UNKNOWN_USERS)).await
    }

    /// Returns false if the note exists already.
    pub(crate) async fn note_unknown_users(&self) -> Result<bool, RepositoryError> {
        Ok(!self.has_unknown_users().await?
            && self.store.create_private(&self.path(UNKNOWN_USERS), "{}\n".into()).await?)
    }

    pub(crate) async fn forget_unknown_users(&self) -> Result<(), RepositoryError> {
        if self.has_unknown_users().await? {
            self.store.remove(&self.path(UNKNOWN_USERS)).await?;
        }
        Ok(())
    }

    /// Stores the users unless the repository has newer ones, replaces a damaged copy or a placeholder of them, and removes
    /// older copies.
    pub async fn put_access(&self, access: &Access) -> Result<(), RepositoryError> {
        if access.is_unused() {
            return Ok(());
        }
        let (revision, revisions) = (access.revision, self.access_revisions().await?);
        if revisions.last().is_some_and(|newest| *newest > revision) {
            return Ok(());
        }
        let (path, access) = (self.access_path(revision), without_key(access));
        let text = || access_text(&access).into();
        let mut found = self.read_access(revision).await;
        if matches!(found, Ok(None)) && !self.store.create_private(&path, text()).await? {
            // Another writer was faster, and may have stored a placeholder.
            found = self.read_access(revision).await;
        }
        match found {
            Ok(None) => {}
            Ok(Some(found)) if found == access || access == placeholder(&found) => {}
            // Without a file, a restore would not know that the cluster was protected.
            Ok(Some(found)) if is_placeholder(&found) => self.store.replace_private(&path, text()).await?,
            Ok(Some(_)) => return Err(RepositoryError::Different { object: self.store.url_of(&path) }),
            Err(RepositoryError::DamagedAccess { .. }) => {
                self.store.prove_key().await?;
                self.store.remove(&path).await?;
                self.store.create_private(&path, text()).await?;
            }
            Err(error) => return Err(error),
        }

        for older in revisions.into_iter().filter(|older| *older < revision) {
            self.store.remove(&self.access_path(older)).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use understudy_types::SystemId;

    use super::super::fakes::FaultyStore;
    use super::*;

    #[tokio::test]
    async fn users_prevail_over_a_placeholder_that_is_stored_at_the_same_time() {
        let removed_users = vec!["bob".parse().unwrap()];
        let users = Access { revision: 1, enabled: true, removed_users, ..Access::default() };
        let withheld = placeholder(&users);
        for seed in 0..32 {
            let store = FaultyStore::default();
            store.shuffle(seed);
            let repository = Repository::in_store(Arc::new(store), SystemId::new(1));

            tokio::try_join!(repository.put_access(&withheld), repository.put_access(&users)).unwrap();
            assert_eq!(repository.access(0).await.unwrap().as_ref(), Some(&users), "{seed}");
        }
    }
}
