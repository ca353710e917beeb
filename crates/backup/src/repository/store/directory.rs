//! What `object_store` hides in the directory of a `file://` URL: objects whose file it cannot examine, and the temporary
//! files of uploads, `NAME#NUMBER`, which remain if the server is killed.

use std::fs::{self, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use bytes::Bytes;

use super::list::LISTED_PER_REQUEST_MAX;
use super::{Cause, Failure, ListedObject, Store, generic};
use crate::private;
use crate::repository::RepositoryError;
use crate::repository::names::{Entry, recognize};

/// An entry with one of these endings stands for an object, even if it is no file.
const OBJECT_ENDINGS: [&str; 4] = [".zst", ".json", ".history", ".age"];

impl Store {
    /// The files in `dir` and in its directories. No object lies deeper.
    pub(super) async fn list_tree(
        &self,
        root: &Path,
        dir: &str,
        after: Option<&str>,
    ) -> Result<Vec<ListedObject>, RepositoryError> {
        let (dirs, mut found) = self.list_files(root, dir, after).await?;
        for name in dirs {
            match self.list_files(root, &format!("{dir}/{name}"), after).await {
                Ok((_, files)) => {
                    found.extend(
                        files.into_iter().map(|file| ListedObject { name: format!("{name}/{}", file.name), ..file }),
                    );
                }
                Err(Failure { error: RepositoryError::Store { reason, .. }, cause: Cause::Lasting }) => {
                    found.push(ListedObject { name, fault: Some(reason.text), ..ListedObject::default() });
                }
                Err(failure) => return Err(failure.into()),
            }
        }
        Ok(found)
    }

    /// The names of the directories in `dir`, and its files whose name is greater than `after`.
    pub(super) async fn list_files(
        &self,
        root: &Path,
        dir: &str,
        after: Option<&str>,
    ) -> Result<(Vec<String>, Vec<ListedObject>), Failure> {
        let (dirs, mut names) = self.attempt("list", dir, 0, self.request_names(dir)).await?;
        names.retain(|name| Some(name.as_str()) > after);

        let mut files = Vec::new();
        for page in names.chunks(LISTED_PER_REQUEST_MAX) {
            let page = page.to_vec();
            let path = root.join(dir);
            let examine_all = move || page.into_iter().filter_map(|name| examine(&path, name)).collect::<Vec<_>>();
            let request = async move { Ok(tokio::task::spawn_blocking(examine_all).await?) };
            files.extend(self.attempt("list", dir, 0, request).await?);
        }
        Ok((dirs, files))
    }

    /// `object_store` also answers "not found" for a broken link, and for a directory in the place of the object.
    pub(super) fn with_proven_absence<T, F>(
        &self,
        path: &str,
        request: F,
    ) -> impl Future<Output = object_store::Result<T>> + use<T, F>
    where
        F: Future<Output = object_store::Result<T>>,
    {
        let file = self.directory().map(|root| root.join(path));
        async move {
            let answer = request.await;
            if matches!(answer, Err(object_store::Error::NotFound { .. }))
                && let Some(file) = file
            {
                tokio::task::spawn_blocking(move || find_file(&file)).await?.map_err(generic)?;
            }
            answer
        }
    }

    /// Like [`Store::create`], but only the owner can read the file, and enter the directory that it is in.
    pub async fn create_private(&self, path: &str, bytes: Bytes) -> Result<bool, RepositoryError> {
        self.write_private(path, Box::pin(self.create(path, bytes))).await
    }

    /// Like [`Store::replace`], and as private as [`Store::create_private`].
    pub async fn replace_private(&self, path: &str, bytes: Bytes) -> Result<(), RepositoryError> {
        self.write_private(path, Box::pin(self.replace(path, bytes))).await
    }

    async fn write_private<T>(
        &self,
        path: &str,
        write: impl Future<Output = Result<T, RepositoryError>>,
    ) -> Result<T, RepositoryError> {
        let Some(root) = self.directory() else { return write.await };
        // The directory would count as an object beside which no key is created.
        self.cipher_for_writes().await?;
        let file = root.join(path);
        let dir = file.parent().unwrap_or(&root).to_owned();
        let prepare =
            async move { tokio::task::spawn_blocking(move || create_private_dir(&root, &dir)).await?.map_err(generic) };
        self.run("write", path, 0, prepare).await?;
        let written = write.await?;
        let restrict = move || match private::restrict(&file) {
            // Another server has stored a newer object and removed this one.
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            restricted => restricted,
        };
        self.run("write", path, 0, async move { tokio::task::spawn_blocking(restrict).await?.map_err(generic) })
            .await?;
        Ok(written)
    }

    /// The path of `dir`, if every account that reaches the repository can read the plain files in it.
    pub async fn exposed(&self, dir: &str) -> Option<PathBuf> {
        let root = self.directory().filter(|_| !self.is_encrypted())?;
        let path = root.join(dir);
        let examine = async move {
            let mode = async |path: &Path| tokio::fs::metadata(path).await.map(|found| found.mode()).map_err(generic);
            let others_enter = mode(&root).await? & mode(&path).await? & 0o001 != 0;
            Ok(others_enter.then_some(path))
        };
        self.run("find", dir, 0, examine).await.ok()?
    }

    /// Removes our temporary files that were written before `time`. `cluster` is the directory of a cluster.
    pub async fn remove_temporary(&self, cluster: &str, time: SystemTime) -> Result<(), RepositoryError> {
        let Some(root) = self.directory() else { return Ok(()) };
        let mut folders = vec![String::new()];
        while let Some(folder) = folders.pop() {
            let dir = root.join(cluster);
            let remove = async move {
                let removed = tokio::task::spawn_blocking(move || remove_temporary_in(&dir, &folder, time));
                removed.await?.map_err(generic)
            };
            folders.extend(self.run("remove temporary files in", cluster, 0, remove).await?);
        }
        Ok(())
    }
}

/// Never creates `root`, which may be a missing mount.
fn create_private_dir(root: &Path, dir: &Path) -> io::Result<()> {
    let below: Vec<_> = dir.ancestors().take_while(|ancestor| *ancestor != root).collect();
    below.into_iter().rev().try_for_each(private::create_dir)?;
    private::restrict(dir)
}

/// The `NAME` of a temporary file `NAME#NUMBER`.
fn target_of_upload(name: &str) -> Option<&str> {
    let (target, number) = name.rsplit_once('#')?;
    (!number.is_empty() && number.bytes().all(|byte| byte.is_ascii_digit())).then_some(target)
}

/// `None` only if nothing is there. A link to a disk that is not mounted is an error, also further up in `path`.
pub(crate) fn find_entry(path: &Path) -> io::Result<Option<Metadata>> {
    match fs::metadata(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        found => return found.map(Some),
    }
    match path
        .ancestors()
        .take_while(|ancestor| !ancestor.exists())
        .find(|ancestor| ancestor.components().as_path().is_symlink())
    {
        Some(link) => Err(io::Error::other(format!("the target of the link {} does not exist", link.display()))),
        None => Ok(None),
    }
}

fn find_file(path: &Path) -> io::Result<Option<Metadata>> {
    let found = find_entry(path)?;
    if found.as_ref().is_some_and(Metadata::is_dir) { Err(ErrorKind::IsADirectory.into()) } else { Ok(found) }
}

/// `None` if the file was removed since it was listed.
fn examine(dir: &Path, name: String) -> Option<ListedObject> {
    let file = match find_file(&dir.join(&name)) {
        Ok(file) => file?,
        Err(error) => return Some(ListedObject { name, fault: Some(error.to_string()), ..ListedObject::default() }),
    };
    let micros = |seconds: i64, nanos: i64| seconds.saturating_mul(1_000_000).saturating_add(nanos / 1_000);
    let modified_us = micros(file.mtime(), file.mtime_nsec());
    let changed_us = micros(file.ctime(), file.ctime_nsec()).max(modified_us);
    Some(ListedObject { name, size: file.len(), modified_us, changed_us, fault: None })
}

/// The entries of a directory, which does not have to exist.
fn entries(dir: &Path) -> io::Result<Vec<fs::DirEntry>> {
    match fs::read_dir(dir) {
        Ok(entries) => entries.collect(),
        Err(error) if error.kind() == ErrorKind::NotFound => find_entry(dir).map(|_| Vec::new()),
        Err(error) => Err(error),
    }
}

/// The names of the directories and of the objects. Where the kind of an entry is not known, its name decides.
pub(super) fn names_of_entries(dir: &Path) -> io::Result<(Vec<String>, Vec<String>)> {
    let mut dirs = Vec::new();
    let mut objects = Vec::new();
    for entry in entries(dir)? {
        let name = entry.file_name().to_string_lossy().into_owned();
        let is_object = OBJECT_ENDINGS.iter().any(|ending| name.ends_with(ending))
            || entry.file_type().is_ok_and(|kind| kind.is_file())
            || fs::metadata(entry.path()).map_or(name.contains('.'), |found| !found.is_dir());
        if !is_object {
            dirs.push(name);
        } else if target_of_upload(&name).is_none() {
            objects.push(name);
        }
    }
    Ok((dirs, objects))
}

/// Returns our folders in `folder`. Each is a path below the directory `cluster` that ends with a slash, or is empty.
fn remove_temporary_in(cluster: &Path, folder: &str, time: SystemTime) -> io::Result<Vec<String>> {
    let mut dirs = Vec::new();
    for entry in entries(&cluster.join(folder))? {
        let path = format!("{folder}{}", entry.file_name().to_string_lossy());
        if entry.file_type()?.is_dir() {
            if recognize(&path) == Entry::Folder {
                dirs.push(format!("{path}/"));
            }
        } else if target_of_upload(&path).is_some_and(|target| recognize(target) == Entry::Object) {
            let removed = entry
                .metadata()
                .and_then(|file| if file.modified()? < time { fs::remove_file(entry.path()) } else { Ok(()) });
            match removed {
                // The upload has ended, or another expiry has removed it.
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                removed => removed?,
            }
        }
    }
    Ok(dirs)
}
