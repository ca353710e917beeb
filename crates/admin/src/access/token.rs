//! Signs and verifies tokens, with an HMAC-SHA-256 and the cluster's key. Every member can verify a token, and none stores it on disk.

use std::collections::HashMap;

use aws_lc_rs::hmac;
use parking_lot::RwLock;
use understudy_rules::access::{Login, Secret, TokenProblem, token};

/// The number of tokens that are remembered. When it is reached, all are forgotten.
const REMEMBERED_MAX: usize = 4_096;

fn signing_key(key: &Secret) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, key.expose().as_bytes())
}

/// Times are in milliseconds since 1970.
pub fn sign(key: &Secret, login: &Login, expires_at_ms: u64) -> String {
    token::format(login, expires_at_ms, |signed| hmac::sign(&signing_key(key), signed))
}

/// A login and its expiry.
type Claims = (Login, u64);

/// Remembers the tokens whose signature was right, because a client sends the same one with each request. The table hashes with a
/// random key, so the time of a lookup does not tell how much of a guess is right.
#[derive(Default)]
pub(super) struct Verifier(RwLock<Remembered>);

#[derive(Default)]
struct Remembered {
    /// The key that has signed the tokens.
    key: Option<Secret>,
    tokens: HashMap<Box<str>, Claims>,
}

impl Verifier {
    /// Accepts any text. Whether the user and the password still exist is decided with each call.
    pub fn verify(&self, key: &Secret, token: &str, now_ms: u64) -> Result<Login, TokenProblem> {
        let claims = self.recall(key, token).or_else(|| self.learn(key, token));
        let (login, expires_at_ms) = claims.ok_or(TokenProblem::Invalid)?;
        if now_ms < expires_at_ms { Ok(login) } else { Err(TokenProblem::Expired) }
    }

    fn recall(&self, key: &Secret, token: &str) -> Option<Claims> {
        let remembered = self.0.read();
        remembered.tokens.get(token).filter(|_| remembered.key.as_ref() == Some(key)).cloned()
    }

    fn learn(&self, key: &Secret, token: &str) -> Option<Claims> {
        let claims =
            token::parse(token, |signed, signature| hmac::verify(&signing_key(key), signed, signature).is_ok())?;
        let mut remembered = self.0.write();
        if remembered.key.as_ref() != Some(key) || remembered.tokens.len() >= REMEMBERED_MAX {
            *remembered = Remembered { key: Some(key.clone()), tokens: HashMap::new() };
        }
        remembered.tokens.insert(token.into(), claims.clone());
        Some(claims)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::sample::Index;
    use proptest::test_runner::RngSeed;

    use super::*;

    fn key() -> Secret {
        Secret::new("a key".to_owned())
    }

    fn verify(key: &Secret, token: &str, now_ms: u64) -> Result<Login, TokenProblem> {
        Verifier::default().verify(key, token, now_ms)
    }

    fn login() -> impl Strategy<Value = Login> {
        ("[b-z0-9][a-zA-Z0-9_.@-]{0,63}", any::<u64>())
            .prop_map(|(name, password_epoch)| Login { user: name.parse().unwrap(), password_epoch })
    }

    #[test]
    fn a_remembered_token_still_expires_and_needs_its_key() {
        let (verifier, login) = (Verifier::default(), Login { user: "ann".parse().unwrap(), password_epoch: 1 });
        let (token, other_key) = (sign(&key(), &login, 10), Secret::new("another".to_owned()));
        assert_eq!(verifier.verify(&key(), &token, 9), Ok(login.clone()));
        assert_eq!(verifier.recall(&key(), &token), Some((login.clone(), 10)));
        assert_eq!(verifier.verify(&key(), &token, 10), Err(TokenProblem::Expired));
        assert_eq!(verifier.verify(&other_key, &token, 9), Err(TokenProblem::Invalid));
        assert_eq!(verifier.verify(&other_key, &sign(&other_key, &login, 10), 9), Ok(login.clone()));
        assert_eq!(verifier.verify(&other_key, &token, 9), Err(TokenProblem::Invalid));

        for expiry in (1..).take(REMEMBERED_MAX + 1) {
            verifier.verify(&key(), &sign(&key(), &login, expiry), 0).unwrap();
        }
        assert_eq!(verifier.0.read().tokens.len(), 1);
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(25), failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn a_token_is_valid_until_it_expires_and_only_with_its_key(login in login(), expiry in 1..u64::MAX) {
            let token = sign(&key(), &login, expiry);
            prop_assert_eq!(verify(&key(), &token, expiry - 1), Ok(login));
            prop_assert_eq!(verify(&key(), &token, expiry), Err(TokenProblem::Expired));
            prop_assert_eq!(verify(&Secret::new("another".to_owned()), &token, 0), Err(TokenProblem::Invalid));
        }

        #[test]
        fn an_altered_token_is_invalid(login in login(), at: Index, other in "[ -~]") {
            let token = sign(&key(), &login, u64::MAX);
            let (head, tail) = token.split_at(at.index(token.len()));
            let replaced = format!("{head}{other}{}", &tail[1..]);
            let (inserted, removed) = (format!("{head}{other}{tail}"), format!("{head}{}", &tail[1..]));
            for altered in [replaced, inserted, removed, head.to_owned(), format!("{token}{other}")] {
                prop_assert!(altered == token || verify(&key(), &altered, 0) == Err(TokenProblem::Invalid), "{altered}");
            }
        }

        #[test]
        fn the_signature_of_one_token_does_not_fit_another(one in login(), other in login()) {
            let [one, other] = [one, other].map(|login| sign(&key(), &login, u64::MAX));
            let mixed = format!("{}.{}", one.rsplit_once('.').unwrap().0, other.rsplit_once('.').unwrap().1);
            prop_assert!(one == other || verify(&key(), &mixed, 0) == Err(TokenProblem::Invalid));
        }

        #[test]
        fn any_other_text_is_invalid(text in "(ust1\\.)?.{0,80}(\\.[A-Za-z0-9_-]{43})?") {
            prop_assert_eq!(verify(&key(), &text, 0), Err(TokenProblem::Invalid));
        }
    }
}
