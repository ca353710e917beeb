//! Tracks the work that goes on after its call has returned, so that a program can wait for it before it exits.

use std::collections::BTreeSet;

use tokio::sync::watch;
use understudy_types::WatchExt;

#[derive(Default)]
pub(crate) struct Background(watch::Sender<Tickets>);

#[derive(Default)]
struct Tickets {
    issued: u64,
    open: BTreeSet<u64>,
}

/// Dropping it ends its work.
pub(crate) struct Ticket {
    tickets: watch::Sender<Tickets>,
    number: u64,
}

impl Background {
    pub(crate) fn begin(&self) -> Ticket {
        let mut number = 0;
        self.0.send_if_modified(|tickets| {
            tickets.issued += 1;
            number = tickets.issued;
            tickets.open.insert(number);
            false
        });
        Ticket { tickets: self.0.clone(), number }
    }

    /// Waits for the work that has begun so far. Later work cannot prolong the wait.
    pub(crate) async fn finish(&self) {
        let last = self.0.with(|tickets| tickets.issued);
        let mut tickets = self.0.subscribe();
        tickets.wait_for(|tickets| tickets.open.first().is_none_or(|first| *first > last)).await.ok();
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.tickets.send_if_modified(|tickets| tickets.open.remove(&self.number));
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::FutureExt;

    use super::*;

    #[test]
    fn only_earlier_work_is_waited_for() {
        let background = Background::default();
        let earlier = background.begin();
        let mut finished = pin!(background.finish());
        assert!(finished.as_mut().now_or_never().is_none());

        let _later = background.begin();
        drop(earlier);
        assert!(finished.now_or_never().is_some());
    }
}
