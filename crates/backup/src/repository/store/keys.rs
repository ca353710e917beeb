//! The one key of an encrypted repository, which all its clusters share.
//!
//! ```text
//! URL/repository-key.1.age, URL/repository-key.1.copy.age    the same bytes twice: that key, wrapped for the operator's keys
//! ```
//!
//! The first writer creates the key, and only in a repository without objects. Another set of operator's keys gets the next
//! number, and the older files are then removed. The key itself never changes, so no other object is rewritten.

mod pin;
mod proof;

use std::cmp::Reverse;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use age::x25519;
use bytes::Bytes;
use tokio::sync::OnceCell;
use understudy_rules::state::ClusterState;
use understudy_types::{FileError, SystemId, run_blocking};

use super::cipher::Cipher;
use super::explain::is_denied;
use super::key_file::{KeyFile, PublicKey, Refusal};
use super::{Store, unless_missing};
use crate::repository::RepositoryError;
use crate::repository::names::is_cluster_or_node;

/// What the operator has configured. It is never inferred from the repository, whose storage is not trusted.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum Encryption {
    #[default]
    Off,
    /// Without a key file, nothing can be read or written.
    On {
        key_file: Option<PathBuf>,
        /// The public half of the only key that is accepted. Without it, the stored objects tell whether a key is right.
        pinned: Option<String>,
    },
}

impl Encryption {
    /// For the repository that a command, `standby_of` or `restore_from` names.
    pub fn with_key_file(key_file: Option<&Path>) -> Self {
        key_file.map_or(Self::Off, |path| Self::On { key_file: Some(path.to_owned()), pinned: None })
    }

    /// For the `archive_url` of a cluster.
    pub fn of_cluster(state: &ClusterState, key_file: Option<&Path>) -> Self {
        let pinned = state.archive_key().map(|key| key.public.clone());
        if state.settings.archive_encryption {
            Self::On { key_file: key_file.map(Path::to_owned), pinned }
        } else {
            Self::Off
        }
    }
}

/// None of these proves anything about the objects of a repository.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    #[error("archive_encryption is on, but there is no key: give the key file with --archive-key-file")]
    NoFile,
    #[error("cannot use the key file {}: {reason}", path.display())]
    File { path: PathBuf, reason: String },
    #[error("the key in {} is wrong for {url}: give a key file for which this repository was encrypted", path.display())]
    Wrong { path: PathBuf, url: String },
    #[error(
        "{place} is encrypted: give the key file with --archive-key-file; a cluster also needs archive_encryption=on"
    )]
    Needed { place: String },
    #[error(
        "{url} has no key: a plain repository cannot be used with a key file, and encryption needs a new one; if it \
         is encrypted, put its files repository-key.* back"
    )]
    NoKey { url: String },
    #[error(
        "{object} has another key than a file beside it: find out which files repository-key.* belong to another repository, \
         and move them away"
    )]
    Two { object: String },
    #[error("no copy of the key in {url} is whole: put the files repository-key.* back")]
    Lost { url: String },
    #[error(
        "{object} has the key of another repository: move that repository's files repository-key.* away, and the \
         cluster stores its own key again; a new repository needs another archive_url"
    )]
    Foreign { object: String },
    #[error(
        "the repository's key does not open {object}: if the files repository-key.* are from another repository, put \
         the right ones back; otherwise move that object away"
    )]
    Doubted { object: String },
    #[error(
        "no backup or timeline history in {url} proves its key right, so nothing is replaced: use a new repository"
    )]
    Unproved { url: String },
}

impl KeyError {
    /// Leaves out the paths and URLs, which may differ between nodes.
    pub(crate) fn cause(&self) -> String {
        let cause = match self {
            Self::File { reason, .. } => reason,
            Self::NoFile => "there is no key file",
            Self::Wrong { .. } => "the key file is wrong",
            Self::Needed { .. } => "the repository is encrypted",
            Self::NoKey { .. } => "the repository has no key",
            Self::Two { .. } => "the repository has two keys",
            Self::Lost { .. } => "no copy of the key is whole",
            Self::Foreign { .. } => "the key belongs to another repository",
            Self::Doubted { .. } => "the key does not open an object",
            Self::Unproved { .. } => "nothing proves the key right",
        };
        cause.to_owned()
    }
}

/// What all clones of a store know about its encryption.
#[derive(Debug)]
pub(super) struct Keys {
    /// The URL and the root of the whole repository.
    top: (Arc<str>, object_store::path::Path),
    encryption: Encryption,
    /// The cluster whose objects are the first on which a key is tried.
    cluster: SystemId,
    cipher: OnceCell<Cipher>,
}

impl Keys {
    pub fn plain(url: &str, root: object_store::path::Path) -> Arc<Self> {
        Arc::new(Self {
            top: (url.into(), root),
            encryption: Encryption::Off,
            cluster: SystemId::default(),
            cipher: Cipher::default().into(),
        })
    }
}

/// A file with the wrapped key that the key file has opened.
struct Opened {
    key: x25519::Identity,
    number: u32,
    wrapped: Bytes,
}

pub(in crate::repository) fn names_of(number: u32) -> [String; 2] {
    [format!("repository-key.{number}.age"), format!("repository-key.{number}.copy.age")]
}

/// The files with the wrapped key among `names`, the newest first.
fn wrapped_keys(names: Vec<String>) -> Vec<(u32, String)> {
    let numbered = |name: String| {
        let number = name.split('.').nth(1)?.parse().ok()?;
        names_of(number).contains(&name).then_some((number, name))
    };
    let mut files: Vec<_> = names.into_iter().filter_map(numbered).collect();
    files.sort_by_key(|(number, _)| Reverse(*number));
    files
}

impl Store {
    /// Must precede [`Store::below`].
    pub fn with_encryption(self, encryption: Encryption, cluster: SystemId) -> Self {
        let keys = Keys { top: self.keys.top.clone(), encryption, cluster, cipher: OnceCell::new() };
        Self { keys: Arc::new(keys), ..self }
    }

    pub fn is_encrypted(&self) -> bool {
        self.keys.encryption != Encryption::Off
    }

    fn pinned(&self) -> Option<&str> {
        let Encryption::On { pinned, .. } = &self.keys.encryption else { return None };
        pinned.as_deref()
    }

    fn top(&self) -> Self {
        let (url, root) = self.keys.top.clone();
        Self { url, root, ..self.clone() }
    }

    /// For an object that exists.
    pub async fn cipher(&self) -> Result<Cipher, RepositoryError> {
        if !self.is_encrypted() {
            return Ok(Cipher::default());
        }
        let find = || Box::pin(async { Ok(Cipher(Some(self.top().require_key().await?.key))) });
        self.keys.cipher.get_or_try_init(find).await.cloned()
    }

    /// Creates the key of a new repository. Refuses to add plain objects to an encrypted one.
    pub async fn cipher_for_writes(&self) -> Result<Cipher, RepositoryError> {
        let find = || async {
            let top = self.top();
            if !self.is_encrypted() {
                let needed = KeyError::Needed { place: top.url.to_string() };
                return if top.shows_a_key().await? { Err(needed.into()) } else { Ok(Cipher::default()) };
            }
            match top.open_key().await? {
                Some(opened) => Ok(Cipher(Some(opened.key))),
                None if self.pinned().is_some() => Err(RepositoryError::NoArchive { url: top.url.to_string() }),
                None => top.create_key(1).await.map(|key| Cipher(Some(key))),
            }
        };
        self.keys.cipher.get_or_try_init(|| Box::pin(find())).await.cloned()
    }

    /// Reads the key file and the repository again, and writes nothing.
    pub async fn check_key(&self) -> Result<(), RepositoryError> {
        self.top().open_key().await.map(drop)
    }

    /// Wraps the key for the keys in the key file and for `others`, and for no other key any more.
    pub async fn rewrap_key(&self, others: &[PublicKey]) -> Result<(), RepositoryError> {
        let top = self.top();
        let key = top.require_key().await?.key;
        top.evidence_for(&key).await.suspicion.map_or(Ok(()), Err)?;
        let wrapped = top.key_file().await?.wrap(&key, others)?;

        let number = top.list_wrapped_keys().await?.first().map_or(0, |(number, _)| *number).saturating_add(1);
        let [first, copy] = names_of(number);
        if !top.create_raw(&first, wrapped.clone()).await? && top.read_raw(&first).await? != Some(wrapped) {
            let reason = "another command changes the keys at the same time; run this one again".to_owned().into();
            return Err(RepositoryError::Store { action: "write", object: top.url_of(&first), reason });
        }
        self.mend_key().await?;

        let left: Vec<String> = top.list_wrapped_keys().await?.into_iter().map(|(_, name)| name).collect();
        if left != [first.clone(), copy] {
            let reason = "the earlier keys may still open the repository; run the command again".to_owned().into();
            return Err(RepositoryError::Store { action: "read", object: top.url_of(&first), reason });
        }
        Ok(())
    }

    /// Creates the key under a random number, so that a tar archive of this repository cannot replace the key of another one.
    pub async fn create_portable_key(&self) -> Result<(), RepositoryError> {
        let random = getrandom::u32().expect("age needs random numbers, too");
        self.top().create_key(random / 2).await.map(drop)
    }

    /// Stores a copy of the wrapped key again if it is damaged or missing. Removes older ones if the key file opens the newest.
    pub async fn mend_key(&self) -> Result<(), RepositoryError> {
        let top = self.top();
        let Some(Opened { key, number, wrapped }) = top.open_key().await? else { return Ok(()) };
        let has_newer = top.list_wrapped_keys().await?.first().is_some_and(|(newest, _)| *newest > number);
        if has_newer || top.evidence_for(&key).await.suspicion.is_some() {
            return Ok(());
        }

        for name in names_of(number) {
            if top.read_raw(&name).await?.as_ref() != Some(&wrapped) {
                tracing::info!(object = top.url_of(&name), "storing a copy of the repository's key");
                top.replace_raw(&name, wrapped.clone()).await?;
            }
        }

        // If the keys were changed meanwhile, this also removes the copy that was just stored.
        let files = top.list_wrapped_keys().await?;
        for (_, name) in files.iter().filter(|(number, _)| *number < files[0].0) {
            top.remove_raw(name).await?;
        }
        Ok(())
    }

    /// Returns an error that names a copy of the wrapped key which is damaged or missing, or left over from a change.
    pub async fn check_key_copies(&self) -> Result<(), RepositoryError> {
        let top = self.top();
        let Opened { number, wrapped, .. } = top.require_key().await?;
        for name in names_of(number) {
            let object = top.url_of(&name);
            match top.read_raw(&name).await? {
                Some(stored) if stored == wrapped => {}
                Some(_) => return Err(RepositoryError::Damaged { object, reason: "its other copy differs".into() }),
                None => return Err(RepositoryError::Missing { object }),
            }
        }

        let Some((_, other)) = top.list_wrapped_keys().await?.into_iter().find(|(other, _)| *other != number) else {
            return Ok(());
        };
        let reason = "it belongs to another set of keys; run \"understudy backup rekey\" again".to_owned();
        Err(RepositoryError::Damaged { object: top.url_of(&other), reason })
    }

    async fn key_file(&self) -> Result<KeyFile, KeyError> {
        let Encryption::On { key_file: Some(path), .. } = self.keys.encryption.clone() else {
            return Err(KeyError::NoFile);
        };
        run_blocking(move || KeyFile::read(&path)).await
    }

    async fn list_wrapped_keys(&self) -> Result<Vec<(u32, String)>, RepositoryError> {
        Ok(wrapped_keys(self.names_in("").await?.1))
    }

    async fn require_key(&self) -> Result<Opened, RepositoryError> {
        self.open_key().await?.ok_or_else(|| KeyError::NoKey { url: self.url.to_string() }.into())
    }

    /// `None` if the repository is plain as configured, or has no objects yet.
    async fn open_key(&self) -> Result<Option<Opened>, RepositoryError> {
        let url = self.url.to_string();
        if !self.is_encrypted() {
            let is_plain = self.list_wrapped_keys().await?.is_empty();
            return if is_plain { Ok(None) } else { Err(KeyError::Needed { place: url }.into()) };
        }

        let key_file = self.key_file().await?;
        let mut files = self.list_wrapped_keys().await?;
        if files.is_empty() {
            if !self.has_objects().await? {
                return Ok(None);
            }
            // Another server may have stored the key and the first objects between the two lists.
            files = self.list_wrapped_keys().await?;
        }

        let mut error = if files.is_empty() { KeyError::NoKey { url } } else { KeyError::Lost { url } }.into();
        let mut newest: Option<Opened> = None;
        for (number, name) in files {
            let wrapped = match self.read_raw(&name).await {
                Ok(Some(wrapped)) => wrapped,
                Ok(None) => {
                    let reason = "it has just been removed; try again".to_owned().into();
                    error = RepositoryError::Store { action: "read", object: self.url_of(&name), reason };
                    continue;
                }
                Err(failed) => {
                    error = failed;
                    continue;
                }
            };
            match (key_file.unwrap(&wrapped), &newest) {
                (Ok(key), _) if self.pinned().is_some_and(|pinned| pinned != key.to_public().to_string()) => {
                    return Err(KeyError::Foreign { object: self.url_of(&name) }.into());
                }
                (Ok(key), None) => newest = Some(Opened { key, number, wrapped }),
                (Ok(key), Some(newest)) if key.to_public() != newest.key.to_public() => {
                    return Err(KeyError::Two { object: self.url_of(&name) }.into());
                }
                (Err(Refusal::OtherKey), _) => {
                    error = KeyError::Wrong { path: key_file.path.clone(), url: self.url.to_string() }.into();
                }
                (Ok(_), Some(_)) | (Err(Refusal::Damaged), _) => {}
            }
        }

        let newest = newest.ok_or(error)?;
        let evidence = self.evidence_for(&newest.key).await;
        evidence.suspicion.filter(|_| !evidence.opens).map_or(Ok(Some(newest)), Err)
    }

    /// The credentials for a plain repository may allow only the directory of one cluster. No key is known then.
    async fn shows_a_key(&self) -> Result<bool, RepositoryError> {
        let request = self.request_names("");
        let list = async move {
            match request.await {
                Err(error) if is_denied(&error) => Ok(Vec::new()),
                listed => listed.map(|(_, objects)| objects),
            }
        };
        let names = unless_missing(self.attempt("list", "", 0, list).await)?.unwrap_or_default();
        Ok(!wrapped_keys(names).is_empty())
    }

    /// Whether a cluster has stored anything, also in the directory of a node.
    async fn has_objects(&self) -> Result<bool, RepositoryError> {
        let is_cluster = |name: &String| name.parse::<SystemId>().is_ok();
        for dir in self.names_in("").await?.0.iter().filter(|dir| is_cluster_or_node(dir)) {
            let has_cluster = if is_cluster(dir) {
                self.has_cluster_in(dir).await?
            } else {
                self.names_in(dir).await?.0.iter().any(is_cluster)
            };
            if has_cluster {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Of several servers that do this at the same time, all get the key of the first one.
    async fn create_key(&self, first_number: u32) -> Result<x25519::Identity, RepositoryError> {
        #[expect(deprecated, reason = "Debian's age reads only classic keys")]
        let new = x25519::Identity::generate();
        let wrapped = self.key_file().await?.wrap(&new, &[])?;
        let [first, copy] = names_of(first_number);
        self.create_raw(&first, wrapped).await?;

        let Opened { key, number, wrapped } = self.require_key().await?;
        if number == first_number {
            self.create_raw(&copy, wrapped).await?;
        }
        Ok(key)
    }
}

/// Decrypts the file of an object, with the key of the repository in a directory above it. Blocks on IO.
pub fn decrypt_file(path: &Path, stored: Bytes, key_file: Option<&Path>) -> Result<Bytes, RepositoryError> {
    let object = path.display().to_string();
    let Some(key_file) = key_file else { return Cipher::default().decrypt(stored, &object) };
    let key_file = KeyFile::read(key_file)?;

    let absolute = std::path::absolute(path).map_err(FileError::of("find", path))?;
    for dir in absolute.ancestors() {
        let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
        let files = wrapped_keys(entries.filter_map(|entry| entry.file_name().into_string().ok()).collect());
        if !files.is_empty() {
            let key = files.iter().find_map(|(_, name)| key_file.unwrap(&std::fs::read(dir.join(name)).ok()?).ok());
            let wrong = || KeyError::Wrong { path: key_file.path.clone(), url: dir.display().to_string() };
            return Cipher(Some(key.ok_or_else(wrong)?)).decrypt(stored, &object);
        }
    }
    Err(KeyError::NoKey { url: format!("the directory of {object}") }.into())
}
