//! Where a call has spent its time.

use std::cmp::Reverse;
use std::time::Duration;

use tokio::time::Instant;

use super::commits::CommitLog;

/// Reports leave out a shorter stage.
const REPORTED_MIN: Duration = Duration::from_millis(1);

/// What a call waits for. `docs/operate/activity.md` explains each stage.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Stage {
    Admission,
    #[default]
    Run,
    Forward,
    Queue,
    Lock,
    Commit,
    Position,
    Read,
    Send,
    // Reports take the time of these three out of `Commit`.
    Flush,
    Standbys,
    Apply,
}

impl Stage {
    /// In the order of their discriminants.
    const ALL: [Self; 12] = [
        Self::Admission,
        Self::Run,
        Self::Forward,
        Self::Queue,
        Self::Lock,
        Self::Commit,
        Self::Position,
        Self::Read,
        Self::Send,
        Self::Flush,
        Self::Standbys,
        Self::Apply,
    ];

    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Admission => "admission",
            Self::Run => "run",
            Self::Forward => "forward",
            Self::Queue => "queue",
            Self::Lock => "lock",
            Self::Commit => "commit",
            Self::Position => "position",
            Self::Read => "read",
            Self::Send => "send",
            Self::Flush => "flush",
            Self::Standbys => "standbys",
            Self::Apply => "apply",
        }
    }
}

#[derive(Clone, Copy)]
pub(super) struct StageTimes {
    stage: Stage,
    since: Instant,
    spent_us: [u64; Stage::ALL.len()],
    /// The start and the end of the last time in [`Stage::Commit`].
    last_commit: Option<(Instant, Instant)>,
}

impl StageTimes {
    pub fn new(stage: Stage, now: Instant) -> Self {
        Self { stage, since: now, spent_us: [0; Stage::ALL.len()], last_commit: None }
    }

    pub fn change(&mut self, stage: Stage, now: Instant) {
        self.spent_us[self.stage as usize] += u64::try_from(now.duration_since(self.since).as_micros()).unwrap_or(0);
        if self.stage == Stage::Commit {
            self.last_commit = Some((self.since, now));
        }
        self.stage = stage;
        self.since = now;
    }

    /// The longest stage comes first.
    pub fn until(mut self, now: Instant, commits: &CommitLog) -> Vec<(Stage, Duration)> {
        self.change(Stage::Run, now);
        let mut spent = self.spent_us.map(Duration::from_micros);
        for (stage, time) in self.last_commit.into_iter().flat_map(|(began, ended)| commits.divide(began, ended)) {
            spent[stage as usize] += time;
            spent[Stage::Commit as usize] = spent[Stage::Commit as usize].saturating_sub(time);
        }

        let mut stages: Vec<_> = Stage::ALL.into_iter().zip(spent).filter(|(_, time)| *time >= REPORTED_MIN).collect();
        stages.sort_by_key(|(_, time)| Reverse(*time));
        stages
    }
}
