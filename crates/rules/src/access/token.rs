//! The text of a token: `ust1.CLAIMS.SIGNATURE`, in base64url. The claims are the password's epoch, the expiry in milliseconds since
//! 1970, and the user's name. The caller computes and checks the signature.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;

use super::Login;

/// Tells our tokens, valid or not, from those of other systems.
pub const PREFIX: &str = "ust1.";
/// A token with the longest name has 156 bytes.
const TOKEN_BYTES_MAX: usize = 256;

/// `sign` returns the signature of the bytes that it gets.
pub fn format<S: AsRef<[u8]>>(login: &Login, expires_at_ms: u64, sign: impl FnOnce(&[u8]) -> S) -> String {
    let (epoch, expiry) = (login.password_epoch.to_be_bytes(), expires_at_ms.to_be_bytes());
    let signed = format!("{PREFIX}{}", BASE64.encode([&epoch, &expiry, login.user.as_str().as_bytes()].concat()));
    format!("{signed}.{}", BASE64.encode(sign(signed.as_bytes())))
}

/// Returns the login and its expiry. `is_signed` gets the signed bytes and the signature, before any claim is read.
pub fn parse(token: &str, is_signed: impl FnOnce(&[u8], &[u8]) -> bool) -> Option<(Login, u64)> {
    let (signed, signature) = token.rsplit_once('.').filter(|_| token.len() <= TOKEN_BYTES_MAX)?;
    if !is_signed(signed.as_bytes(), &BASE64.decode(signature).ok()?) {
        return None;
    }
    let claims = BASE64.decode(signed.strip_prefix(PREFIX)?).ok()?;
    let (epoch, rest) = claims.split_first_chunk()?;
    let (expiry, name) = rest.split_first_chunk()?;
    let login = Login { user: str::from_utf8(name).ok()?.parse().ok()?, password_epoch: u64::from_be_bytes(*epoch) };
    Some((login, u64::from_be_bytes(*expiry)))
}
