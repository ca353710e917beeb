//! Limits the time for which a write is sent again.
//!
//! The servers forget a request id after `request_id_retention`, an hour by default, and would then make the write again.
//! Their time goes on while this machine is suspended, so the limit is measured with clocks that go on, too.

use std::time::{Duration, SystemTime};

use tokio::time::Instant;

use crate::moment::Moment;

/// How long a write may be sent again after an attempt that may have taken effect. This time is much less than the
/// default of `request_id_retention`, because a request may be delayed on its way.
pub(crate) const RESEND_TIME: Duration = Duration::from_secs(5 * 60);

/// When an attempt was sent.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SentAt {
    moment: Moment,
    /// Only the time of day shows that the host has paused a virtual machine.
    pub(crate) time: SystemTime,
}

impl SentAt {
    pub(crate) fn now() -> Self {
        Self { moment: Moment::now(), time: SystemTime::now() }
    }

    /// The latest start of another attempt. Ask again after each wait, because a suspension makes it earlier.
    pub(crate) fn resend_until(self) -> Instant {
        let age = self.moment.elapsed().max(self.time.elapsed().unwrap_or_default());
        Instant::now() + RESEND_TIME.saturating_sub(age)
    }

    pub(crate) fn is_too_old(self) -> bool {
        self.resend_until() <= Instant::now()
    }
}

#[cfg(test)]
impl SentAt {
    /// An attempt after which the machine was suspended for `time`, so that no timer has advanced.
    pub(crate) fn before_suspension(time: Duration) -> Self {
        Self { time: SystemTime::now() - time, ..Self::now() }
    }
}
