//! The audit log: admin calls, logins and refusals, as log lines with the target [`TARGET`].
//!
//! Anybody can cause refusals, so they are limited. In each [`WINDOW`], equal refusals get one line, one address gets
//! [`ADDRESS_LINES_MAX`], and all together get [`LINES_MAX`]. A line at the end of the window counts the rest. Logins
//! have the same limits, counted separately.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use understudy_api::error::{Reason, RpcError};
use understudy_rules::access::{Caller, Name};

pub const TARGET: &str = "audit";

const WINDOW: Duration = Duration::from_secs(10);
const ADDRESS_LINES_MAX: usize = 20;
const LINES_MAX: usize = 200;

static REFUSALS: Mutex<Window> = Mutex::new(Window::new());
static LOGINS: Mutex<Window> = Mutex::new(Window::new());
static REPEATED: Mutex<Window> = Mutex::new(Window::new());

/// What this process has counted since its start, including what the log left out.
pub static COUNTS: Counts = Counts {
    logins: AtomicU64::new(0),
    failed_logins: AtomicU64::new(0),
    unauthenticated: AtomicU64::new(0),
    permission_denied: AtomicU64::new(0),
    rate_limited: AtomicU64::new(0),
};

pub struct Counts {
    pub logins: AtomicU64,
    pub failed_logins: AtomicU64,
    pub unauthenticated: AtomicU64,
    pub permission_denied: AtomicU64,
    pub rate_limited: AtomicU64,
}

/// The name that the caller gave, proved or not, and the caller's address.
fn who(caller: &Caller) -> Option<(&str, IpAddr)> {
    match caller {
        Caller::Server => None,
        Caller::Client(from) => Some((from.name().map_or("-", Name::as_str), from.address)),
    }
}

pub(crate) fn admission(caller: &Caller, operation: &str) {
    if let Some((user, address)) = who(caller) {
        tracing::info!(target: TARGET, user, %address, operation, outcome = "admitted", "call");
    }
}

/// Logs a call that its caller repeats all the time, once in each window.
pub fn repeated_admission(caller: &Caller, operation: &str) {
    let Some((user, address)) = who(caller) else { return };
    let (mut window, now) = (REPEATED.lock(), Instant::now());
    window.end_window(now);
    let is_first = window.admit(now, address, format!("{user} {operation}"));
    drop(window);
    if is_first {
        admission(caller, operation);
    }
}

/// Logs what a changing call did. `details` must not contain a secret. The server's own calls are not logged.
pub fn outcome<T>(caller: &Caller, operation: &str, details: impl Display, result: &Result<T, RpcError>) {
    let Some((user, address)) = who(caller) else { return };
    let details = details.to_string();
    match result {
        Ok(_) => tracing::info!(target: TARGET, user, %address, operation, details, outcome = "done", "call"),
        // It is logged as a refusal, within the limits for those.
        Err(error) if matches!(error.reason, Reason::Unauthenticated | Reason::PermissionDenied) => {}
        Err(error) => {
            let reason = error.reason.as_str();
            tracing::info!(target: TARGET, user, %address, operation, details, outcome = "failed", reason, "call");
        }
    }
}

/// Logs an attempt to exchange a password for a token. `caller` names the user.
pub fn login<T>(caller: &Caller, result: &Result<T, RpcError>) {
    let Some((user, address)) = who(caller) else { return };
    match result {
        Ok(_) => {
            COUNTS.logins.fetch_add(1, Ordering::Relaxed);
            if is_logged(&LOGINS, address, user.to_owned()) {
                tracing::info!(target: TARGET, user, %address, outcome = "done", "login");
            }
        }
        Err(error) => {
            COUNTS.failed_logins.fetch_add(1, Ordering::Relaxed);
            refusal(caller, "the login", error);
        }
    }
}

/// Counts and logs a call that was refused because of its caller.
pub fn refusal(caller: &Caller, operation: &str, error: &RpcError) {
    let counters = [
        (Reason::Unauthenticated, &COUNTS.unauthenticated),
        (Reason::PermissionDenied, &COUNTS.permission_denied),
        (Reason::RateLimited, &COUNTS.rate_limited),
    ];
    let Some((_, counter)) = counters.into_iter().find(|(reason, _)| *reason == error.reason) else { return };
    counter.fetch_add(1, Ordering::Relaxed);
    let Some((user, address)) = who(caller) else { return };
    let (reason, why) = (error.reason.as_str(), error.message.as_str());
    if is_logged(&REFUSALS, address, format!("{user} {operation} {reason}")) {
        tracing::info!(target: TARGET, user, %address, operation, outcome = "refused", reason, why, "refusal");
    }
}

/// Whether there is room for a line. If not, it is counted.
fn is_logged(limit: &'static Mutex<Window>, address: IpAddr, what: String) -> bool {
    let (mut window, now) = (limit.lock(), Instant::now());
    let earlier = window.end_window(now);
    let is_logged = window.admit(now, address, what);
    let first_left_out = window.window_end.filter(|_| !is_logged && window.left_out == 1);
    drop(window);
    log_left_out(earlier);
    if let (Some(window_end), Ok(runtime)) = (first_left_out, tokio::runtime::Handle::try_current()) {
        runtime.spawn(async move {
            tokio::time::sleep_until(window_end).await;
            let left_out = limit.lock().end_window(Instant::now());
            log_left_out(left_out);
        });
    }
    is_logged
}

fn log_left_out(left_out: u64) {
    if left_out > 0 {
        tracing::info!(target: TARGET, left_out, "further refusals or logins were not logged");
    }
}

/// The lines of the current window.
struct Window {
    window_end: Option<Instant>,
    logged: BTreeMap<IpAddr, BTreeSet<String>>,
    lines: usize,
    left_out: u64,
}

impl Window {
    const fn new() -> Self {
        Self { window_end: None, logged: BTreeMap::new(), lines: 0, left_out: 0 }
    }

    /// Ends the window if its time is over, and returns how many refusals it left out.
    fn end_window(&mut self, now: Instant) -> u64 {
        if self.window_end.is_some_and(|end| end <= now) { std::mem::replace(self, Self::new()).left_out } else { 0 }
    }

    fn admit(&mut self, now: Instant, address: IpAddr, what: String) -> bool {
        self.window_end.get_or_insert(now + WINDOW);
        let is_admitted = self.lines < LINES_MAX && {
            let logged = self.logged.entry(address).or_default();
            logged.len() < ADDRESS_LINES_MAX && logged.insert(what)
        };
        self.lines += usize::from(is_admitted);
        self.left_out += u64::from(!is_admitted);
        is_admitted
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[test]
    fn a_flood_of_refusals_is_counted_and_does_not_hide_other_addresses() {
        let (mut refusals, now) = (Window::new(), Instant::now());
        let mut admit = |address: u32, what: u32| refusals.admit(now, Ipv4Addr::from(address).into(), what.to_string());
        assert_eq!((0..100).filter(|_| admit(1, 0)).count(), 1);
        assert_eq!((0..100).filter(|what| admit(2, *what)).count(), ADDRESS_LINES_MAX);
        assert_eq!((3..1_003).filter(|address| admit(*address, 0)).count(), LINES_MAX - ADDRESS_LINES_MAX - 1);
        assert!(refusals.logged.len() <= LINES_MAX);
        assert_eq!(refusals.end_window(now + WINDOW / 2), 0);
        assert_eq!(refusals.end_window(now + WINDOW), 1_200 - LINES_MAX as u64);
        assert!(refusals.admit(now + WINDOW, Ipv4Addr::from(1).into(), "0".to_owned()));
    }
}
