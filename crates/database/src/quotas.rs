//! Limits the requests and bytes a second of each user on this node.
//!
//! Each limit is a token bucket that holds one second's worth, stored as the time at which it is full again. A request is admitted
//! while anything is left, and may overdraw the bucket: a large request gets through, and the following ones wait for it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use understudy_api::error::RpcError;
use understudy_rules::access::{Name, RateLimits, User};
use understudy_types::limits::USERS_MAX;

const BURST: Duration = Duration::from_secs(1);
/// Small reads keep the pauses of a user with a limit short.
const PACED_READS_PER_SECOND: u64 = 4;

#[derive(Default)]
pub(crate) struct Quotas(Mutex<BTreeMap<Name, Quota>>);

impl Quotas {
    /// `None` for a caller without limits. New limits and new users begin with full buckets.
    pub fn of(&self, user: Option<(&Name, &User)>) -> Option<Quota> {
        let (name, user) = user.filter(|(_, user)| user.limits != RateLimits::default())?;
        let mut quotas = self.0.lock();
        if let Some(quota) = quotas.get(name).filter(|quota| quota.limits == user.limits && quota.user_id == user.id) {
            return Some(quota.clone());
        }
        // Only removed users can fill it.
        if quotas.len() >= 2 * USERS_MAX {
            quotas.clear();
        }
        let quota = Quota { limits: user.limits, user_id: user.id, full_at: Arc::new(Mutex::new([Instant::now(); 2])) };
        quotas.insert(name.clone(), quota.clone());
        Some(quota)
    }
}

/// The buckets of one user. Clones share them.
#[derive(Clone)]
pub(crate) struct Quota {
    pub limits: RateLimits,
    user_id: u64,
    /// For requests, and for bytes.
    full_at: Arc<Mutex<[Instant; 2]>>,
}

impl Quota {
    /// Takes the amounts, or nothing if a bucket is empty.
    pub fn admit(&self, requests: usize, bytes: usize) -> Result<(), RpcError> {
        let (mut full_at, now) = (self.full_at.lock(), Instant::now());
        let limits = [(self.limits.requests_per_second, "requests"), (self.limits.bytes_per_second, "bytes")];
        let waits = full_at.iter().zip(limits).filter_map(|(full_at, limit)| Some((wait(*full_at, now)?, limit)));
        if let Some((wait, (limit, unit))) = waits.max() {
            let why = format!("the user is at its limit of {limit} {unit} a second on this node");
            // Rounded up, so that a punctual retry is admitted.
            return Err(RpcError::rate_limited(&why, wait + Duration::from_millis(1)));
        }
        take(&mut full_at[0], now, requests, self.limits.requests_per_second);
        take(&mut full_at[1], now, bytes, self.limits.bytes_per_second);
        Ok(())
    }

    /// Takes bytes that were read, whose amount was not known before.
    pub fn charge(&self, bytes: usize) {
        let mut full_at = self.full_at.lock();
        take(&mut full_at[1], Instant::now(), bytes, self.limits.bytes_per_second);
    }

    /// How long a scan waits. It leaves half of the bucket to the user's other requests, which do not wait but are refused.
    pub fn bytes_wait(&self) -> Option<Duration> {
        wait(self.full_at.lock()[1] + BURST / 2, Instant::now())
    }
}

/// How much a stream reads at once: `bytes_max`, or less for a user with a limit.
pub(crate) fn paced_bytes(quota: Option<&Quota>, bytes_max: usize) -> usize {
    let rate = quota.map(|quota| quota.limits.bytes_per_second).filter(|rate| *rate > 0);
    let paced = rate.and_then(|rate| usize::try_from(rate.div_ceil(PACED_READS_PER_SECOND)).ok());
    paced.map_or(bytes_max, |paced| paced.min(bytes_max))
}

fn wait(full_at: Instant, now: Instant) -> Option<Duration> {
    full_at.saturating_duration_since(now).checked_sub(BURST)
}

fn take(full_at: &mut Instant, now: Instant, amount: usize, per_second: u64) {
    if per_second > 0 {
        let nanos = (amount as u64).saturating_mul(1_000_000_000).div_ceil(per_second);
        *full_at = now.max(*full_at).checked_add(Duration::from_nanos(nanos)).unwrap_or(*full_at);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn quota(quotas: &Quotas, name: &str, requests_per_second: u64, bytes_per_second: u64) -> Option<Quota> {
        let user = User { limits: RateLimits { requests_per_second, bytes_per_second }, ..User::default() };
        quotas.of(Some((&name.parse().unwrap(), &user)))
    }

    #[tokio::test(start_paused = true)]
    async fn each_user_gets_one_seconds_worth_at_once_and_then_its_rate() {
        let quotas = Quotas::default();
        let admitted =
            |name, limit| (0..100).filter(|_| quota(&quotas, name, limit, 0).unwrap().admit(1, 9).is_ok()).count();
        assert_eq!([admitted("a", 10), admitted("a", 10), admitted("b", 10)], [10, 0, 10]);
        tokio::time::advance(Duration::from_millis(500)).await;
        assert_eq!(admitted("a", 10), 5);
        tokio::time::advance(Duration::from_secs(100)).await;
        assert_eq!([admitted("a", 10), admitted("a", 20)], [10, 20]);
        assert!(quota(&quotas, "a", 0, 0).is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_beyond_one_seconds_worth_gets_through_and_is_paid_for_later() {
        let quota = quota(&Quotas::default(), "a", 0, 1_000).unwrap();
        quota.admit(1, 5_000).unwrap();
        assert_eq!(quota.admit(1, 1).unwrap_err().get("retry_after_ms"), Some("4001"));
        tokio::time::advance(Duration::from_millis(4_001)).await;
        quota.admit(1, 1).unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_scan_leaves_room_for_other_requests() {
        let quota = quota(&Quotas::default(), "a", 0, 1_000).unwrap();
        for _ in 0..20 {
            tokio::time::advance(quota.bytes_wait().unwrap_or_default()).await;
            quota.charge(250);
            quota.admit(1, 1).unwrap();
        }
    }

    #[test]
    fn removed_users_do_not_fill_the_memory() {
        let quotas = Quotas::default();
        (0..3 * USERS_MAX).for_each(|number| drop(quota(&quotas, &number.to_string(), 1, 1)));
        assert!(quotas.0.lock().len() <= 2 * USERS_MAX);
    }
}
