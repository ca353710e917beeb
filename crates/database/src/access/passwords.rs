//! Hashes and compares passwords, at a cost that callers cannot raise.
//!
//! An attempt passes these steps in order:
//!
//! 1. Attempts for one user from one address take turns. After several failures they are refused for a growing time.
//! 2. A password that was right before is recognized by a fast keyed hash, so that all instances of an application cost one slow hash.
//!    So is one that was wrong before. It is no new guess and counts once, so instances with an old password lock out no others.
//! 3. Attempts from one address take turns, with a pause after each failure.
//! 4. The node computes one slow hash at a time, so an address has at most one place in its queue.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

use argon2::Argon2;
use argon2::password_hash::{PasswordHasher, PasswordVerifier};
use aws_lc_rs::hmac;
use tokio::sync::{OwnedMutexGuard, OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;
use understudy_api::error::RpcError;
use understudy_rules::access::{Name, Secret};
use understudy_types::limits::{ADDRESS_LOGINS_MAX, PASSWORD_BYTES_MAX, USERS_MAX, WAITING_LOGINS_MAX};
use zeroize::Zeroizing;

use super::attempts::{Attempts, Failures};

const ADDRESS_PAUSE: Duration = Duration::from_millis(200);
const BUSY_RETRY: Duration = Duration::from_millis(500);

pub(super) fn random<const N: usize>() -> Result<[u8; N], RpcError> {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes).map_err(|error| RpcError::internal(format!("cannot get random bytes: {error}")))?;
    Ok(bytes)
}

/// A key for tokens that is the same on all servers that know `password`. It is as slow to guess as a hash, and blocks as long.
pub fn token_key_of(password: &str) -> Result<Secret, RpcError> {
    hash_with_salt(password, b"understudy tokens")
}

/// argon2id with OWASP's parameters (19 MiB, two passes, one lane) and a random salt. Blocks for tens of milliseconds.
pub fn hash_password(password: &str) -> Result<Secret, RpcError> {
    hash_with_salt(password, &random::<16>()?)
}

fn hash_with_salt(password: &str, salt: &[u8]) -> Result<Secret, RpcError> {
    if !(1..=PASSWORD_BYTES_MAX).contains(&password.len()) {
        return Err(RpcError::invalid_argument(format!("a password has 1 to {PASSWORD_BYTES_MAX} bytes")));
    }
    let hash = Argon2::default().hash_password_with_salt(password.as_bytes(), salt);
    let hash = hash.map_err(|error| RpcError::internal(format!("cannot hash the password: {error}")))?;
    Ok(Secret::new(hash.to_string()))
}

/// Takes as long without a hash as with one.
fn is_password_of(password: &str, hash: Option<&Secret>) -> bool {
    let Some(hash) = hash else {
        drop(std::hint::black_box(hash_password(password)));
        return false;
    };
    PasswordVerifier::<str>::verify_password(&Argon2::default(), password.as_bytes(), hash.expose()).is_ok()
}

/// One host usually has a whole /64 of IPv6 addresses.
pub fn origin(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & (u128::MAX << 64)).into(),
        address @ IpAddr::V4(_) => address,
    }
}

fn busy() -> RpcError {
    RpcError::rate_limited("too many passwords wait to be checked", BUSY_RETRY)
}

pub struct Passwords {
    users: Attempts<(IpAddr, Name)>,
    addresses: Attempts<IpAddr>,
    known: Arc<Known>,
    queue: Semaphore,
    hashing: Arc<Semaphore>,
}

/// The passwords that were right, as hashes whose key exists only in this process.
struct Known {
    /// `None` if the system gave no random bytes.
    key: Option<hmac::Key>,
    tags: parking_lot::Mutex<BTreeMap<Name, hmac::Tag>>,
}

impl Known {
    /// The slow hash is part of it, so an entry ends with its password.
    fn message(hash: &Secret, password: &str) -> Zeroizing<Vec<u8>> {
        Zeroizing::new([hash.expose().as_bytes(), b"\0", password.as_bytes()].concat())
    }

    /// Identifies an attempt. A missing hash gets a tag too, so that the speed of a refusal does not tell whether the user exists.
    fn tag(&self, hash: Option<&Secret>, password: &str) -> Option<hmac::Tag> {
        let missing = Secret::new(String::new());
        Some(hmac::sign(self.key.as_ref()?, &Self::message(hash.unwrap_or(&missing), password)))
    }

    fn contains(&self, user: &Name, hash: Option<&Secret>, password: &str) -> bool {
        let (Some(key), Some(hash), Some(tag)) = (&self.key, hash, self.tags.lock().get(user).copied()) else {
            return false;
        };
        hmac::verify(key, &Self::message(hash, password), tag.as_ref()).is_ok()
    }

    fn insert(&self, user: Name, hash: &Secret, password: &str) {
        let Some(key) = &self.key else { return };
        let mut tags = self.tags.lock();
        // Only removed users can fill it.
        if tags.len() >= 2 * USERS_MAX {
            tags.clear();
        }
        tags.insert(user, hmac::sign(key, &Self::message(hash, password)));
    }
}

impl Passwords {
    pub(super) fn new() -> Self {
        let key = random::<32>().ok().map(|key| hmac::Key::new(hmac::HMAC_SHA256, &key));
        Self {
            users: Attempts::new(),
            addresses: Attempts::new(),
            known: Arc::new(Known { key, tags: parking_lot::Mutex::default() }),
            queue: Semaphore::new(WAITING_LOGINS_MAX),
            hashing: Arc::new(Semaphore::new(1)),
        }
    }

    /// For callers that are authorized already. They need no place in the queue.
    pub async fn hash(&self, password: Zeroizing<String>) -> Result<Secret, RpcError> {
        run(self.hashing_turn().await, move || hash_password(&password)).await?
    }

    /// Like [`Self::verify`], for callers that are authorized already. A wrong password delays no login.
    pub async fn matches(&self, hash: Option<Secret>, password: Zeroizing<String>) -> Result<bool, RpcError> {
        if password.len() > PASSWORD_BYTES_MAX {
            return Ok(false);
        }
        run(self.hashing_turn().await, move || is_password_of(&password, hash.as_ref())).await
    }

    /// Whether `password` belongs to `hash`, which is `None` if there is no such user or password.
    pub async fn verify(
        &self,
        address: IpAddr,
        user: &Name,
        hash: Option<&Secret>,
        password: Zeroizing<String>,
    ) -> Result<bool, RpcError> {
        let mut failures = self.users.entry((origin(address), user.clone())).lock_owned().await;
        if let Some(wait) = failures.wait(Instant::now()) {
            return Err(RpcError::rate_limited(&format!("too many logins of {user} from {address} have failed"), wait));
        }

        // After the delay: otherwise the wrong passwords of others, which resemble the right one, could be guessed without limit.
        let tag = self.known.tag(hash, &password);
        if tag.is_some_and(|tag| failures.is_known_wrong(&tag)) {
            return Ok(false);
        }

        // Before the fast comparison: otherwise a full queue would allow unlimited guesses.
        failures.add(Instant::now());
        let is_right =
            self.known.contains(user, hash, &password) || self.verify_slowly(address, user, hash, password).await?;
        if is_right {
            failures.reset();
        } else if let Some(tag) = tag {
            failures.note_wrong(tag);
        }
        Ok(is_right)
    }

    /// Waits for the turn of an address. The next turn follows after a pause, unless the result is reset.
    pub async fn address_turn(&self, address: IpAddr) -> Result<OwnedMutexGuard<Failures>, RpcError> {
        let entry = self.addresses.entry(origin(address));
        // The table has one reference, and each attempt has one.
        if Arc::strong_count(&entry) > ADDRESS_LOGINS_MAX + 1 {
            return Err(busy());
        }
        let mut failures = entry.lock_owned().await;
        if let Some(last) = failures.last {
            tokio::time::sleep_until(last + ADDRESS_PAUSE).await;
        }
        failures.add(Instant::now());
        Ok(failures)
    }

    async fn hashing_turn(&self) -> OwnedSemaphorePermit {
        Arc::clone(&self.hashing).acquire_owned().await.expect("the semaphore is never closed")
    }

    async fn verify_slowly(
        &self,
        address: IpAddr,
        user: &Name,
        hash: Option<&Secret>,
        password: Zeroizing<String>,
    ) -> Result<bool, RpcError> {
        let mut failures = self.address_turn(address).await?;
        let _permit = self.queue.try_acquire().map_err(|_| busy())?;
        let turn = self.hashing_turn().await;
        // Another instance of the application may have been ahead in the queue.
        let is_right = self.known.contains(user, hash, &password) || {
            let (known, user, hash) = (Arc::clone(&self.known), user.clone(), hash.cloned());
            let compare = move || {
                let right = is_password_of(&password, hash.as_ref()).then_some(hash).flatten();
                right.inspect(|hash| known.insert(user, hash, &password)).is_some()
            };
            run(turn, compare).await?
        };
        if is_right {
            failures.reset();
        }
        Ok(is_right)
    }
}

/// The turn lasts as long as the work, even if the caller goes away.
async fn run<T: Send + 'static>(
    turn: OwnedSemaphorePermit,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, RpcError> {
    let done = tokio::task::spawn_blocking(move || {
        let _turn = turn;
        work()
    });
    done.await.map_err(|_| RpcError::not_ready("the check of a password", "this node is stopping"))
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use argon2::{Algorithm, Params, Version};
    use futures::FutureExt;
    use futures::future::join_all;
    use understudy_api::error::Reason;
    use understudy_types::limits::LOGIN_FAILURES_MAX;

    use super::*;

    fn cheap_hash(password: &str) -> Secret {
        let argon2 = Argon2::new(Algorithm::Argon2id, Version::V0x13, Params::new(8, 1, 1, None).unwrap());
        Secret::new(argon2.hash_password_with_salt(password.as_bytes(), b"some salt").unwrap().to_string())
    }

    async fn attempt(passwords: &Passwords, from: usize, hash: &Secret, password: &str) -> Result<bool, Reason> {
        let (address, user) = (Ipv4Addr::from(u32::try_from(from).unwrap()).into(), "app".parse().unwrap());
        let outcome = passwords.verify(address, &user, Some(hash), Zeroizing::new(password.to_owned())).await;
        outcome.map_err(|error| error.reason)
    }

    #[test]
    fn a_hash_has_the_recommended_parameters_and_fits_only_its_password() {
        let hash = hash_password("right").unwrap();
        assert!(hash.expose().starts_with("$argon2id$v=19$m=19456,t=2,p=1$"));
        assert!(is_password_of("right", Some(&hash)));
        assert!(!is_password_of("wrong", Some(&cheap_hash("right"))));
        assert!(!is_password_of("right", Some(&Secret::new("damaged".to_owned()))));
        assert!(!is_password_of("right", None));
        assert!(hash_password("").is_err() && hash_password(&"x".repeat(PASSWORD_BYTES_MAX + 1)).is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn failures_delay_only_their_address() {
        let (passwords, hash) = (Passwords::new(), cheap_hash("right"));
        let wrong: Vec<String> = (0..100).map(|number| format!("wrong {number}")).collect();
        let guesses = join_all(wrong.iter().map(|wrong| attempt(&passwords, 1, &hash, wrong))).await;
        assert_eq!(guesses.iter().filter(|guess| **guess == Ok(false)).count(), LOGIN_FAILURES_MAX as usize);
        assert_eq!(attempt(&passwords, 2, &hash, "right").await, Ok(true));
        assert_eq!(attempt(&passwords, 1, &hash, "right").await, Err(Reason::RateLimited));
        assert_eq!(attempt(&passwords, 1, &hash, &wrong[0]).await, Err(Reason::RateLimited));
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(attempt(&passwords, 1, &hash, "right").await, Ok(true));
    }

    #[tokio::test(start_paused = true)]
    async fn a_repeated_wrong_password_counts_once_and_forgives_no_guess() {
        let (passwords, hash) = (Passwords::new(), cheap_hash("new"));
        let stale = ["old", "older"].into_iter().cycle().take(100);
        let logins = join_all(stale.map(|stale| attempt(&passwords, 1, &hash, stale))).await;
        assert!(logins.iter().all(|login| *login == Ok(false)));
        assert_eq!(attempt(&passwords, 1, &hash, "new").await, Ok(true));

        for number in 0..LOGIN_FAILURES_MAX {
            assert_eq!(attempt(&passwords, 1, &hash, "old").await, Ok(false));
            assert_eq!(attempt(&passwords, 1, &hash, &format!("guess {number}")).await, Ok(false));
        }
        assert_eq!(attempt(&passwords, 1, &hash, "another guess").await, Err(Reason::RateLimited));
    }

    #[tokio::test(start_paused = true)]
    async fn a_password_that_was_tried_too_early_is_right_once_it_is_set() {
        let passwords = Passwords::new();
        assert_eq!(attempt(&passwords, 1, &cheap_hash("old"), "new").await, Ok(false));
        assert_eq!(attempt(&passwords, 1, &cheap_hash("new"), "new").await, Ok(true));
    }

    #[tokio::test]
    async fn all_instances_of_an_application_log_in_at_once_and_later_ones_need_no_hash() {
        let (passwords, hash) = (Passwords::new(), cheap_hash("right"));
        let logins = join_all((0..2_000).map(|instance| attempt(&passwords, instance % 500, &hash, "right"))).await;
        assert!(logins.iter().all(|login| *login == Ok(true)));
        let turn = passwords.hashing_turn().await;
        // The logins above may have used up the task's budget, and then even a free lock makes it yield.
        let later = tokio::task::unconstrained(attempt(&passwords, 600, &hash, "right"));
        assert_eq!(later.now_or_never(), Some(Ok(true)));
        drop(turn);
        assert_eq!(attempt(&passwords, 600, &cheap_hash("changed"), "right").await, Ok(false));
    }

    #[tokio::test(start_paused = true)]
    async fn a_full_queue_refuses_and_allows_no_more_guesses() {
        let (passwords, hash) = (Passwords::new(), cheap_hash("right"));
        assert_eq!(attempt(&passwords, 1, &hash, "right").await, Ok(true));
        let _permits = passwords.queue.try_acquire_many(WAITING_LOGINS_MAX.try_into().unwrap()).unwrap();
        for _ in 0..LOGIN_FAILURES_MAX {
            assert_eq!(attempt(&passwords, 2, &hash, "wrong").await, Err(Reason::RateLimited));
        }
        assert_eq!(attempt(&passwords, 2, &hash, "right").await, Err(Reason::RateLimited));
        assert_eq!(attempt(&passwords, 3, &hash, "right").await, Ok(true));
    }
}
