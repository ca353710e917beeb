//! The prepared transactions, which only the primary tracks.

use understudy_api::{convert, v1};
use understudy_engine::Engine;
use understudy_types::unix_ms;

/// `None` unless this node is the primary.
pub fn prepared_status(engine: &Engine) -> Option<v1::PreparedStatus> {
    let summary = engine.prepared_summary()?;
    let mut status = v1::PreparedStatus { count: summary.count as u64, ..v1::PreparedStatus::default() };
    if let Some((global_id, time_us)) = summary.oldest {
        // An earlier primary may have had a faster clock.
        let age_ms = u64::try_from(unix_ms().saturating_sub(time_us / 1_000)).unwrap_or_default();
        status.oldest_global_id = global_id.as_str().to_owned();
        status.oldest_age = Some(convert::duration_from_millis(age_ms));
    }
    Some(status)
}
