//! Chooses an endpoint that forwards calls to the primary, for a client that may use no other address than its endpoints.

use std::collections::BTreeMap;

use understudy_api::v1;
use understudy_types::WatchExt;

use super::{Locator, Primary};

/// `statuses` has the last answer of each endpoint that has answered. The present node is kept while it answers.
pub(super) fn choose(locator: &Locator, statuses: &BTreeMap<String, v1::StatusResponse>) {
    let is_present =
        |address: &String| locator.view.with(|view| view.primary.as_ref().is_some_and(|it| it.address == *address));
    if statuses.keys().any(is_present) {
        return locator.note_primary_confirmed();
    }

    let members = statuses.iter().filter(|(address, status)| {
        !locator.passes_over(address) && status.recovery.is_none() && status.fenced.is_empty()
    });
    let best = members
        .max_by_key(|(_, status)| (status.timeline, status.election.is_none(), is_primary(status), status.relays));

    // The search accepts the primary itself when that is ready.
    if let Some((address, status)) = best.filter(|(_, status)| !is_primary(status)) {
        locator.choose(Primary { name: status.answered_by.clone(), address: address.clone(), timeline: 0 });
    }
}

fn is_primary(status: &v1::StatusResponse) -> bool {
    status.primary.eq_ignore_ascii_case(&status.answered_by)
}
