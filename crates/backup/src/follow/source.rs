//! What the lifecycle notes of a cluster mean for those who take its data from the repository.

use std::time::Duration;

use tokio::time::Instant;
use understudy_rules::replacement::line::Line;
use understudy_types::{Lsn, SystemId, command_for, millis};

use crate::repository::lifecycle::{LifecycleNotes, LivenessNote, SEEN_INTERVAL};
use crate::repository::line::describe_rival;
use crate::repository::{Repository, RepositoryError};
use crate::restore::time_text;

/// A cluster without a liveness note for this long counts as gone.
const SILENCE_MAX: Duration = SEEN_INTERVAL.saturating_mul(5);
/// How long after `archive_timeout` a standby may still lack a commit.
const DELAY_MAX: Duration = Duration::from_secs(120);
const NOTHING_MORE: &str = "this standby can get nothing more";

#[derive(Debug, Clone, Default)]
pub struct Source {
    pub lifecycle: LifecycleNotes,
    /// `None` before cluster version 10.
    pub seen: Option<LivenessNote>,
    /// Who has fenced the cluster, and what to do.
    fenced: Option<String>,
}

impl Source {
    /// `own` is the id under which the standby itself may have made a claim.
    pub async fn read(repository: &Repository, own: Option<SystemId>) -> Result<Self, RepositoryError> {
        let reading = async {
            let lifecycle = repository.lifecycle().await?;
            let seen = match repository.last_seen(&lifecycle).await {
                Err(RepositoryError::Damaged { .. }) => None,
                read => read?,
            };
            Ok((lifecycle, seen))
        };
        let (lifecycle, seen) = repository.impatiently(reading).await?;

        let rival = lifecycle.successors.all().find(|it| it.successor_kind.fences() && Some(it.system_id) != own);
        let fenced = match rival {
            Some(rival) => Some(format!("{NOTHING_MORE}: {}", describe_rival(&Line::default(), rival.system_id))),
            None => lifecycle.successors.replacement().map(|_| {
                let promote = command_for(repository.system_id(), "promote --replace");
                format!("the promotion of this standby has fenced the followed cluster, but has not ended; repeat: {promote}")
            }),
        };
        Ok(Self { lifecycle, seen, fenced })
    }

    /// Why the repository at `url` will never get later commits.
    fn end(&self, url: &str) -> Option<String> {
        let departure = || self.seen.as_ref()?.departure_from(url).map(|why| format!("{NOTHING_MORE}: {why}"));
        self.fenced.clone().or_else(departure)
    }
}

/// Tells when a standby falls behind, or can get nothing more.
#[derive(Debug, Default)]
pub struct SourceWatch {
    /// The oldest liveness note whose commits the standby lacks, and when the standby read it.
    awaited: Option<(LivenessNote, Instant)>,
}

impl SourceWatch {
    /// The standby follows the repository at `url`, and has its WAL up to `end`. `now_ms` is Unix time.
    pub fn problem(&mut self, source: &Source, url: &str, end: Lsn, now_ms: i64) -> Option<String> {
        if let Some(why) = source.end(url) {
            return Some(why);
        }

        let seen = source.seen.as_ref()?;
        let time = |seen: &LivenessNote| time_text(seen.time_ms.saturating_mul(1_000));
        // A failover in mode `async` may have taken the awaited commits back.
        self.awaited.take_if(|(awaited, _)| awaited.written.min(seen.written) <= end);
        if seen.written > end && seen.archive_timeout_ms > 0 {
            let (awaited, since) = self.awaited.get_or_insert_with(|| (seen.clone(), Instant::now()));
            if since.elapsed() > DELAY_MAX.saturating_add(Duration::from_millis(seen.archive_timeout_ms)) {
                return Some(format!("this standby is behind: it lacks commits from before {}", time(awaited)));
            }
        }

        if source.lifecycle.open_demotion().is_some() {
            return Some("the followed cluster is demoted, and waits for the promotion of a standby".to_owned());
        }
        let is_silent = now_ms > seen.time_ms.saturating_add_unsigned(millis(SILENCE_MAX));
        is_silent
            .then(|| format!("the followed cluster was last seen at {}: it is down, or cannot archive", time(seen)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const URL: &str = "s3://first";

    fn seen(written: u64) -> LivenessNote {
        let archive_url = URL.to_owned();
        LivenessNote {
            time_ms: 0,
            written: Lsn::new(written),
            archive_timeout_ms: 60_000,
            archive_url,
            ..LivenessNote::default()
        }
    }

    fn source(seen: LivenessNote) -> Source {
        Source { seen: Some(seen), ..Source::default() }
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_standby_that_stays_behind_is_reported() {
        let mut following = SourceWatch::default();
        let mut stuck = SourceWatch::default();
        for minute in 1..10 {
            let source = source(seen(minute * 100));
            assert_eq!(following.problem(&source, URL, Lsn::new(minute * 100 - 50), 0), None);
            assert_eq!(stuck.problem(&source, URL, Lsn::new(50), 0).is_some(), minute > 4, "minute {minute}");
            tokio::time::advance(SEEN_INTERVAL).await;
        }
    }

    #[test]
    fn silence_is_reported_only_of_a_cluster_that_writes_liveness_notes() {
        let problem = |source: &Source, now_ms| SourceWatch::default().problem(source, URL, Lsn::new(1), now_ms);
        assert_eq!(problem(&source(seen(1)), 300_000), None);
        assert!(problem(&source(seen(1)), 300_001).unwrap().contains("last seen at 1970"));
        assert_eq!(problem(&Source::default(), i64::MAX), None);
    }

    #[test]
    fn a_move_concerns_only_the_old_place() {
        let moved = source(LivenessNote { archive_url: "s3://second".to_owned(), has_moved: true, ..seen(1) });
        assert!(moved.end(URL).unwrap().contains("s3://second"));
        assert_eq!(moved.end("s3://second"), None);
    }
}
