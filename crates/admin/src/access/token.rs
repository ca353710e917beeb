//! Signs and verifies tokens, with an HMAC-SHA-256 and the cluster's key. Every member can verify a token, and none stores it.

use aws_lc_rs::hmac;
use understudy_rules::access::{Login, Secret, TokenProblem, token};

fn signing_key(key: &Secret) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, key.expose().as_bytes())
}

/// Times are in milliseconds since 1970.
pub fn sign(key: &Secret, login: &Login, expires_at_ms: u64) -> String {
    token::format(login, expires_at_ms, |signed| hmac::sign(&signing_key(key), signed))
}

/// Accepts any text. Whether the user and the password still exist is decided with each call.
pub fn verify(key: &Secret, token: &str, now_ms: u64) -> Result<Login, TokenProblem> {
    let is_signed = |signed: &[u8], signature: &[u8]| hmac::verify(&signing_key(key), signed, signature).is_ok();
    let (login, expires_at_ms) = token::parse(token, is_signed).ok_or(TokenProblem::Invalid)?;
    if now_ms < expires_at_ms { Ok(login) } else { Err(TokenProblem::Expired) }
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

    fn login() -> impl Strategy<Value = Login> {
        ("[b-z0-9][a-zA-Z0-9_.@-]{0,63}", any::<u64>())
            .prop_map(|(name, password_epoch)| Login { user: name.parse().unwrap(), password_epoch })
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
