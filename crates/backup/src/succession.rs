//! Gathers the evidence for [`decide`] in the repository of the old cluster, and carries the verdict out there (INV-REPLACED).

use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::time::Instant;
use understudy_rules::fate::Standing;
use understudy_rules::reads::reading::{self, judge};
use understudy_rules::settings::SETTINGS;
use understudy_rules::state::timeline_history;
use understudy_rules::succession::{Evidence, Handover, Intent, Kind, Order, Verdict, Way, decide};
use understudy_types::text::with_causes;
use understudy_types::{SystemId, command_for, quoted, unix_ms};

use crate::follow::source::{Source, replaced_by};
use crate::new_cluster::{self, NewCluster};
use crate::repository::fate::{Ending, Outcome, Seen, announce, not_fenced};
use crate::repository::{Encryption, Repository, RepositoryError};
use crate::restore::journal::{Journal, write_journal};
use crate::restore::{RestoreError, time_text};

/// The pause between two steps.
pub const STEP_INTERVAL: Duration = Duration::from_millis(500);
/// For so long after a demotion was taken back, a promotion probably belongs to it.
const CANCELLED_RECENTLY_MS: i64 = 10 * 60 * 1_000;

type Findings = Vec<(Kind, String)>;

#[derive(Debug, Clone)]
pub struct Settled {
    pub cluster: NewCluster,
    /// The old cluster stays out, and the new one has all its commits.
    pub is_complete: bool,
    pub warnings: Findings,
}

/// One attempt to make a new cluster.
#[derive(Debug)]
pub struct Succession {
    order: Order,
    /// The repository that the operator has named.
    given: Repository,
    key_file: Option<PathBuf>,
    /// The `archive_url` of the old cluster; empty if it has none.
    original_url: String,
    since: Instant,
    handover: Handover,
    has_claimed: bool,
    /// The new cluster of the last step.
    claimant: SystemId,
    /// The demotion for which the new cluster must compete with `demote --cancel`, and with other standbys.
    demotion: Option<u64>,
    /// Why it could not compete.
    revocable: Option<String>,
}

impl Succession {
    pub(crate) fn new(order: Order, given: Repository, key_file: Option<PathBuf>) -> Self {
        let (original_url, handover, has_claimed, claimant, demotion, revocable) = Default::default();
        let since = Instant::now();
        Self { order, given, key_file, original_url, since, handover, has_claimed, claimant, demotion, revocable }
    }

    /// Whether the old cluster may be fenced already.
    pub fn has_claimed(&self) -> bool {
        self.has_claimed
    }

    /// After a claim, a failure may leave no cluster that accepts writes, so it names the way back.
    pub(crate) fn explain(&self, error: RestoreError) -> RestoreError {
        if !self.has_claimed || matches!(error, RestoreError::Refused(_)) {
            return error;
        }
        self.stays_fenced(&with_causes(&error))
    }

    fn stays_fenced(&self, why: &str) -> RestoreError {
        let unfence = command_for(self.given.system_id(), format!("unfence {}", self.claimant));
        RestoreError::Refused(format!(
            "{why}; the old cluster stays fenced, so repeat this, or give up with: {unfence}"
        ))
    }

    pub(crate) fn expects_wal(&self) -> bool {
        matches!(self.handover, Handover::Answered | Handover::Demoted)
    }

    /// The warnings for data that becomes no cluster now. Writes nothing.
    pub(crate) async fn preview(mut self, cluster: &NewCluster) -> Vec<String> {
        let mut cluster = NewCluster { system_id: SystemId::default(), ..cluster.clone() };
        let findings = self.gather(&mut cluster, None).await;
        let Verdict::GoOn { standing, warnings, .. } = decide(self.order, Evidence { findings, ..Evidence::default() })
        else {
            unreachable!("only a handover holds a restore up");
        };
        let fence = standing.map(|_| self.given.effect_of_claim(cluster.system_id, &self.original_url));
        warnings.into_iter().map(|(_, text)| text).chain(fence.map(|it| format!("without --dry-run, {it}"))).collect()
    }

    /// After `None`, the caller replays what has arrived, and repeats the step. After a success, it must create the cluster.
    pub(crate) async fn step(
        &mut self,
        mut cluster: NewCluster,
        mut findings: Findings,
        journal: &mut Journal,
        data_dir: &Path,
    ) -> Result<Option<Settled>, RestoreError> {
        let is_copy = self.order.intent == Some(Intent::Copy);
        findings.extend(self.gather(&mut cluster, journal.promoted_as.filter(|_| !is_copy)).await);
        let new = cluster.system_id;
        let old = cluster.old_system_id;
        self.claimant = new;
        if self.has_claimed && journal.promoted_as != Some(new) {
            return Err(RestoreError::Refused(format!("an operator has lifted the fence of cluster {old} meanwhile")));
        }

        let verdict = decide(self.order, Evidence { findings, handover: self.handover, waited: self.since.elapsed() });
        if matches!(verdict, Verdict::Ask | Verdict::GoOn { standing: Some(_), .. }) {
            journal.promoted_as = Some(new);
            write_journal(data_dir, journal)?;
        }
        match verdict {
            Verdict::Refuse(why) if self.has_claimed => Err(self.stays_fenced(&why)),
            Verdict::Refuse(why) => Err(RestoreError::Refused(why)),
            Verdict::Wait => Ok(None),
            Verdict::Ask => {
                // A failure is tried again, and reported in the end.
                if self.given.impatiently(self.given.note_successor(new, Standing::Replaces)).await.is_ok() {
                    (self.has_claimed, self.handover, self.since) = (true, Handover::Asked, Instant::now());
                }
                Ok(None)
            }
            Verdict::GoOn { standing, is_complete, warnings } => {
                if !self.compete(new).await {
                    return Ok(None);
                }
                self.has_claimed |= standing == Some(Standing::Replaces);
                Ok(Some(self.tell(standing, Settled { cluster, is_complete, warnings }).await))
            }
        }
    }

    /// Returns false if the verdict is outdated.
    async fn compete(&mut self, new: SystemId) -> bool {
        let may_decide = self.handover == Handover::Ended || self.given.is_at(&self.original_url);
        let Some(demotion) = self.demotion.filter(|_| may_decide && self.revocable.is_none()) else { return true };
        let deciding = async { self.original()?.decide(demotion, Outcome::Promoted(new)).await };
        let winner = self.given.impatiently(deciding).await;
        let unsure = "it is not certain that nothing is lost, because the demotion can still be taken back";
        self.revocable = winner.as_ref().err().map(|error| format!("{unsure}: {error}"));
        winner.is_ok_and(|winner| winner == Outcome::Promoted(new))
    }

    async fn tell(&self, standing: Option<Standing>, mut settled: Settled) -> Settled {
        let NewCluster { system_id: new, old_system_id: old, .. } = settled.cluster;
        if self.order.intent == Some(Intent::Copy) {
            return Settled { cluster: settled.cluster.succeeding(None, "", ""), ..settled };
        }

        // A fence goes only where the operator points, unless the old cluster has demoted itself for it.
        let fences = standing.is_some_and(Standing::fences);
        let is_claim = fences && !(settled.is_complete && self.demotion.is_some()) && !self.original_url.is_empty();
        let first = if is_claim { self.given.url() } else { &self.original_url };
        let mut effect = match is_claim {
            true => self.given.effect_of_claim(new, &self.original_url),
            false => not_fenced(old, new, &self.original_url, self.given.is_encrypted()),
        };
        if standing.is_some() {
            settled.cluster = settled.cluster.succeeding(standing, first, self.given.url());
        }
        if let Some(predecessor) = &settled.cluster.predecessor
            && let Err(error) = announce(predecessor, new, self.key_file.as_deref()).await
        {
            effect =
                format!("the old cluster was not told, but the new one keeps trying: {error}; after that, {effect}");
        }
        settled.warnings.extend((!settled.is_complete).then_some((Kind::Notice, effect)));
        settled
    }

    /// Demotions are decided there, also for a standby that follows a mirror. A restore uses only what it was given.
    fn original(&self) -> Result<Repository, RepositoryError> {
        if self.given.is_at(&self.original_url) {
            return Ok(self.given.clone());
        }
        if self.order.way != Way::Promote || !self.order.takes_over() {
            let reason = "it is not the given repository".to_owned();
            return Err(RepositoryError::Store { action: "use", object: self.original_url.clone(), reason });
        }
        Repository::open(
            &self.original_url,
            self.given.system_id(),
            Encryption::with_key_file(self.key_file.as_deref()),
        )
    }

    /// Gives `cluster` the id of an `earlier` attempt, unless that is dismissed, and the settings at the end of the old cluster.
    async fn gather(&mut self, cluster: &mut NewCluster, earlier: Option<SystemId>) -> Findings {
        let unknown = |error| (Kind::Outdated, format!("it is not known what has become of the old cluster: {error}"));
        let mut findings = Findings::from_iter(self.revocable.clone().map(|why| (Kind::Revocable, why)));
        let read = Source::read(&self.given).await;
        let is_read = read.is_ok();
        let Source { mut fate, seen } = read.map_err(|error| findings.push(unknown(error))).unwrap_or_default();
        self.original_url.clone_from(seen.as_ref().map_or(&cluster.settings.archive_url, |seen| &seen.archive_url));

        // A mirror may be behind.
        let mut deciding = self.given.clone();
        if !self.given.is_at(&self.original_url)
            && let Ok(original) = self.original()
            && let Ok(newer) =
                original.impatiently(async { original.check_archive().await.and(original.fate().await) }).await
        {
            newer.successors.all().for_each(|successor| _ = fate.successors.learn(successor));
            fate.demotion = newer.demotion;
            deciding = original;
        }

        cluster.system_id = earlier.filter(|id| !fate.successors.is_dismissed(*id)).unwrap_or(cluster.system_id);
        let new = cluster.system_id;
        self.has_claimed |= fate.successors.standing_of(new) == Some(Standing::Replaces);
        let mut rival =
            fate.successors.all().find(|it| it.standing.fences() && it.system_id != new).map(|it| it.system_id);

        let given = self.given.clone();
        let examining = async {
            if is_read && self.order.takes_over() && !self.original_url.is_empty() {
                self.demotion = None;
                if let Some(demotion) = fate.demotion {
                    match deciding.outcome_of(demotion).await? {
                        Some(Outcome::Promoted(other)) if fate.successors.is_dismissed(other) => {}
                        Some(Outcome::Promoted(other)) if other != new => rival = Some(other),
                        Some(Outcome::Cancelled { time_ms }) => findings.extend(cancelled(time_ms)),
                        Some(Outcome::Promoted(_)) | None => self.demotion = Some(demotion),
                    }
                }
                self.follow_handover(&deciding, fate.answered.contains(&new), cluster).await?;
            }
            if let Some(rival) = rival {
                let last = deciding.end_of_chain(rival).await.map_or(rival, |(last, _)| last);
                let has_run = deciding.of_other(last).check_archive().await.is_ok();
                findings.push((if has_run { Kind::Replaced } else { Kind::Outdated }, replaced_by(last)));
            }
            Ok(())
        };
        if let Err(error) = given.impatiently(examining).await {
            findings.push(unknown(error));
        }

        findings.extend(seen.iter().flat_map(|seen| self.compare(seen, cluster)));
        findings
    }

    async fn follow_handover(
        &mut self,
        deciding: &Repository,
        is_answered: bool,
        cluster: &mut NewCluster,
    ) -> Result<(), RepositoryError> {
        self.handover = match self.demotion {
            Some(_) => Handover::Demoted,
            None if is_answered => Handover::Answered,
            None if self.has_claimed => Handover::Asked,
            None => Handover::Unasked,
        };
        let ending = self.demotion.map_or(Ending::Claim(cluster.system_id), Ending::Demotion);
        if self.expects_wal()
            && let Some(ended) = deciding.end_of(ending).await?
            && let Ok(history) = timeline_history(&cluster.history)
            && judge(&history, cluster.end, ended.end) == reading::Verdict::Covered
        {
            cluster.settings = new_cluster::settings(&ended.settings, false);
            self.handover = Handover::Ended;
        }
        Ok(())
    }

    /// What the last sign of life of the old cluster proves the new one to lack.
    fn compare(&self, seen: &Seen, cluster: &NewCluster) -> Findings {
        let mut findings = Findings::from_iter(seen.departure_from(self.given.url()).map(|why| (Kind::Outdated, why)));

        let last_seen = format!("the old cluster was last seen at {}", time_text(seen.time_ms.saturating_mul(1_000)));
        if seen.written > cluster.end.lsn {
            findings
                .push((Kind::LastSeen, format!("{last_seen}, with WAL up to {} that the new one lacks", seen.written)));
        } else if self.order.takes_over() {
            findings.push((Kind::LastSeen, last_seen));
        }

        let newest = seen.settings.as_ref().filter(|_| self.handover != Handover::Ended).unwrap_or(&cluster.settings);
        let newest = new_cluster::settings(newest, cluster.settings.archive_url.is_empty());
        let changed = SETTINGS.iter().filter(|setting| setting.get(&newest) != setting.get(&cluster.settings));
        let words: String = changed.map(|it| format!(" {}={}", it.name, quoted(&it.get(&newest)))).collect();
        if !words.is_empty() {
            let set = command_for(cluster.system_id, format!("config set{words}"));
            findings.push((
                Kind::Notice,
                format!("the settings are those of the backup; to get the later ones, run: {set}"),
            ));
        }
        findings
    }
}

fn cancelled(time_ms: i64) -> Option<(Kind, String)> {
    let time = time_text(time_ms.saturating_mul(1_000));
    let why = format!("the demotion was taken back at {time}, so the cluster accepts writes again");
    (unix_ms().saturating_sub(time_ms) < CANCELLED_RECENTLY_MS).then_some((Kind::Outdated, why))
}
