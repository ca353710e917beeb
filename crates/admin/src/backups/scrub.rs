//! The primary looks after the repository: it checks it, stores again what it still has, and reports what can be restored.
//!
//! Lists cost money, so it looks only after a change, once an hour, and every `verify_interval`, when it also reads a share.

use std::cmp::Ordering;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use understudy_api::convert::{millis, timestamp_from_micros};
use understudy_api::v1;
use understudy_backup::archive::WalSource;
use understudy_backup::base_backup::expire::recency;
use understudy_backup::base_backup::scrub::Scrubber;
use understudy_backup::problem::Problem;
use understudy_backup::reading::survey::{Span, survey};
use understudy_backup::repository::checks::Notes;
use understudy_backup::repository::poll::Poll;
use understudy_backup::repository::{BackupManifest, Repository, RepositoryError};
use understudy_engine::{Clock, SystemClock};
use understudy_member::facts;
use understudy_member::view::NodeView;
use understudy_rules::retention::archive::WalRange;
use understudy_rules::settings::{ArchiveMode, Settings};
use understudy_rules::state::{ClusterState, HistoryEntry};
use understudy_types::text::cut;
use understudy_types::{Generation, TimelineId, WatchExt};

use super::archives_with_ends;
use super::list::span;

const LOOK_INTERVAL: Duration = Duration::from_secs(3_600);
/// How often a bucket is searched for changes that no member has made.
const LIST_INTERVAL: Duration = Duration::from_secs(600);
/// After a failure, which may have been that of one request.
const RETRY_INTERVAL: Duration = Duration::from_secs(300);
/// How often the view is compared, which needs no request.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Every heartbeat of the primary carries the problem.
const PROBLEM_CHARS_MAX: usize = 400;

pub(super) struct ScrubTask {
    facts: watch::Sender<v1::MemberStatus>,
    last: Option<RepositoryScan>,
    poll: Poll,
    /// The Unix time of the last check, even if that could not be recorded; `None` without a backup.
    checked_us: Option<i64>,
    /// The last check could not be recorded. Only that is repeated, because reading the share costs more.
    is_record_due: bool,
    newest: NewestBackup,
}

/// No expiry removes the newest backup, so its manifest was lost if the newest one is now an older one.
#[derive(Default)]
struct NewestBackup {
    /// In the order of an expiry. An id proves nothing, because a clock may have been wrong.
    seen: Option<BackupManifest>,
    /// The name of a newer manifest that has disappeared.
    lost: Option<String>,
}

impl NewestBackup {
    /// `names` are those of all manifests, including the unreadable ones.
    fn note(&mut self, names: &[String], backups: &[BackupManifest], history: &[HistoryEntry]) {
        let newest = backups.iter().max_by_key(|backup| recency(backup, history));
        let now = newest.map(|backup| recency(backup, history));
        let before = self.seen.as_ref().map(|backup| recency(backup, history));
        match now.cmp(&before) {
            Ordering::Equal => return,
            Ordering::Greater => self.lost = None,
            Ordering::Less => {
                let name = self.seen.as_ref().map(BackupManifest::file_name);
                if name.as_ref().is_some_and(|name| names.contains(name)) {
                    return;
                }
                self.lost = name;
            }
        }
        self.seen = newest.cloned();
    }
}

struct RepositoryScan {
    valid_until: Instant,
    news: KnownChanges,
    /// The names of the manifests, and the notes.
    listed: (Vec<String>, Notes),
    need_of_backup: Option<String>,
    /// What is archived from now on can be restored, too.
    is_open_ended: bool,
}

/// What the cluster itself knows of changes to the repository.
#[derive(PartialEq, Eq)]
pub(super) struct KnownChanges {
    uses: Vec<u64>,
    suspects: Option<Generation>,
    timeline: TimelineId,
    mode: ArchiveMode,
    gap: Option<WalRange>,
}

impl KnownChanges {
    pub fn of(view: &NodeView) -> Self {
        let uses = view.nodes.values().map(|seen| facts::of(&seen.report).repository_uses).collect();
        let state = &view.cluster;
        Self {
            uses,
            suspects: state.suspect_backups.revision(),
            timeline: state.timeline(),
            mode: state.settings.archive_mode,
            gap: view.archive.as_ref().and_then(|(_, archiver)| archiver.progress?.gap),
        }
    }
}

/// Whether a primary with these facts has found an intact repository without a backup.
pub(super) fn reports_no_backup(facts: &v1::MemberStatus) -> bool {
    facts.repository.as_ref().is_some_and(|health| health.restorable_from.is_none() && !health.failing)
}

impl ScrubTask {
    pub fn new(facts: watch::Sender<v1::MemberStatus>) -> Self {
        Self {
            facts,
            last: None,
            poll: Poll::default(),
            checked_us: None,
            is_record_due: false,
            newest: NewestBackup::default(),
        }
    }

    /// Called when this node is no longer the primary, or has another repository.
    pub fn forget(&mut self) {
        *self = Self::new(self.facts.clone());
        self.facts.send_if_modified(|facts| facts.repository.take().is_some());
    }

    /// Stops reporting that there is no backup, until the next look has ended.
    pub fn expect_backup(&self) {
        self.facts.send_if_modified(|facts| reports_no_backup(facts) && facts.repository.take().is_some());
    }

    /// Why only a new backup makes the latest commits restorable again.
    pub fn need_of_backup(&self) -> Option<&str> {
        self.last.as_ref()?.need_of_backup.as_deref()
    }

    /// Returns when there are other `news`. Until then, the reported span follows the archive.
    pub async fn wait(&self, views: watch::Receiver<Arc<NodeView>>, news: KnownChanges) {
        while KnownChanges::of(&views.get()) == news {
            let archived_us =
                views.with(|view| view.archive.as_ref().map_or(0, |(_, archiver)| archiver.last_record_us));
            if self.last.as_ref().is_some_and(|last| last.is_open_ended) {
                // More commits with the time of the last record may follow it.
                self.extend_span(archived_us - 1);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    fn extend_span(&self, until_us: i64) {
        self.facts.send_if_modified(|facts| {
            let Some(health) = &mut facts.repository else { return false };
            let is_later = health.restorable_until.is_some_and(|until| millis(until) < until_us / 1_000);
            if is_later {
                health.restorable_until = Some(timestamp_from_micros(until_us));
            }
            is_later
        });
    }

    /// Nothing is known about a repository that cannot be examined, or that a restore would refuse.
    pub fn fail(&mut self, error: &RepositoryError) {
        self.last = None;
        self.facts.send_modify(|facts| {
            let check_time = facts.repository.as_ref().and_then(|health| health.check_time);
            let problem = cut(&error.to_string(), PROBLEM_CHARS_MAX);
            let cause = cut(&error.problem().cause.unwrap_or_default(), PROBLEM_CHARS_MAX);
            facts.repository =
                Some(v1::RepositoryHealth { check_time, problem, cause, failing: true, ..Default::default() });
        });
    }

    /// A majority must just have confirmed this primary, and the repository must hold no other history. `wal` is `None` while the
    /// data is not open.
    pub async fn look(
        &mut self,
        view: &NodeView,
        repository: &Repository,
        wal: Option<WalSource>,
    ) -> Result<(), RepositoryError> {
        let settings = &view.cluster.settings;
        let news = KnownChanges::of(view);
        let is_valid = |last: &RepositoryScan| last.news == news && Instant::now() < last.valid_until;
        let is_reported = self.facts.with(|facts| facts.repository.is_some());
        let is_quiet = is_reported && self.last.as_ref().is_some_and(is_valid) && !self.is_check_due(settings);
        if !self.poll.is_due(repository, &[], LIST_INTERVAL).await && is_quiet {
            return Ok(());
        }

        // The archiver goes on with the key that it has in memory.
        if repository.is_encrypted() {
            repository.check_key().await?;
        }

        let listed = (repository.manifest_names().await?, repository.notes().await?);
        if is_quiet && self.last.as_ref().is_some_and(|last| last.listed == listed) {
            return Ok(());
        }
        if listed.0.iter().any(|name| self.last.as_ref().is_none_or(|last| !last.listed.0.contains(name))) {
            self.expect_backup();
        }

        let archives = archives_with_ends(view);
        repository.mend_key().await?;
        repository.note_suspects(&view.cluster.suspect_backups).await?;
        for (archive, _) in &archives {
            // An archive that has not begun is left to its archiver.
            if archive.check_archive().await.is_ok() {
                archive.mend_history(&view.cluster.history).await?;
            }
        }

        let mut scrubber = Scrubber::open(repository, &archives).await?;
        self.newest.note(&listed.0, &scrubber.index.backups, &view.cluster.history);
        let recorded_us = scrubber.last_check.as_ref().map_or(0, |check| check.time_us);
        // The check before a backup reads only a few segments, so it does not postpone this one.
        self.checked_us = (!scrubber.index.backups.is_empty())
            .then(|| self.checked_us.unwrap_or(recorded_us.min(SystemClock.now_us())));
        let mut outcome = if self.is_check_due(settings) {
            self.checked_us = Some(SystemClock.now_us());
            scrubber.read_share(settings.backup_check_size_bytes).await
        } else if self.is_record_due {
            scrubber.read_share(0).await
        } else {
            scrubber.retry_unread().await
        };
        self.is_record_due = outcome.is_err();
        if let Some(wal) = wal {
            outcome = outcome.and(scrubber.mend_wal(&wal).await);
        }

        let (health, need_of_backup) = self.assess(repository, &scrubber, &view.cluster, outcome.err()).await;
        let is_settled = !health.failing && scrubber.index.unreadable.is_empty();
        self.last = Some(RepositoryScan {
            valid_until: Instant::now() + if is_settled { LOOK_INTERVAL } else { RETRY_INTERVAL },
            news,
            listed,
            is_open_ended: health.restorable_until.is_some() && need_of_backup.is_none(),
            need_of_backup,
        });
        self.facts.send_modify(|facts| facts.repository = Some(health));
        Ok(())
    }

    fn is_check_due(&self, settings: &Settings) -> bool {
        let since_ms = self.checked_us.map(|checked_us| SystemClock.now_us().abs_diff(checked_us) / 1_000);
        settings.verify_interval_ms > 0 && since_ms >= Some(settings.verify_interval_ms)
    }

    /// Also returns the need of a backup. `error` has kept the check or a repair from its end.
    async fn assess(
        &self,
        repository: &Repository,
        scrubber: &Scrubber,
        state: &ClusterState,
        error: Option<RepositoryError>,
    ) -> (v1::RepositoryHealth, Option<String>) {
        let (newest, unknown) = match survey(&scrubber.index, Duration::ZERO).await {
            Ok(found) => (newest_span(found.spans), None),
            Err(error) => (None, Some(error.without_advice())),
        };
        let ended = newest.as_ref().map(|span| span.problem.clone()).filter(|problem| !problem.is_empty());
        let lost = self
            .newest
            .lost
            .as_ref()
            .map(|name| format!("the manifest {name} has disappeared from {}", repository.url()));
        // A restore looks for the WAL where the newest backup says.
        let mode =
            scrubber.index.backups.iter().max_by_key(|backup| backup.at).map(|backup| backup.settings.archive_mode);
        let moved = mode
            .filter(|mode| *mode != state.settings.archive_mode)
            .map(|mode| format!("it was made with archive_mode={}", mode.as_str()));
        let need_of_backup = lost.or(scrubber.index.need_of_backup(&state.history)).or(ended).or(moved);

        let unread = scrubber.last_check.as_ref().and_then(|check| check.unread.values().next().cloned());
        let failure = need_of_backup.clone().or(unknown).or(unread).map(Problem::from).or(error.map(Problem::from));
        let failing = failure.is_some();
        let problem = failure.unwrap_or_else(|| scrubber.index.problems().next().unwrap_or_default().into());

        let health = v1::RepositoryHealth {
            restorable_from: newest.as_ref().and_then(|span| span.from_time),
            restorable_until: newest.and_then(|span| span.until_time),
            check_time: scrubber.last_check.as_ref().map(|check| timestamp_from_micros(check.time_us)),
            read_since: scrubber.seen_since_us().map(timestamp_from_micros),
            problems: scrubber.index.problems().count() as u64,
            failing,
            problem: cut(&problem.text, PROBLEM_CHARS_MAX),
            cause: cut(&problem.cause.unwrap_or_default(), PROBLEM_CHARS_MAX),
        };
        (health, need_of_backup)
    }
}

/// A backup that is ahead of the archive has a span of its own, which an earlier span without a problem is about to reach.
fn newest_span(mut spans: Vec<Span>) -> Option<v1::RestorableSpan> {
    while let [.., earlier, last] = &spans[..]
        && earlier.problem.is_none()
        && last.problem.is_none()
    {
        spans.pop();
    }
    spans.pop().map(span)
}
