//! When the primary makes a backup by itself.
//!
//! The schedule is a cron expression in UTC. A backup is due when none has started since the last time that the expression
//! names. The state is therefore in the repository alone: a new primary continues, and a time that was missed is made up
//! for once.

use std::str::FromStr;

use chrono::{DateTime, Utc};
use croner::Cron;
use croner::errors::CronError;

#[derive(Debug, Clone)]
pub struct Schedule(Cron);

impl FromStr for Schedule {
    type Err = CronError;

    fn from_str(text: &str) -> Result<Self, CronError> {
        Cron::from_str(text).map(Self)
    }
}

impl Schedule {
    /// Fails for an expression whose day none of its months has, such as `0 2 30 2 *`. Released versions accepted these, so a
    /// cluster state may contain one, and the rules of the setting cannot refuse it.
    pub fn check_matches(text: &str) -> Result<(), &'static str> {
        let never_matches = |schedule: Self| schedule.0.find_next_occurrence(&DateTime::UNIX_EPOCH, true).is_err();
        if text.parse().is_ok_and(never_matches) {
            return Err("it never matches, because none of its months has such a day; choose another day or month");
        }
        Ok(())
    }

    /// Whether a backup is due at `now`, if the last one started at `last`.
    pub fn is_due(&self, last: Option<DateTime<Utc>>, now: DateTime<Utc>) -> bool {
        // An expression that names no time before now, for example one with a year, is not due either.
        let Ok(planned) = self.0.find_previous_occurrence(&now, true) else { return false };
        last.is_none_or(|last| last < planned)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn time(text: &str) -> DateTime<Utc> {
        text.parse().expect("a time")
    }

    #[test]
    fn a_day_that_does_not_exist_never_matches() {
        for text in ["0 2 30 2 *", "* * 31 4,6,9,11 *", "0 0 30-31 2 *", "0 0 31 2-6/2 *"] {
            assert!(Schedule::check_matches(text).is_err(), "{text}");
        }
        // A day of the week is an alternative to the day of the month.
        for text in ["", "0 2 29 2 *", "0 2 31 2,3 *", "0 2 30 2 1", "* * * * *"] {
            assert_eq!(Schedule::check_matches(text), Ok(()), "{text}");
        }
    }

    #[test]
    fn a_backup_is_due_if_none_has_started_since_the_last_planned_time() {
        let schedule: Schedule = "0 2 * * *".parse().expect("a schedule");
        let due = |last: Option<&str>, now| schedule.is_due(last.map(time), time(now));
        assert!(due(None, "2026-12-17T12:00:00Z"), "the first backup is made at once");
        assert!(!due(Some("2026-12-17T02:00:03Z"), "2026-12-17T12:00:00Z"));
        assert!(!due(Some("2026-12-17T02:00:03Z"), "2026-12-18T01:59:59Z"));
        assert!(due(Some("2026-12-17T02:00:03Z"), "2026-12-18T02:00:00Z"));
        assert!(due(Some("2026-12-10T02:00:03Z"), "2026-12-17T12:00:00Z"), "a missed backup is made up for");
        assert!("every day".parse::<Schedule>().is_err() && "".parse::<Schedule>().is_err());
    }
}
