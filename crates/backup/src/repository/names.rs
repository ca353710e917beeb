//! Decides whether a name in a repository is one that Understudy writes.
//!
//! Other software leaves entries there too: `.DS_Store` and `._NAME` of a Mac, the marker of a folder in a bucket, or an operator's
//! copy of a file. Such a **foreign** entry is never deleted, and its damage stops nothing. Only a sealed manifest counts under
//! any name; see [`Repository::manifests`].

use understudy_types::{NodeName, SystemId};
use understudy_wal::segment::is_segment_file_name;

use super::{ListedObject, Repository, RepositoryError};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Entry {
    Object,
    Folder,
    Foreign,
}

/// `path` is relative to the directory of a cluster.
pub(super) fn recognize(path: &str) -> Entry {
    let parts: Vec<&str> = path.split('/').collect();
    if is_object(&parts) {
        Entry::Object
    } else if is_folder(&parts) {
        Entry::Folder
    } else {
        Entry::Foreign
    }
}

/// Whether a directory at the URL of a repository may be that of a cluster, or that of a node with an archive of its own.
pub(super) fn is_cluster_or_node(name: &str) -> bool {
    name.parse::<SystemId>().is_ok() || name.parse::<NodeName>().is_ok()
}

fn is_folder(parts: &[&str]) -> bool {
    match *parts {
        [
            "access" | "alive" | "backups" | "checks" | "expiring" | "fate" | "holds" | "objects" | "received" | "wal",
        ] => true,
        ["objects", prefix] => is_lower_hex(prefix, 2),
        ["wal", timeline] => is_timeline(timeline),
        _ => false,
    }
}

fn is_object(parts: &[&str]) -> bool {
    let Some((name, folder)) = parts.split_last() else { return false };
    let Some((stem, extension)) = name.split_once('.') else { return folder == ["expiring"] && is_number(name) };
    match (folder, extension) {
        ([], "json") => stem == "conflict",
        (["alive"], "json") => stem == "note" || is_digits(stem, 20),
        (["access"], "json") => stem == "unknown" || is_digits(stem, 20),
        (["checks"], "json") => is_digits(stem, 20),
        (["backups"], "json") | (["checks"], "doubted") => is_backup_id(stem),
        (["checks"], "damaged") => is_digest(stem) || is_segment_file_name(stem),
        // A later release may add kinds of notes.
        (["fate"], rest) => match rest.split_once('.') {
            Some((other, kind)) => is_lower_hex(stem, 16) && is_lower_hex(other, 16) && is_word(kind),
            None => (is_number(stem) || is_lower_hex(stem, 16)) && is_word(rest),
        },
        (["holds"], "json") => stem.split_once('-').is_some_and(|(id, number)| is_backup_id(id) && is_number(number)),
        (["objects", prefix], "zst") => is_digest(stem) && stem[..2] == **prefix,
        (["wal"], "history") => is_timeline(stem),
        (["wal", timeline], "zst") => is_segment_file_name(stem) && stem[..8] == **timeline,
        _ => false,
    }
}

/// For example `20261217T071500Z`.
fn is_backup_id(text: &str) -> bool {
    let parts = text.strip_suffix('Z').and_then(|text| text.split_once('T'));
    parts.is_some_and(|(date, time)| is_digits(date, 8) && is_digits(time, 6))
}

fn is_digest(text: &str) -> bool {
    is_lower_hex(text, 64)
}

fn is_timeline(text: &str) -> bool {
    text.len() == 8 && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'A'..=b'F'))
}

fn is_lower_hex(text: &str, digits: usize) -> bool {
    text.len() == digits && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

fn is_digits(text: &str, digits: usize) -> bool {
    text.len() == digits && text.bytes().all(|byte| byte.is_ascii_digit())
}

/// Without a sign and without leading zeros.
fn is_number(text: &str) -> bool {
    text.parse::<u64>().is_ok_and(|number| number.to_string() == text)
}

fn is_word(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_')
}

impl Repository {
    /// Our objects below `folder` in ascending order, and those of our directories that cannot be listed. With `after`, only
    /// those with a greater name.
    pub(super) async fn list(&self, folder: &str, after: Option<&str>) -> Result<Vec<ListedObject>, RepositoryError> {
        let mut listed = self.store.list(&self.path(folder), after).await?;
        listed.retain(|listed| match recognize(&format!("{folder}/{}", listed.name)) {
            Entry::Object => true,
            Entry::Folder => listed.fault.is_some(),
            Entry::Foreign => false,
        });
        Ok(listed)
    }

    /// The names of our directories and of our objects directly in `folder`, in ascending order.
    pub(super) async fn names_in(&self, folder: &str) -> Result<(Vec<String>, Vec<String>), RepositoryError> {
        let (mut dirs, mut objects) = self.store.names_in(&self.path(folder)).await?;
        dirs.retain(|name| recognize(&format!("{folder}/{name}")) == Entry::Folder);
        objects.retain(|name| recognize(&format!("{folder}/{name}")) == Entry::Object);
        Ok((dirs, objects))
    }

    /// The error of an entry of `folder` that cannot be examined.
    pub(super) fn check_listed(&self, folder: &str, listed: &ListedObject) -> Result<(), RepositoryError> {
        let Some(reason) = &listed.fault else { return Ok(()) };
        let object = self.store.url_of(&self.path(&format!("{folder}/{}", listed.name)));
        Err(RepositoryError::Store { action: "read", object, reason: reason.clone().into() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn objects() -> Vec<String> {
        let digest = "ab".repeat(32);
        let fixed = [
            "access/00000000000000000042.json",
            "backups/20261217T071500Z.json",
            "checks/00000000000000000042.json",
            "checks/00000002000000000000000A.damaged",
            "checks/20261217T071500Z.doubted",
            "conflict.json",
            "expiring/1797491700000000",
            "alive/00000001797491700000.json",
            "alive/note.json",
            "fate/41.seen",
            "fate/00000000000000ab.replaces",
            "fate/00000000000000ab.00000000000000cd.replaces",
            "holds/20261217T071500Z-1797491700000000.json",
            "wal/0000000A.history",
            "wal/00000002/00000002000000000000000A.zst",
        ];
        let of_file = [format!("objects/ab/{digest}.zst"), format!("checks/{digest}.damaged")];
        fixed.into_iter().map(str::to_owned).chain(of_file).collect()
    }

    #[test]
    fn what_other_software_makes_of_our_names_is_foreign() {
        for path in objects() {
            assert_eq!(recognize(&path), Entry::Object, "{path}");

            let (folder, name) = path.split_at(path.rfind('/').map_or(0, |slash| slash + 1));
            for foreign in [
                format!("{folder}._{name}"),
                format!("{folder}Copy of {name}"),
                format!("{folder}old/{name}"),
                format!("{folder}+{name}"),
                format!("{folder}.DS_Store"),
                format!("{path}.bak"),
                format!("{path}~"),
                format!("{path}/"),
            ] {
                assert_eq!(recognize(&foreign), Entry::Foreign, "{foreign}");
            }
        }
    }

    #[test]
    fn an_object_is_ours_only_in_its_own_folder() {
        for folder in ["wal", "wal/0000000A", "objects/0f"] {
            assert_eq!(recognize(folder), Entry::Folder, "{folder}");
        }
        let misplaced = format!("objects/cd/{}.zst", "ab".repeat(32));
        for path in ["wal/00000001/00000002000000000000000A.zst", &misplaced, "wal/1", "wal/add", "expiring/", "@eaDir"]
        {
            assert_eq!(recognize(path), Entry::Foreign, "{path}");
        }
    }
}
