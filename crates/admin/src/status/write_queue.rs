//! The writes that wait for their turn on the primary.

use std::time::Duration;

use understudy_api::{convert, v1};
use understudy_engine::Engine;

const REPORTED_WAIT_MIN: Duration = Duration::from_secs(1);

pub(super) fn status(engine: &Engine) -> Option<v1::WriteQueueStatus> {
    let queue = engine.queue_summary().filter(|queue| queue.oldest_wait >= REPORTED_WAIT_MIN)?;
    Some(v1::WriteQueueStatus {
        writes: queue.writes as u64,
        oldest_wait: Some(convert::duration_message(queue.oldest_wait)),
        cause: queue.cause.describe().to_owned(),
        heaviest_client: queue.heaviest.to_string(),
    })
}
