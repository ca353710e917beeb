//! The users of a cluster in the archive of a shell command.
//!
//! A command never replaces a file and cannot list its archive, so a reader must be able to guess each name. The archiver stores
//! the users under their revision, and then the **markers** that lead a binary search to that revision:
//!
//! ```text
//! 00000002.00000000000000000011.users     revision 11, stored on timeline 2
//! 00000002.00000000000000000011.marker    and markers for 10, 8, 4, 2, 1 and 0, in this order
//! ```
//!
//! The order ensures that a search never follows an incomplete path. The content of a file depends only on its name, so every node
//! may store it again. Each timeline begins anew, so a restart repeats no name. Marker 0 exists even without users, and shows
//! that the archive would have them.

use std::collections::BTreeSet;

use understudy_rules::access::Access;
use understudy_types::{ClusterVersion, Feature, TimelineId};

use crate::new_cluster::NewCluster;
use crate::reading::ArchiveError;
use crate::reading::command::{MISSING_TIMELINES_MAX, RestoreCommand};
use crate::repository::{access_text, parse_access};
use crate::restore::users::{is_locked, locked};

fn users_name(timeline: TimelineId, revision: u64) -> String {
    format!("{:08X}.{revision:020}.users", timeline.get())
}

fn marker_name(timeline: TimelineId, revision: u64) -> String {
    format!("{:08X}.{revision:020}.marker", timeline.get())
}

/// The powers of two up to `revision`, and the numbers that remain of `revision` when its lowest bits are cleared.
fn markers(revision: u64) -> BTreeSet<u64> {
    let candidates = (0..u64::BITS).flat_map(|bit| [1 << bit, revision >> bit << bit]);
    candidates.chain([0]).filter(|marker| *marker <= revision).collect()
}

pub(crate) struct UsersFile {
    pub name: String,
    pub content: String,
    /// It has password hashes.
    pub is_secret: bool,
}

/// The files that an archiver must still pass to its command.
#[derive(Default)]
pub(crate) struct UsersQueue {
    /// The timeline and the revision that the archive has when `files` is empty.
    queued: Option<(TimelineId, u64)>,
    /// The next one is the last.
    files: Vec<UsersFile>,
}

impl UsersQueue {
    /// The next file on the way to `access`. It stays the next one until [`Self::advance`].
    pub fn next(&mut self, timeline: TimelineId, access: &Access) -> Option<&UsersFile> {
        let stored = self.queued.filter(|(queued, _)| *queued == timeline).map(|(_, revision)| revision);
        if self.files.is_empty() && stored < Some(access.revision) {
            for marker in markers(access.revision).into_iter().filter(|marker| stored < Some(*marker)) {
                let name = marker_name(timeline, marker);
                self.files.push(UsersFile { name, content: format!("{marker}\n"), is_secret: false });
            }
            if !access.is_unused() {
                let name = users_name(timeline, access.revision);
                self.files.push(UsersFile { name, content: access_text(access), is_secret: true });
            }
            self.queued = Some((timeline, access.revision));
        }
        self.files.last()
    }

    pub fn advance(&mut self) {
        self.files.pop();
    }
}

/// What the archive of a command says about the users.
pub(crate) enum ArchivedUsers {
    /// They are locked if their file is missing or damaged.
    Newer(Access),
    Unchanged,
    /// The archive has no marker. The error has the answer of the command.
    Unknown(ArchiveError),
}

/// Whether the cluster of `data` has passed its users to a command, so that an archive without them is incomplete.
pub(crate) fn are_expected(data: &NewCluster) -> bool {
    are_passed(&data.old_archive_command, data.version)
}

/// Whether a cluster with this `archive_command` and `version` passes its users to the command.
pub(crate) fn are_passed(archive_command: &str, version: ClusterVersion) -> bool {
    !archive_command.is_empty() && version.check(Feature::ArchivedUsers).is_ok()
}

/// Searches for later users than `known`. `latest` is the latest timeline in the archive.
pub(crate) async fn fetch(
    command: &RestoreCommand<'_>,
    latest: TimelineId,
    known: &Access,
) -> Result<ArchivedUsers, ArchiveError> {
    let timeline = match marked_timeline(command, latest).await? {
        Ok(timeline) => timeline,
        Err(answer) => return Ok(ArchivedUsers::Unknown(command.failed(&marker_name(latest, 0), answer))),
    };

    let known = known.revision.saturating_sub(u64::from(is_locked(known)));
    let revision = Search { command, timeline, known }.newest().await?;
    if revision <= known {
        return Ok(ArchivedUsers::Unchanged);
    }

    let text = command.run(&users_name(timeline, revision)).await?.ok();
    let access = text.and_then(|text| parse_access(&text).ok()).filter(|access| access.revision == revision);
    Ok(ArchivedUsers::Newer(access.unwrap_or_else(|| locked(revision))))
}

/// The last timeline with markers, or the command's answer for `latest`. A primary that was lost soon has stored none, but then
/// it has stored no segment either.
async fn marked_timeline(
    command: &RestoreCommand<'_>,
    latest: TimelineId,
) -> Result<Result<TimelineId, String>, ArchiveError> {
    let Err(answer) = command.run(&marker_name(latest, 0)).await? else { return Ok(Ok(latest)) };
    let earliest = latest.get().saturating_sub(MISSING_TIMELINES_MAX).max(TimelineId::FIRST.get());
    for timeline in (earliest..latest.get()).rev().map(TimelineId::new) {
        if command.run(&marker_name(timeline, 0)).await?.is_ok() {
            return Ok(Ok(timeline));
        }
    }
    Ok(Err(answer))
}

struct Search<'a> {
    command: &'a RestoreCommand<'a>,
    timeline: TimelineId,
    /// The markers up to this revision need no question.
    known: u64,
}

impl Search<'_> {
    /// Finds the highest bit of the newest revision, and then each lower one.
    async fn newest(&self) -> Result<u64, ArchiveError> {
        let mut bits = 0;
        let mut revision = 0;
        while bits < u64::BITS && self.has_marker(1 << bits).await? {
            revision = 1 << bits;
            bits += 1;
        }

        for bit in (0..bits.saturating_sub(1)).rev() {
            if self.has_marker(revision | (1 << bit)).await? {
                revision |= 1 << bit;
            }
        }
        Ok(revision)
    }

    async fn has_marker(&self, revision: u64) -> Result<bool, ArchiveError> {
        Ok(revision <= self.known || self.command.run(&marker_name(self.timeline, revision)).await?.is_ok())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn access(revision: u64) -> Access {
        Access { revision, ..Access::default() }
    }

    #[tokio::test]
    async fn a_search_finds_the_last_revision_that_is_stored_completely() {
        let dir = tempfile::tempdir().unwrap();
        let text = format!("cp {}/%f %p", dir.path().display());
        let command = RestoreCommand::new(&text, &[], dir.path(), String::new(), None);
        let latest = TimelineId::new(3);
        assert!(matches!(fetch(&command, latest, &access(0)).await, Ok(ArchivedUsers::Unknown(_))));

        let mut queue = UsersQueue::default();
        let mut previous = 0;
        for (timeline, revision) in [(1, 0), (1, 1), (1, 2), (1, 5), (1, 11), (2, 11), (2, 12), (3, 37)] {
            let mut found = previous;
            while let Some(file) = queue.next(TimelineId::new(timeline), &access(revision)) {
                assert!(!dir.path().join(&file.name).exists(), "{} is repeated", file.name);
                fs::write(dir.path().join(&file.name), &file.content).unwrap();
                queue.advance();

                for known in [previous, 0] {
                    found = match fetch(&command, latest, &access(known)).await.unwrap() {
                        ArchivedUsers::Newer(access) if !is_locked(&access) => access.revision,
                        ArchivedUsers::Unchanged => known,
                        ArchivedUsers::Newer(_) | ArchivedUsers::Unknown(_) => panic!("{revision} is not found"),
                    };
                    assert!([previous, revision].contains(&found), "{found} on the way to {revision}");
                }
            }
            assert_eq!(found, revision);
            previous = revision;
        }

        fs::write(dir.path().join(users_name(latest, 37)), "damaged").unwrap();
        let found = fetch(&command, latest, &access(12)).await;
        assert!(matches!(found, Ok(ArchivedUsers::Newer(access)) if access == locked(37)));
    }
}
