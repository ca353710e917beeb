//! Detects a `synchronous_standby_names` that the members can never satisfy. Such a setting is accepted, with a
//! warning.

use std::fmt;

use understudy_types::{ClusterVersion, Feature, NotAllowedYet, SyncMode};

use super::names::StandbyNames;
use super::need::StandbysNeeded;
use crate::state::{ClusterState, Settings};

/// The members cannot satisfy the setting, even if all of them are connected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnsatisfiedNames {
    /// The mode decides what happens to commits.
    pub mode: SyncMode,
    /// The number of acknowledgements that the setting requires.
    pub asked: u32,
    /// The number of members that can acknowledge.
    pub able: u32,
    /// No member matches, and commits wait for another one.
    pub has_stand_in: bool,
    /// The setting names a spare, which does not count in this cluster version.
    pub too_early: Option<NotAllowedYet>,
}

impl fmt::Display for UnsatisfiedNames {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.able {
            0 => f.write_str(
                "no standby can acknowledge commits: no member except the primary matches synchronous_standby_names",
            )?,
            able => write!(
                f,
                "only {able} of {} required standbys can acknowledge commits: no other member matches synchronous_standby_names",
                self.asked
            )?,
        }
        f.write_str(match self.mode {
            SyncMode::Required => "; commits wait until the setting or the members change",
            SyncMode::Preferred if self.has_stand_in => "; commits wait for one of the other standbys instead",
            SyncMode::Preferred => "; commits are acknowledged by fewer standbys than configured",
            SyncMode::Async => "; in mode async, the setting has no effect",
        })?;
        self.too_early.as_ref().map_or(Ok(()), |why| write!(f, "; {why}"))
    }
}

/// Describes why the members can never satisfy the setting; `None` if they can, or if no acknowledgements are required.
/// The default is no problem in mode `async`, nor for a sole voter in mode `preferred`, because nobody has asked for a standby.
///
/// Before the first promotion and during an election, any eligible member may become the primary. In this case, the
/// most favourable one is assumed.
pub fn unsatisfiable_standby_names(state: &ClusterState) -> Option<UnsatisfiedNames> {
    let names = StandbyNames::parse(&state.settings.synchronous_standby_names).ok()?;
    let (mode, asked) = (state.settings.sync_mode, names.wanted_acks());
    if asked == 0 {
        return None;
    }

    let able_beside = |primary| names.standbys_of(primary, state).count();
    let able = match state.primary().filter(|_| state.election.is_none()) {
        Some(primary) => able_beside(primary.node),
        None => {
            let eligible = state.members.iter().filter(|(_, member)| member.is_eligible());
            eligible.map(|(node, _)| able_beside(*node)).max().unwrap_or(0)
        }
    };
    let able = u32::try_from(able).unwrap_or(u32::MAX);
    let has_stand_in = able == 0 && state.primary().is_some_and(|it| StandbysNeeded::of(state, it.node).acks > 0);

    let is_default = StandbyNames::parse(&Settings::default().synchronous_standby_names).is_ok_and(|it| it == names);
    let is_reported = match mode {
        SyncMode::Required => true,
        SyncMode::Preferred => !is_default || state.present_and_future_voters().count() > 1,
        SyncMode::Async => !is_default && able == 0,
    };
    (is_reported && able < asked).then(|| UnsatisfiedNames {
        mode,
        asked,
        able,
        has_stand_in,
        too_early: too_early(state),
    })
}

/// Why the spare that the setting names does not count yet; `None` if the cluster version makes no difference.
fn too_early(state: &ClusterState) -> Option<NotAllowedYet> {
    let why = state.version.check(Feature::SyncSpare).err()?;
    let upgraded = ClusterState { version: ClusterVersion::NEWEST, ..state.clone() };
    upgraded.sync_spares().next().map(|_| why)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::failover::election::fixture::Scenario;

    fn problem(rule: &str, mode: SyncMode) -> Option<String> {
        let scenario = Scenario::new(3).mode(mode).names(rule);
        unsatisfiable_standby_names(&scenario.state).map(|unsatisfied| unsatisfied.to_string())
    }

    #[test]
    fn a_setting_that_the_members_satisfy_has_no_problem() {
        for rule in ["ANY 1 (*)", "ANY 2 (*)", ""] {
            assert_eq!(problem(rule, SyncMode::Required), None, "{rule}");
        }
        assert_eq!(problem("ANY 3 (*)", SyncMode::Async), None);
    }

    #[test]
    fn a_setting_that_too_few_members_match_is_a_problem() {
        let text = problem("nobody", SyncMode::Required).expect("a problem");
        assert!(text.starts_with("no standby can acknowledge") && text.contains("commits wait"), "{text}");
        let text = problem("ANY 3 (*)", SyncMode::Preferred).expect("a problem");
        assert!(text.starts_with("only 2 of 3") && text.contains("fewer"), "{text}");
        let text = problem("nobody", SyncMode::Async).expect("a problem");
        assert!(text.starts_with("no standby can acknowledge") && text.contains("no effect"), "{text}");
    }
}
