//! Session tokens. A client passes the token from one call to the next, so that no later read returns an older
//! state.
//!
//! A token contains a position in the log of one cluster. Clients treat it as opaque bytes. It is not a secret
//! and grants no rights; the checksum detects corrupted tokens, and the system id detects tokens of other
//! clusters.
//!
//! | bytes | what |
//! |---|---|
//! | 1 | format version, 1 |
//! | 8 | system id, little-endian |
//! | 4 | timeline, little-endian |
//! | 8 | LSN, little-endian |
//! | 4 | CRC32C of the bytes before it, little-endian |

use std::fmt;
use std::str::FromStr;

use crate::text::shown;
use crate::{Lsn, Position, SystemId, TimelineId};

const FORMAT_VERSION: u8 = 1;
const BODY_BYTES: usize = 21;

/// A position in the log of one cluster; the module documentation describes the format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct SessionToken {
    pub system_id: SystemId,
    /// Timeline zero means that nothing was written yet.
    pub position: Position,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    #[error("the session token has {bytes} bytes instead of {}: pass it back unchanged", SessionToken::BYTES)]
    Length { bytes: usize },
    #[error(
        "the session token has format version {version}, this binary reads version {FORMAT_VERSION}: start a new session"
    )]
    Version { version: u8 },
    #[error("the session token is corrupted (checksum {found:08x}, expected {expected:08x}): pass it back unchanged")]
    Checksum { found: u32, expected: u32 },
    #[error(
        "\"{shown}\" is not a session token: expected {} hexadecimal digits",
        SessionToken::BYTES * 2
    )]
    Hex {
        /// The given text, truncated.
        shown: String,
    },
}

impl SessionToken {
    pub const BYTES: usize = BODY_BYTES + 4;

    pub const fn new(system_id: SystemId, position: Position) -> Self {
        Self { system_id, position }
    }

    pub fn to_bytes(&self) -> [u8; Self::BYTES] {
        let mut bytes = [0; Self::BYTES];
        bytes[0] = FORMAT_VERSION;
        bytes[1..9].copy_from_slice(&self.system_id.get().to_le_bytes());
        bytes[9..13].copy_from_slice(&self.position.timeline.get().to_le_bytes());
        bytes[13..BODY_BYTES].copy_from_slice(&self.position.lsn.get().to_le_bytes());
        let crc = crc32c::crc32c(&bytes[..BODY_BYTES]);
        bytes[BODY_BYTES..].copy_from_slice(&crc.to_le_bytes());
        bytes
    }

    /// Checks the format version first, so that a token of another version reports that and not its length.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, TokenError> {
        match bytes.first() {
            Some(&version) if version != FORMAT_VERSION => return Err(TokenError::Version { version }),
            Some(_) | None => {}
        }
        let wrong_length = || TokenError::Length { bytes: bytes.len() };
        let bytes: &[u8; Self::BYTES] = bytes.try_into().map_err(|_| wrong_length())?;
        let (body, crc) = bytes.split_at(BODY_BYTES);
        let number = |range: std::ops::Range<usize>| {
            body[range].iter().rev().fold(0_u64, |number, byte| number << 8 | u64::from(*byte))
        };
        let expected = crc32c::crc32c(body);
        let found = crc.iter().rev().fold(0_u32, |number, byte| number << 8 | u32::from(*byte));
        if found != expected {
            return Err(TokenError::Checksum { found, expected });
        }
        let timeline = u32::try_from(number(9..13)).expect("four bytes");
        let position = Position::new(TimelineId::new(timeline), Lsn::new(number(13..BODY_BYTES)));
        Ok(Self { system_id: SystemId::new(number(1..9)), position })
    }
}

impl fmt::Display for SessionToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.to_bytes()))
    }
}

impl FromStr for SessionToken {
    type Err = TokenError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut bytes = [0; Self::BYTES];
        hex::decode_to_slice(text, &mut bytes).map_err(|_| TokenError::Hex { shown: shown(text) })?;
        Self::from_bytes(&bytes)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn token() -> SessionToken {
        SessionToken::new(SystemId::new(0xABCD), Position::new(TimelineId::new(3), Lsn::new(0x0100_00A0)))
    }

    #[test]
    fn the_format_is_fixed() {
        let text = token().to_string();
        assert_eq!(&text[..42], "01cdab00000000000003000000a000000100000000");
        assert_eq!(text.len(), 50);
    }

    #[test]
    fn each_kind_of_invalid_token_has_its_own_error() {
        let bytes = token().to_bytes();
        assert_eq!(SessionToken::from_bytes(&bytes[..24]), Err(TokenError::Length { bytes: 24 }));
        assert_eq!(SessionToken::from_bytes(&[]), Err(TokenError::Length { bytes: 0 }));
        let mut later = bytes;
        later[0] = 9;
        assert_eq!(SessionToken::from_bytes(&later), Err(TokenError::Version { version: 9 }));
        let mut forged = bytes;
        forged[13] ^= 1;
        assert!(matches!(SessionToken::from_bytes(&forged), Err(TokenError::Checksum { .. })));
        for text in ["", "zz", "0x01", &"0".repeat(10_000), &token().to_string()[1..], "ä"] {
            let error = text.parse::<SessionToken>().expect_err(text);
            assert!(matches!(error, TokenError::Hex { .. }) && error.to_string().len() < 200, "{error}");
        }
        assert!(token().to_string().to_uppercase().parse::<SessionToken>().is_ok());
    }

    proptest! {
        #[test]
        fn reads_what_it_writes(system: u64, timeline: u32, lsn: u64) {
            let token = SessionToken::new(SystemId::new(system), Position::new(TimelineId::new(timeline), Lsn::new(lsn)));
            prop_assert_eq!(SessionToken::from_bytes(&token.to_bytes()), Ok(token));
            prop_assert_eq!(token.to_string().parse(), Ok(token));
        }

        #[test]
        fn accepted_bytes_are_exactly_a_token(bytes in proptest::collection::vec(any::<u8>(), 0..60)) {
            if let Ok(token) = SessionToken::from_bytes(&bytes) {
                prop_assert_eq!(token.to_bytes().to_vec(), bytes);
            }
        }

        #[test]
        fn one_changed_bit_is_noticed(bit in 0..SessionToken::BYTES * 8) {
            let mut bytes = token().to_bytes();
            bytes[bit / 8] ^= 1 << (bit % 8);
            prop_assert!(SessionToken::from_bytes(&bytes).is_err());
        }
    }
}
