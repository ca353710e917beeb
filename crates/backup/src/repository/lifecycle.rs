//! What has become of a cluster, for all who use its repository (INV-REPLACED).
//!
//! ```text
//! fate/17.demoted           demotion 17 has begun
//! fate/17.ended             its last position, which is archived
//! fate/17.outcome           a standby was promoted, or the demotion was taken back: whoever creates this object decides
//! fate/SYSTEM_ID.answered   the primary has read the claim of that cluster, and refuses writes
//! fate/SYSTEM_ID.final      its last position, which is archived unless the note is partial
//! fate/SYSTEM_ID.KIND       that cluster was made from this one; with `replaces`, this is its claim
//! fate/SYSTEM_ID.descends   that cluster reads this directory for the claims on itself
//! fate/SYSTEM_ID.unfences   this cluster has begun to dismiss that one
//! fate/ID.OTHER.KIND        the note OTHER.KIND of cluster ID, which was made from this one; releases before 0.8.0 ignore it
//! alive/NUMBER.json         the last liveness note of the primary, or where the archive has moved; see `liveness`
//! ```
//!
//! The name of a claim counts, so one listing tells a primary whether it is fenced, and no damage hides that. Its content names
//! the member that `recover` has used, if any.
//!
//! No name in `fate/` is ever removed, because a versioned bucket keeps a marker for each, which every later listing must pass.
//! Releases before 0.7.0 have kept their liveness notes there, as `41.seen`.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use understudy_rules::lifecycle::{Predecessor, Successor, SuccessorKind, Successors};
use understudy_rules::replacement::line::{Line, Note, NoteKind};
use understudy_rules::settings::Settings;
use understudy_types::{ClusterVersion, Lsn, NodeId, Position, RepositoryUrl, SystemId, quoted};

use super::manifest::{seal, unseal};
use super::{Encryption, Repository, RepositoryError};

/// How often a primary reads the lifecycle notes of its cluster.
pub const READ_INTERVAL: Duration = Duration::from_secs(5);
/// How often a primary stores a liveness note.
pub const SEEN_INTERVAL: Duration = Duration::from_secs(60);
/// How long an operator waits for a repository that may have been lost with its site.
const TIMEOUT: Duration = Duration::from_secs(10);

const FORMAT_VERSION: u32 = 1;
const SEEN: &str = "seen";
const DEMOTED: &str = "demoted";
const ENDED: &str = "ended";
const OUTCOME: &str = "outcome";
const ANSWERED: &str = "answered";
const FINAL: &str = "final";
/// The first word of each kind is the one that is written.
const LINE_NOTES: [(NoteKind, &str); 5] = [
    (NoteKind::Origin, "descends"),
    (NoteKind::Claim, SuccessorKind::Replaces.as_str()),
    (NoteKind::Claim, SuccessorKind::Recovered.as_str()),
    (NoteKind::Unfence, "unfences"),
    (NoteKind::Dismissal, SuccessorKind::Dismissed.as_str()),
];

/// Why a primary stops its writes, archives the rest, and records its end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum EndReason {
    Demotion(u64),
    Claim(SystemId),
}

impl EndReason {
    /// The names of the notes of its beginning and its end.
    fn notes(self) -> (String, String) {
        match self {
            Self::Demotion(number) => (format!("{number}.{DEMOTED}"), format!("{number}.{ENDED}")),
            Self::Claim(cluster) => (format!("{cluster}.{ANSWERED}"), format!("{cluster}.{FINAL}")),
        }
    }
}

/// What the names of the notes say.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct LifecycleNotes {
    pub successors: Successors,
    /// What this directory adds to the [`Line`].
    pub line: BTreeSet<Note>,
    /// The number of the last demotion.
    pub demotion: Option<u64>,
    /// The clusters whose claims the primary has answered.
    pub answered: BTreeSet<SystemId>,
    /// The claims whose end is recorded, and the last such demotion.
    pub ended: BTreeSet<EndReason>,
    decided: Option<u64>,
    /// The number of the last liveness note of a release before 0.7.0.
    seen: Option<u64>,
}

impl LifecycleNotes {
    /// The last demotion, unless it has an outcome.
    pub fn open_demotion(&self) -> Option<u64> {
        self.demotion.filter(|_| self.decided < self.demotion)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct LivenessNote {
    /// Unix time, by the clock of the primary.
    pub time_ms: i64,
    /// A standby that has this position has all commits of that time.
    pub written: Lsn,
    pub archive_timeout_ms: u64,
    /// Where the cluster archives; empty if it has no repository any more.
    pub archive_url: String,
    /// The cluster has left the repository in which it stored this note.
    pub has_moved: bool,
    /// Those that a new cluster would take. `None` before 0.4.0.
    #[serde(default)]
    pub settings: Option<Settings>,
    /// The cluster was made with `--copy`, so it is no rival of its original.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_copy: bool,
}

impl LivenessNote {
    /// Why the repository at `url` gets no further commits. A copy of it at the new place has this note, too.
    pub fn departure_from(&self, url: &str) -> Option<String> {
        match self.archive_url.as_str() {
            new if !self.has_moved || new == url => None,
            "" => Some(format!("the cluster has stopped archiving to {url}, so its later commits are not there")),
            new => Some(format!("the cluster has moved its archive to {new}, so its later commits are only there")),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndNote {
    pub end: Position,
    pub settings: Settings,
    /// The primary could not end its segment without its synchronous spare. So `end` may not be archived, and commits that were
    /// acknowledged below level `on` may follow it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_partial: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    Promoted(SystemId),
    Cancelled { time_ms: i64 },
}

#[derive(Serialize, Deserialize)]
struct Stored<T> {
    format_version: u32,
    note: T,
}

impl Repository {
    pub async fn lifecycle(&self) -> Result<LifecycleNotes, RepositoryError> {
        let mut lifecycle = LifecycleNotes::default();
        let mut last_ended = None;
        for object in self.list("fate", None).await? {
            lifecycle.line.extend(self.parse_note(&object.name));
            let Some((subject, kind)) = object.name.split_once('.') else { continue };
            let number = subject.parse::<u64>().ok();
            match kind {
                SEEN => lifecycle.seen = lifecycle.seen.max(number),
                DEMOTED => lifecycle.demotion = lifecycle.demotion.max(number),
                ENDED => last_ended = last_ended.max(number),
                FINAL => lifecycle.ended.extend(subject.parse().map(EndReason::Claim)),
                OUTCOME => lifecycle.decided = lifecycle.decided.max(number),
                ANSWERED => lifecycle.answered.extend(subject.parse::<SystemId>()),
                _ => {
                    let successor_kind =
                        SuccessorKind::ALL.into_iter().find(|successor_kind| successor_kind.as_str() == kind);
                    if let (Some(successor_kind), Ok(system_id)) = (successor_kind, subject.parse()) {
                        lifecycle.successors.learn(&self.successor(system_id, successor_kind));
                    }
                }
            }
        }
        lifecycle.demotion = lifecycle.demotion.max(last_ended).max(lifecycle.decided);
        lifecycle.ended.extend(last_ended.map(EndReason::Demotion));
        Ok(lifecycle)
    }

    fn parse_note(&self, name: &str) -> Option<Note> {
        let (ids, word) = name.rsplit_once('.')?;
        let (kind, _) = LINE_NOTES.into_iter().find(|(_, known)| *known == word)?;
        let (cluster, other) = match ids.split_once('.') {
            Some((cluster, other)) => (cluster.parse().ok()?, other),
            None => (self.system_id, ids),
        };
        Some(Note { kind, cluster, other: other.parse().ok()?, directory: self.system_id })
    }

    pub(super) async fn put_note(&self, note: &Note) -> Result<(), RepositoryError> {
        let (_, word) = LINE_NOTES.into_iter().find(|(kind, _)| *kind == note.kind).expect("each kind has a word");
        let cluster = if note.cluster == self.system_id { String::new() } else { format!("{}.", note.cluster) };
        self.create_note(&format!("{cluster}{}.{word}", note.other), ()).await
    }

    /// A successor of which this repository tells.
    pub fn successor(&self, system_id: SystemId, successor_kind: SuccessorKind) -> Successor {
        Successor { system_id, successor_kind, source: format!("the repository {}", self.url()) }
    }

    pub async fn note_successor(
        &self,
        system_id: SystemId,
        successor_kind: SuccessorKind,
    ) -> Result<(), RepositoryError> {
        self.note_successor_of(system_id, successor_kind, None).await
    }

    /// `survivor` is the member from which `recover` makes the successor.
    pub async fn note_successor_of(
        &self,
        system_id: SystemId,
        successor_kind: SuccessorKind,
        survivor: Option<NodeId>,
    ) -> Result<(), RepositoryError> {
        self.create_note(&format!("{system_id}.{}", successor_kind.as_str()), survivor).await
    }

    /// The member from which `recover` makes the cluster with this claim.
    pub async fn survivor_of(&self, claimant: SystemId) -> Result<Option<NodeId>, RepositoryError> {
        Ok(self.read_note(&format!("{claimant}.{}", SuccessorKind::Replaces.as_str())).await?.flatten())
    }

    /// The last cluster in the chain of replacements that begins with `first`, and its own successors.
    pub async fn end_of_chain(&self, first: SystemId) -> Result<(SystemId, Successors), RepositoryError> {
        let mut visited = BTreeSet::from([self.system_id, first]);
        let mut last = first;
        loop {
            let successors = self.of_other(last).lifecycle().await?.successors;
            match successors.replacement() {
                Some(next) if visited.insert(next.system_id) => last = next.system_id,
                Some(_) | None => return Ok((last, successors)),
            }
        }
    }

    /// When `successor` was last seen, as Unix time; `None` if it shows that elsewhere.
    pub async fn last_seen_ms(&self, successor: SystemId) -> Result<Option<i64>, RepositoryError> {
        let other = self.of_other(self.end_of_chain(successor).await?.0);
        if let Some(seen) = other.last_seen(&other.lifecycle().await?).await? {
            return Ok((!seen.has_moved).then_some(seen.time_ms));
        }
        let notes = self.list("fate", None).await?;
        let noted = notes.iter().find(|note| note.name.starts_with(&successor.to_string()));
        let promoted_ms = other.whole_history().await?.last().map(|entry| entry.time_ms);
        Ok(promoted_ms.or(noted.map(|note| note.modified_us / 1_000)))
    }

    /// Makes the claim of a cluster that exists already. Both results are texts for people.
    pub async fn fence(&self, by: SystemId) -> Result<String, String> {
        let old = self.system_id;
        let claiming = async {
            let lifecycle = self.lifecycle().await?;
            if lifecycle.successors.is_dismissed(by) {
                return Ok(Err(format!(
                    "cluster {old} has dismissed cluster {by} with unfence; stop or demote it instead"
                )));
            }
            let archive = self.any_archive().await;
            if by == old || archive.history(None).await?.iter().any(|entry| entry.parent_cluster() == Some(by)) {
                return Ok(Err(format!(
                    "cluster {by} was not made from cluster {old}; check which one is the old cluster"
                )));
            }
            self.note_successor(by, SuccessorKind::Replaces).await?;
            let seen = self.last_seen(&lifecycle).await.unwrap_or_default();
            Ok(Ok(self.effect_of_claim(by, seen.as_ref().map_or(self.url(), |seen| &seen.archive_url))))
        };
        self.impatiently(claiming).await.map_err(|error| error.to_string())?
    }

    pub fn is_at(&self, url: &str) -> bool {
        url.parse::<RepositoryUrl>().is_ok_and(|url| url.to_string() == self.url())
    }

    /// What a claim in this repository means for the cluster, whose `archive_url` is `original`.
    pub(crate) fn effect_of_claim(&self, by: SystemId, original: &str) -> String {
        let old = self.system_id;
        if !self.is_at(original) {
            let advice = not_fenced(old, by, original, self.is_encrypted());
            return format!(
                "the claim fences cluster {old} if {} is another path to its archive_url; otherwise nothing is fenced: {advice}",
                self.url()
            );
        }
        format!(
            "the claim in {original} fences cluster {old}; if that still runs, it accepts writes until it reads the claim, \
             which it tries every {READ_INTERVAL:?}"
        )
    }

    /// The last liveness note of a release before 0.7.0.
    pub(super) fn early_liveness_path(&self, lifecycle: &LifecycleNotes) -> Option<String> {
        lifecycle.seen.map(|number| self.lifecycle_path(&format!("{number}.{SEEN}")))
    }

    /// A cluster moves its archive only while it is not demoted, so an open demotion was taken back by force.
    pub async fn note_move(&self, moved: &LivenessNote, version: ClusterVersion) -> Result<(), RepositoryError> {
        let lifecycle = self.lifecycle().await?;
        if let Some(demotion) = lifecycle.open_demotion() {
            self.decide(demotion, Outcome::Cancelled { time_ms: moved.time_ms }).await?;
        }
        self.note_seen(moved, version).await
    }

    pub async fn note_begun(&self, ending: EndReason) -> Result<(), RepositoryError> {
        self.create_note(&ending.notes().0, ()).await
    }

    pub async fn end_of(&self, ending: EndReason) -> Result<Option<EndNote>, RepositoryError> {
        self.read_note(&ending.notes().1).await
    }

    /// Returns the end that counts. An earlier primary may have recorded one, and no commit lies between the two.
    pub async fn note_end(&self, ending: EndReason, ended: EndNote) -> Result<EndNote, RepositoryError> {
        self.first_note(&ending.notes().1, ended).await
    }

    pub async fn outcome_of(&self, demotion: u64) -> Result<Option<Outcome>, RepositoryError> {
        self.read_note(&format!("{demotion}.{OUTCOME}")).await
    }

    /// Returns `wanted`, unless the demotion has been decided before.
    pub async fn decide(&self, demotion: u64, wanted: Outcome) -> Result<Outcome, RepositoryError> {
        self.first_note(&format!("{demotion}.{OUTCOME}"), wanted).await
    }

    /// Limits requests for which an operator waits.
    pub async fn impatiently<T>(
        &self,
        requests: impl Future<Output = Result<T, RepositoryError>>,
    ) -> Result<T, RepositoryError> {
        tokio::time::timeout(TIMEOUT, requests).await.unwrap_or_else(|_| {
            let reason = format!("no answer within {TIMEOUT:?}").into();
            Err(RepositoryError::Store { action: "use", object: self.url().to_owned(), reason })
        })
    }

    fn lifecycle_path(&self, name: &str) -> String {
        self.path(&format!("fate/{name}"))
    }

    async fn create_note(&self, name: &str, note: impl Serialize) -> Result<(), RepositoryError> {
        self.store.create(&self.lifecycle_path(name), self.sealed(note).await?).await.map(drop)
    }

    /// The content with which `note` can be stored.
    pub(super) async fn sealed(&self, note: impl Serialize) -> Result<Bytes, RepositoryError> {
        // Nobody would read a note below a missing mount, and it would bring back a cluster that was deleted.
        if !self.shows_first_history().await && !self.store.has_cluster_in(&self.system_id.to_string()).await? {
            return Err(RepositoryError::Missing { object: self.store.url_of(&self.system_id.to_string()) });
        }
        Ok(seal(&Stored { format_version: FORMAT_VERSION, note }).into())
    }

    async fn read_note<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>, RepositoryError> {
        self.read_at(&self.lifecycle_path(name)).await
    }

    pub(super) async fn read_at<T: DeserializeOwned>(&self, path: &str) -> Result<Option<T>, RepositoryError> {
        let Some(stored) = self.store.read(path).await? else { return Ok(None) };
        let damaged = |reason| RepositoryError::Damaged { object: self.store.url_of(path), reason };
        unseal(&stored, FORMAT_VERSION).map(|Stored { note, .. }| Some(note)).map_err(damaged)
    }

    async fn first_note<T>(&self, name: &str, note: T) -> Result<T, RepositoryError>
    where
        T: Serialize + DeserializeOwned,
    {
        self.create_note(name, note).await?;
        let missing = || RepositoryError::Missing { object: self.store.url_of(&self.lifecycle_path(name)) };
        self.read_note(name).await?.ok_or_else(missing)
    }
}

/// Says how to fence the cluster `old`, whose `archive_url` is `url`. `new` is zero if the new cluster has no id yet.
pub fn not_fenced(old: SystemId, new: SystemId, url: &str, is_encrypted: bool) -> String {
    let may_run = format!("the old cluster {old} may still run and accept writes");
    if url.is_empty() {
        return format!("{may_run}, and has no archive_url through which to fence it, so make sure that it is stopped");
    }
    let new = if new == SystemId::default() { "ID".to_owned() } else { new.to_string() };
    let key = if is_encrypted { " --archive-key-file FILE" } else { "" };
    format!("{may_run}; unless this is a drill, run: understudy fence {old} --by {new} --in {}{key}", quoted(url))
}

/// Tells `predecessor` and its standbys of the cluster `successor`. The error concerns the repository of the predecessor itself.
pub async fn announce(
    predecessor: &Predecessor,
    successor: SystemId,
    key_file: Option<&Path>,
) -> Result<(), RepositoryError> {
    let Some(successor_kind) = predecessor.successor_kind else { return Ok(()) };
    let mut outcome = Ok(());
    for url in predecessor.repositories.iter().rev() {
        let repository = open(predecessor, url, key_file)?;
        let noting = repository.note_successor_of(successor, successor_kind, predecessor.survivor);
        outcome = repository.impatiently(noting).await;
    }
    outcome
}

/// What the directory of `predecessor` says about `own`. Only a claim that names `own` fences it. The predecessor, if that has
/// dismissed `own`, and other replacements that nobody has fenced are only reported, because only an operator knows which one counts.
pub async fn rivals(
    predecessor: &Predecessor,
    own: SystemId,
    key_file: Option<&Path>,
) -> Result<Vec<Successor>, RepositoryError> {
    let Some(repository) = repository_of_predecessor(predecessor, key_file)? else { return Ok(Vec::new()) };
    let LifecycleNotes { successors, line: notes, .. } = repository.lifecycle().await?;
    let line = Line { notes, ..Line::default() };
    let mut found = Vec::from_iter(line.fences_of(own).into_iter().map(|it| (it, SuccessorKind::Replaces)));

    for sibling in line.fences_of(predecessor.system_id) {
        if sibling == own || !line.fences_of(sibling).is_empty() {
            continue;
        }
        // A server may have no rights to the directory of that cluster.
        let its_notes = repository.of_other(sibling).lifecycle().await.unwrap_or_default();
        if its_notes.successors.replacement().is_none() {
            found.push((sibling, SuccessorKind::Promoted));
        }
    }
    found.extend(successors.is_dismissed(own).then_some((predecessor.system_id, SuccessorKind::Promoted)));
    Ok(found.into_iter().map(|(rival, successor_kind)| repository.successor(rival, successor_kind)).collect())
}

/// The repository that has the claim on `predecessor`; `None` if there is none.
pub fn repository_of_predecessor(
    predecessor: &Predecessor,
    key_file: Option<&Path>,
) -> Result<Option<Repository>, RepositoryError> {
    predecessor.repositories.first().map(|url| open(predecessor, url, key_file)).transpose()
}

fn open(predecessor: &Predecessor, url: &str, key_file: Option<&Path>) -> Result<Repository, RepositoryError> {
    let encryption = Encryption::with_key_file(key_file.filter(|_| predecessor.is_encrypted));
    Repository::open(url, predecessor.system_id, encryption)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use object_store::memory::InMemory;

    use super::*;

    const CANCELLED: Outcome = Outcome::Cancelled { time_ms: 5 };

    async fn repository() -> Repository {
        let repository = Repository::in_store(Arc::new(InMemory::new()), SystemId::new(1));
        repository.store.create(&repository.path("wal/00000001.history"), "[]".into()).await.unwrap();
        repository
    }

    #[tokio::test]
    async fn the_first_outcome_of_each_demotion_stays() {
        let repository = repository().await;
        let promoted = Outcome::Promoted(SystemId::new(2));

        for (number, first, second) in [(9, CANCELLED, promoted), (10, promoted, CANCELLED)] {
            repository.note_begun(EndReason::Demotion(number)).await.unwrap();
            assert_eq!(repository.lifecycle().await.unwrap().open_demotion(), Some(number));
            assert_eq!(repository.decide(number, first).await.unwrap(), first);
            assert_eq!(repository.decide(number, second).await.unwrap(), first);
            assert_eq!(repository.lifecycle().await.unwrap().open_demotion(), None);
        }
    }

    #[tokio::test]
    async fn damage_neither_hides_a_fence_nor_decides_a_demotion() {
        let repository = repository().await;
        for path in [repository.lifecycle_path("0000000000000002.replaces"), repository.lifecycle_path("3.outcome")] {
            repository.store.create(&path, "rotten".into()).await.unwrap();
        }

        assert_eq!(repository.lifecycle().await.unwrap().successors.replacement().unwrap().system_id, SystemId::new(2));
        assert!(matches!(repository.decide(3, CANCELLED).await, Err(RepositoryError::Damaged { .. })));
    }

    #[tokio::test]
    async fn nothing_is_decided_in_a_place_that_lacks_the_cluster() {
        let elsewhere = repository().await.of_other(SystemId::new(7));
        assert!(matches!(elsewhere.decide(3, CANCELLED).await, Err(RepositoryError::Missing { .. })));
    }

    #[tokio::test]
    async fn a_second_replacement_and_a_revived_predecessor_are_rivals_and_a_drill_is_none() {
        let [old, own, drill, second] = [1, 2, 3, 4].map(SystemId::new);
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(dir.path().join(format!("{old}/wal"))).unwrap();
        let repositories = vec![format!("file://{}", dir.path().display())];
        let mut predecessor =
            Predecessor { system_id: old, survivor: None, successor_kind: None, repositories, is_encrypted: false };

        for (cluster, successor_kind, expected) in [
            (own, SuccessorKind::Replaces, vec![]),
            (drill, SuccessorKind::Promoted, vec![]),
            (second, SuccessorKind::Replaces, vec![second]),
            (own, SuccessorKind::Dismissed, vec![second, old]),
        ] {
            predecessor.successor_kind = Some(successor_kind);
            announce(&predecessor, cluster, None).await.unwrap();
            let found = rivals(&predecessor, own, None).await.unwrap();
            assert_eq!(found.iter().map(|rival| rival.system_id).collect::<Vec<_>>(), expected);
            assert!(found.iter().all(|rival| !rival.successor_kind.fences()));
        }

        let repository = repository_of_predecessor(&predecessor, None).unwrap().unwrap();
        repository
            .put_note(&Note { kind: NoteKind::Claim, cluster: own, other: second, directory: old })
            .await
            .unwrap();
        let found = rivals(&predecessor, own, None).await.unwrap();
        assert_eq!(found[0], repository.successor(second, SuccessorKind::Replaces));
        assert_eq!(rivals(&predecessor, second, None).await.unwrap(), []);
    }

    #[tokio::test]
    async fn a_chain_of_replacements_is_followed_to_its_end_and_was_seen_with_its_last_cluster() {
        let first = repository().await;
        for (old, new) in [(2, 3), (3, 4), (4, 2)] {
            let old = first.of_other(SystemId::new(old));
            old.store.create(&old.path("wal/00000001.history"), "[]".into()).await.unwrap();
            old.fence(SystemId::new(new)).await.unwrap();
        }
        assert_eq!(first.end_of_chain(SystemId::new(2)).await.unwrap().0, SystemId::new(4));

        for (has_moved, expected) in [(false, Some(7)), (true, None)] {
            let last = first.of_other(SystemId::new(4));
            let seen = LivenessNote { time_ms: 7, has_moved, ..LivenessNote::default() };
            last.note_seen(&seen, ClusterVersion::NEWEST).await.unwrap();
            assert_eq!(first.last_seen_ms(SystemId::new(2)).await.unwrap(), expected);
        }
    }

    #[tokio::test]
    async fn only_the_claim_of_a_recovery_names_a_member() {
        let repository = repository().await;
        let survivor = Some(NodeId::new(9));
        repository.create_note(&format!("{}.replaces", SystemId::new(2)), ()).await.unwrap();
        repository.note_successor_of(SystemId::new(3), SuccessorKind::Replaces, survivor).await.unwrap();

        assert_eq!(repository.survivor_of(SystemId::new(2)).await.unwrap(), None);
        assert_eq!(repository.survivor_of(SystemId::new(3)).await.unwrap(), survivor);
    }
}
