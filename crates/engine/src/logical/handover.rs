//! Gives copied keys their remaining time, when their subscription is dropped and the source's deletions no longer arrive.
//!
//! This is no new decision about a key, so its stamp stays. It therefore wins no conflict, and the later expiry deletes only this
//! version in other clusters (INV-REPAIR).

use std::time::Duration;

use bytes::Bytes;
use understudy_store::{Space, Values};
use understudy_wal::{Expiry, KeyMeta};

use crate::logical::catalog::Catalog;
use crate::logical::subscriptions::{Subscription, SubscriptionProgress};
use crate::logical::tally::Tally;
use crate::tables::millis_rounded_up;
use crate::write::overlay::{OverlayError, TxnOverlay};

/// What a commit of several keys may need in a record. It fits into the smallest segment.
const COMMIT_BYTES_MAX: usize = 512 << 10;
/// More than a key needs in a record beyond its value and twice its own size.
const KEY_OVERHEAD_BYTES: usize = 128;

/// Returns false if the keys need a further commit. It skips those that expire already, so the same list can be sent again.
pub(crate) fn set_expiry(
    overlay: &mut TxnOverlay<'_>,
    catalog: &Catalog,
    subscription: &Subscription,
    keys: &[(Bytes, Duration)],
    now_ms: u64,
) -> Result<bool, OverlayError> {
    // The progress marks the commit as one of the subscription, which an undo leaves out by default.
    let progress = SubscriptionProgress::read(overlay, subscription.id)?;
    let progress = progress.ok_or_else(|| OverlayError::malformed("the progress of a subscription"))?;
    progress.write(overlay, subscription.id);

    let relayed = Tally::read(overlay, subscription.id)?.origins;
    let is_still_followed = |key: &[u8]| {
        let mut others = catalog.subscriptions.values().filter(|other| other.id != subscription.id);
        others.any(|other| other.source == subscription.source && other.keys.contains(key))
    };

    let mut bytes = 0;
    for (key, ttl) in keys {
        if !subscription.keys.contains(key) || is_still_followed(key) {
            continue;
        }
        let Some(found) = overlay.get(Space::User, key, Values::Read)? else { continue };
        let origin = found.meta.stamp.origin;
        let is_copy = origin.is_some_and(|origin| origin == subscription.source || relayed.contains_key(&origin));
        if !is_copy || found.meta.expiry != Expiry::Never {
            continue;
        }

        let is_first = bytes == 0;
        bytes += 2 * key.len() + found.value.len() + KEY_OVERHEAD_BYTES;
        if bytes > COMMIT_BYTES_MAX && !is_first {
            return Ok(false);
        }

        overlay.store_clock(now_ms)?;
        let expiry = Expiry::At(now_ms.saturating_add(millis_rounded_up(*ttl)));
        let meta = KeyMeta { expiry, writes: found.meta.writes.saturating_add(1), ..found.meta };
        overlay.set(key, Some(found.meta), Some((found.value, meta)));
    }
    Ok(true)
}
