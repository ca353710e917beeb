//! Shows the handicaps of members to users.

use understudy_api::v1;
use understudy_member::directory::disk::format_mib;
use understudy_rules::health::assess::{Handicap, Health};
use understudy_rules::health::observation::NodeReport;
use understudy_rules::resources::disk::DiskSpace;

pub(super) fn to_wire(handicap: Handicap, report: &NodeReport, has_source: bool) -> v1::Handicap {
    v1::Handicap {
        name: handicap.name().to_owned(),
        problem: handicap.describe(report),
        advice: handicap.advice(has_source).to_owned(),
        disabling: handicap.effects().disables(),
    }
}

/// `None` if the member did not report it.
pub(super) fn free_bytes(space: &DiskSpace) -> Option<u64> {
    Some(space.free_bytes).filter(|free| *free != u64::MAX)
}

/// Why the primary `name` accepts no writes because of a handicap: one of [`super::NOT_WRITABLE`], and a text for users.
pub(super) fn not_writable(name: &str, health: &Health) -> Option<(&'static str, String)> {
    let own = &health.report.health;
    if health.has(Handicap::DiskFull) {
        let (free, needed) = (format_mib(own.space.free_bytes), format_mib(own.space.needed_for_writes()));
        return Some(("no_space", format!("the disk of primary {name} has {free} free, writes need {needed}")));
    }
    if health.has(Handicap::DiskHangs) {
        let why = format!("the disk of primary {name} hangs: nothing was flushed for {} ms", own.flush_stuck_ms);
        return Some(("disk_hangs", why));
    }
    let handicap = health.gravest(|effects| effects.no_clients)?;
    Some(("primary_disabled", format!("primary {name} cannot work: {}", handicap.describe(&health.report))))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use understudy_api::internal;
    use understudy_member::mesh::convert::report_from_wire;
    use understudy_rules::health::assess::Assessment;
    use understudy_rules::health::observation::{HealthReport, NodeRole};
    use understudy_rules::state::ClusterState;
    use understudy_types::NodeId;

    use super::*;

    fn health(free_mib: u64) -> HealthReport {
        HealthReport { space: DiskSpace::with_reserve(100 << 20).measured(free_mib << 20), ..HealthReport::default() }
    }

    fn assessed(role: NodeRole, health: &HealthReport) -> Health {
        let (me, report) = (NodeId::new(1), NodeReport { role, health: health.clone(), ..NodeReport::default() });
        Assessment::alone(&ClusterState::default(), me, Arc::new(report)).of(me).expect("itself").clone()
    }

    fn problem(role: NodeRole, health: &HealthReport) -> Option<String> {
        let health = assessed(role, health);
        health.handicaps.first().map(|handicap| to_wire(*handicap, &health.report, true).problem)
    }

    #[test]
    fn a_handicap_is_reported_with_its_effect() {
        let not_writable = |health: &HealthReport| not_writable("a", &assessed(NodeRole::Primary, health));
        let (primary, standby) = (NodeRole::Primary, NodeRole::Standby);
        assert_eq!((problem(primary, &health(100)), not_writable(&health(100))), (None, None));
        let (word, text) = not_writable(&health(99)).expect("it is full");
        assert_eq!((word, text.as_str()), ("no_space", "the disk of primary a has 99 MiB free, writes need 125 MiB"));
        let texts = [problem(primary, &health(49)), problem(standby, &health(60)), problem(standby, &health(49))];
        let expected = [
            "its disk has 49 MiB free: as the primary it accepts no writes until 125 MiB are free",
            "its disk has 60 MiB free: as the primary it accepts no writes until 125 MiB are free",
            "its disk has 49 MiB free: it receives no WAL until 62 MiB are free",
        ];
        assert_eq!(texts, expected.map(|text| Some(text.to_owned())));
        let hangs = HealthReport { flush_stuck_ms: 6_200, ..health(5_000) };
        assert_eq!(not_writable(&hangs).map(|(word, _)| word), Some("disk_hangs"));
        let text = problem(primary, &hangs);
        assert_eq!(text.as_deref(), Some("its disk hangs: nothing was flushed for 6200 ms"));
        let (word, text) =
            not_writable(&HealthReport { apply_stuck_ms: 11_000, ..health(5_000) }).expect("it is stalled");
        assert!(super::super::NOT_WRITABLE.contains(&word));
        assert_eq!(text, "primary a cannot work: its applier is stalled: no commit was applied for 11000 ms");
    }

    #[test]
    fn values_that_an_older_node_does_not_report_are_unknown() {
        let role = internal::NodeRole::Standby.into();
        let report = internal::NodeReport { role, ..internal::NodeReport::default() };
        let report = report_from_wire(&internal::Beat::default(), report).expect("a role");
        assert_eq!((free_bytes(&report.health.space), problem(report.role, &report.health)), (None, None));
    }
}
