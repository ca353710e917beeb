//! What is known about the old cluster. It is the same for every way to a new one, and reading it changes nothing.

use std::collections::BTreeSet;
use std::fmt::Display;

use understudy_rules::lifecycle::{SuccessorKind, Successors};
use understudy_rules::reads::reading::{Verdict, judge};
use understudy_rules::replacement::line::{Line, NoteKind};
use understudy_rules::replacement::{Findings, Handover, Kind, RestoreMethod};
use understudy_rules::settings::{ArchiveMode, SETTINGS, Settings};
use understudy_rules::state::timeline_history;
use understudy_types::{Position, SystemId, command_for, quoted, unix_ms};

use super::{Claim, Replacement};
use crate::new_cluster::{self, NewCluster};
use crate::reading::node_archives::NodeArchives;
use crate::repository::lifecycle::{EndReason, LifecycleNotes, LivenessNote, Outcome};
use crate::repository::line::describe_rival;
use crate::repository::{BackupManifest, Encryption, Repository, RepositoryError};
use crate::restore::time_text;

/// For so long after a demotion was taken back, a promotion probably belongs to it.
const CANCELLED_RECENTLY_MS: i64 = 10 * 60 * 1_000;

/// What is known without the notes in the repository.
#[derive(Debug, Default)]
pub struct LocalEvidence {
    pub findings: Findings,
    /// Those of which a member has learned.
    pub successors: Successors,
}

#[derive(Debug, Default)]
pub(super) struct Gathered {
    pub findings: Findings,
    /// The id that the new cluster must have: that of the attempt, unless the attempt is void.
    pub new: SystemId,
    pub line: Line,
    pub rivals: BTreeSet<SystemId>,
    /// The `archive_url` of the old cluster; empty if it has none.
    pub original_url: String,
    pub handover: Handover,
    /// The demotion for which the new cluster must compete with `demote --cancel`, and with other standbys.
    pub demotion: Option<u64>,
    /// The settings at the recorded end of the old cluster.
    pub last_settings: Option<Settings>,
    /// The notes that the next step of the old cluster changes, and where they are.
    pub awaited: Option<(Repository, LifecycleNotes)>,
}

/// What the repository in which demotions are decided says about the old cluster.
struct Notes {
    deciding: Repository,
    lifecycle: LifecycleNotes,
    seen: Option<LivenessNote>,
}

impl Replacement {
    /// `data` is the cluster that would be made; `None` until its data is there. What cannot be read is a finding, too.
    pub(super) async fn gather(&mut self, local: LocalEvidence, data: Option<&NewCluster>) -> Gathered {
        let mut gathered = Gathered {
            findings: local.findings,
            new: data.map(|data| data.system_id).unwrap_or_default(),
            line: Line { cluster: self.old, ..Line::default() },
            original_url: data.map(|data| data.settings.archive_url.clone()).unwrap_or_default(),
            ..Gathered::default()
        };
        let read = self.read_notes(&mut gathered).await;
        gathered.findings.extend(read.as_ref().err().map(unknown_lifecycle));
        gathered.line.learn(local.successors.all());
        gathered.find_rivals(self.attempt.filter(|_| !self.request.is_copy()), self.given.as_ref()).await;

        let claim = Claim { old: self.old, new: gathered.new };
        if gathered.line.fences_of(claim.old).contains(&claim.new) && !gathered.original_url.is_empty() {
            self.claim = Some(claim);
        }
        if matches!(&read, Ok(Some(notes)) if notes.lifecycle.answered.contains(&claim.new)) {
            // The old cluster has come back, but only to be fenced by this very attempt.
            gathered.findings.retain(|(kind, _)| *kind != Kind::MajorityAnswers);
        }
        let (Some(given), Ok(Some(notes)), Some(data)) = (&self.given, read, data) else { return gathered };

        if !self.request.is_copy() && !gathered.original_url.is_empty() {
            gathered.handover = if self.claim.is_some() { Handover::Claimed } else { Handover::Unclaimed };
            let read = given.impatiently(gathered.read_handover(&notes, data)).await;
            gathered.findings.extend(read.as_ref().err().map(unknown_lifecycle));
        }
        if let Some(seen) = &notes.seen {
            gathered.compare(self, seen, data);
        }
        if !self.request.has_target && gathered.handover != Handover::Ended {
            gathered.findings.extend(later_commits(given, &notes, data).await);
        }
        gathered
    }

    /// The repository at `url`, the `archive_url` of the old cluster. Demotions are decided there, also for a standby that
    /// follows a mirror. A restore uses only what it was given.
    pub(super) fn original(&self, given: &Repository, url: &str) -> Result<Repository, RepositoryError> {
        if given.is_at(url) {
            return Ok(given.clone());
        }
        if self.request.method == RestoreMethod::Promote && !self.request.is_copy() {
            return Repository::open(url, self.old, Encryption::with_key_file(self.key_file.as_deref()));
        }
        let reason = "it is not the given repository".to_owned().into();
        Err(RepositoryError::Store { action: "use", object: url.to_owned(), reason })
    }

    /// Adds the line, and what the notes say whatever the data is.
    async fn read_notes(&self, gathered: &mut Gathered) -> Result<Option<Notes>, RepositoryError> {
        let Some(given) = &self.given else { return Ok(None) };
        let lifecycle = given.impatiently(given.lifecycle()).await?;
        // A claim counts even if no content can be read, as without the key.
        gathered.line.notes.extend(&lifecycle.line);
        let clusters = given.impatiently(Repository::clusters(given.url())).await.unwrap_or_else(|error| {
            // The credentials may reach only the old cluster.
            gathered.findings.push((Kind::Notice, format!("it is not known whether a newer cluster exists: {error}")));
            Vec::new()
        });
        gathered.line = Box::pin(given.line(&lifecycle, &clusters)).await?;

        let seen = match given.impatiently(given.last_seen(&lifecycle)).await {
            Err(error @ RepositoryError::Damaged { .. }) => {
                gathered
                    .findings
                    .push((Kind::Loss, format!("it is not known when the old cluster was last seen: {error}")));
                None
            }
            read => read?,
        };
        if let Some(seen) = &seen {
            gathered.original_url.clone_from(&seen.archive_url);
            let kind = if seen.archive_url.is_empty() { Kind::Loss } else { Kind::LaterCommits };
            gathered.findings.extend(seen.departure_from(given.url()).map(|why| (kind, why)));
        }

        // A mirror may be behind.
        let mut notes = Notes { deciding: given.clone(), lifecycle, seen };
        if !given.is_at(&gathered.original_url)
            && let Ok(original) = self.original(given, &gathered.original_url)
            && let Ok(newer) =
                original.impatiently(async { original.check_archive().await.and(original.lifecycle().await) }).await
        {
            gathered.line.notes.extend(&newer.line);
            notes = Notes { deciding: original, lifecycle: newer, ..notes };
        }

        let Some(demotion) = notes.lifecycle.demotion else { return Ok(Some(notes)) };
        match given.impatiently(notes.deciding.outcome_of(demotion)).await? {
            Some(Outcome::Promoted(winner)) if Some(winner) != self.attempt || gathered.line.is_void(winner) => {
                gathered.line.learn([&given.successor(winner, SuccessorKind::Replaces)]);
            }
            Some(Outcome::Cancelled { time_ms }) => gathered.findings.extend(cancelled(time_ms)),
            Some(Outcome::Promoted(_)) | None => gathered.demotion = Some(demotion),
        }
        Ok(Some(notes))
    }
}

impl Gathered {
    async fn find_rivals(&mut self, attempt: Option<SystemId>, given: Option<&Repository>) {
        self.new = attempt.filter(|id| !self.line.is_void(*id)).unwrap_or(self.new);
        self.rivals = self.line.rivals();
        self.rivals.remove(&self.new);
        self.findings.extend(self.rivals.iter().map(|id| (Kind::Rival(*id), describe_rival(&self.line, *id))));

        let Some(given) = given else { return };
        for &id in self.line.dismissed().difference(&self.rivals) {
            // A primary turns down the claim of a member that it still hears. No operator has decided that.
            let is_turned_down = !self.line.has(NoteKind::Unfence, self.line.cluster, id)
                && matches!(given.impatiently(given.survivor_of(id)).await, Ok(Some(_)));
            let why = format!("the old cluster has gone on, and has dismissed the earlier attempt {id} to replace it");
            self.findings.extend((!is_turned_down).then_some((Kind::Dismissed(id), why)));
        }
    }

    async fn read_handover(&mut self, notes: &Notes, data: &NewCluster) -> Result<(), RepositoryError> {
        let Notes { deciding, lifecycle, .. } = notes;
        let mut ending = None;
        if let Some(demotion) = self.demotion {
            (self.handover, ending) = (Handover::Demoted, Some(EndReason::Demotion(demotion)));
        } else if lifecycle.answered.contains(&self.new) {
            (self.handover, ending) = (Handover::Answered, Some(EndReason::Claim(self.new)));
        }

        let Some(ending) = ending.filter(|ending| lifecycle.ended.contains(ending)) else {
            self.awaited = Some((deciding.clone(), lifecycle.clone()));
            return Ok(());
        };
        if let Some(ended) = deciding.end_of(ending).await?
            && reach(data, ended.end) == Some(Verdict::Covered)
        {
            self.last_settings = Some(new_cluster::settings(&ended.settings, false));
            self.handover = Handover::Ended;
            if ended.is_partial {
                let why = "the old primary is fenced, but cannot archive without its spare; the new cluster has every commit \
                           that was acknowledged at level on, and may lack those of lower levels";
                self.findings.push((Kind::Unproven, why.to_owned()));
            }
        }
        Ok(())
    }

    /// Notes what the last liveness note of the old cluster proves the new one to lack.
    fn compare(&mut self, replacement: &Replacement, seen: &LivenessNote, data: &NewCluster) {
        let last_seen = format!("the old cluster was last seen at {}", time_text(seen.time_ms.saturating_mul(1_000)));
        if seen.written > data.end.lsn {
            let why = format!("{last_seen}, with WAL up to {} that the new one lacks", seen.written);
            self.findings.push((Kind::Loss, why));
        } else if !replacement.request.is_copy() {
            self.findings.push((Kind::Loss, last_seen));
        }

        // The settings of a survivor, and those at the recorded end, may be the newer ones.
        let is_of_backup = replacement.survivor.is_none() && self.last_settings.is_none();
        let Some(newest) = seen.settings.as_ref().filter(|_| is_of_backup) else { return };
        let newest = new_cluster::settings(newest, data.settings.archive_url.is_empty());
        let changed = SETTINGS.iter().filter(|setting| setting.get(&newest) != setting.get(&data.settings));
        let words: String = changed.map(|it| format!(" {}={}", it.name, quoted(&it.get(&newest)))).collect();
        if !words.is_empty() {
            let set = command_for(self.new, format!("config set{words}"));
            let why = format!("the settings are those of the backup; to get the later ones, run: {set}");
            self.findings.push((Kind::Notice, why));
        }
    }
}

/// What shows that the old cluster had commits after the end of `data`. A source that cannot be read shows nothing.
async fn later_commits(given: &Repository, notes: &Notes, data: &NewCluster) -> Findings {
    let sources = [
        (Kind::Loss, given.impatiently(further_end(notes, data)).await),
        (Kind::Unarchived, given.impatiently(further_backup(given, data)).await),
        (Kind::Unarchived, given.impatiently(Box::pin(further_archive(given, data))).await),
    ];
    let finding = |(kind, read): (Kind, Result<Option<String>, RepositoryError>)| match read {
        Ok(found) => Some((kind, found?)),
        Err(error) => Some((Kind::Loss, format!("it is not known whether the repository has later commits: {error}"))),
    };
    sources.into_iter().filter_map(finding).collect()
}

/// A recorded end was archived, so the repository has lost WAL if the data does not reach it.
async fn further_end(notes: &Notes, data: &NewCluster) -> Result<Option<String>, RepositoryError> {
    let mut furthest = None;
    for &ending in &notes.lifecycle.ended {
        furthest = furthest.max(notes.deciding.end_of(ending).await?.map(|ended| ended.end));
    }
    let end = furthest.filter(|end| matches!(reach(data, *end), Some(Verdict::Wait(_))));
    Ok(end.map(|end| format!("the old cluster has recorded its end at {end}, with WAL that the new one lacks")))
}

/// Backups may go on while no WAL is archived.
async fn further_backup(repository: &Repository, data: &NewCluster) -> Result<Option<String>, RepositoryError> {
    let backups = repository.manifests().await?.readable;
    let further = backups.iter().filter(|it| it.at.timeline >= data.end.timeline && it.at.lsn > data.end.lsn);
    let Some(BackupManifest { id, at, .. }) = further.max_by_key(|backup| backup.at) else { return Ok(None) };
    Ok(Some(format!("backup {id} has WAL up to {at} that the new cluster lacks; a new restore has it")))
}

/// With `archive_mode=always`, the data may come from the archive of a node that was behind.
async fn further_archive(repository: &Repository, data: &NewCluster) -> Result<Option<String>, RepositoryError> {
    if data.settings.archive_mode != ArchiveMode::Always {
        return Ok(None);
    }

    let archives = NodeArchives::compare(repository, &data.history, data.segment_size, data.end.lsn).await;
    let Some(further) = archives.beyond(data.end.lsn) else { return archives.unread.map_or(Ok(None), Err) };
    let (lsn, option) = (further.lsn, further.option());
    Ok(Some(format!("an archive has WAL up to {lsn} that the new cluster lacks; a new restore {option} has it")))
}

/// Whether `data` contains the commits up to `end`.
fn reach(data: &NewCluster, end: Position) -> Option<Verdict> {
    Some(judge(&timeline_history(&data.history).ok()?, data.end, end))
}

/// The finding about a repository whose notes cannot be read.
pub fn unknown_lifecycle(why: &impl Display) -> (Kind, String) {
    (Kind::Unknown, format!("it is not known what has become of the old cluster: {why}"))
}

fn cancelled(time_ms: i64) -> Option<(Kind, String)> {
    let time = time_text(time_ms.saturating_mul(1_000));
    let why = format!("the demotion was taken back at {time}, so the cluster accepts writes again");
    (unix_ms().saturating_sub(time_ms) < CANCELLED_RECENTLY_MS).then_some((Kind::LaterCommits, why))
}
