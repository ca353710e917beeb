//! Ids of clusters, nodes, processes, leases and requests, and the version of the cluster state.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("\"{text}\" is not a {kind}: expected {digits} hexadecimal digits, not all zero")]
pub struct ParseIdError {
    pub text: String,
    /// The name of the id type, for the message.
    pub kind: &'static str,
    /// The expected number of digits.
    pub digits: usize,
}

fn parse_hex(text: &str, kind: &'static str, digits: usize) -> Result<u128, ParseIdError> {
    let well_formed = text.len() == digits && text.bytes().all(|b| b.is_ascii_hexdigit());
    match u128::from_str_radix(text, 16) {
        Ok(value) if well_formed && value != 0 => Ok(value),
        Ok(_) | Err(_) => Err(ParseIdError { text: text.to_owned(), kind, digits }),
    }
}

macro_rules! random_id {
    ($(#[$doc:meta])* $name:ident, $kind:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(u64);

        impl $name {
            /// Zero stands for "none".
            pub const fn new(number: u64) -> Self {
                Self(number)
            }

            pub const fn get(self) -> u64 {
                self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{:016x}", self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(self, f)
            }
        }

        impl FromStr for $name {
            type Err = ParseIdError;

            fn from_str(text: &str) -> Result<Self, Self::Err> {
                let value = parse_hex(text, $kind, 16)?;
                Ok(Self(u64::try_from(value).expect("16 hexadecimal digits fit into 64 bits")))
            }
        }
    };
}

random_id!(
    /// Identifies a data directory: a random number, drawn when the directory is created. A node that comes
    /// back with an empty directory therefore has a new id.
    NodeId,
    "node id"
);
random_id!(
    /// Identifies one run of a node process: a random number, drawn at each start.
    Incarnation,
    "incarnation"
);
random_id!(
    /// Identifies a cluster: a random number, drawn at bootstrap. Clusters with different ids never exchange
    /// WAL.
    SystemId,
    "system identifier"
);
random_id!(
    /// Identifies a lease: a random number below 2^63, so that it fits the signed integers of other languages.
    LeaseId,
    "lease id"
);
random_id!(
    /// Tells a subscription from an earlier one of the same name: a random number, drawn when it is created.
    SubscriptionId,
    "subscription id"
);

/// The version of the cluster state; every command that changes the state increments it.
///
/// It is the fencing token of the control side: a command carries the generation that it was planned against
/// and is rejected if the state has changed since.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Generation(u64);

impl Generation {
    /// Zero is the empty state.
    pub const fn new(number: u64) -> Self {
        Self(number)
    }

    pub const fn get(self) -> u64 {
        self.0
    }

    pub fn next(self) -> Self {
        Self(self.0.checked_add(1).expect("a generation stays within 64 bits"))
    }
}

impl fmt::Display for Generation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

/// Makes a commit take effect exactly once: 16 unique bytes that the client sends again with every retry of the
/// same commit.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct RequestId([u8; 16]);

impl RequestId {
    /// The ids of a deliberate series are at least this far apart. That tells them from ids that a program merely numbers.
    pub const SERIES_STEP: u128 = 1 << 16;
    /// The first and the last bytes of a bulk id. No id that begins with the time has them, and one in 2^32 random ids.
    const BULK_MARK: [u8; 2] = [0xB0, 0x1C];

    pub const fn new(bytes: [u8; 16]) -> Self {
        Self(bytes)
    }

    /// This id with the first 10 bytes of `other`. Commits whose ids share them are a series, which is undone as a whole.
    #[must_use]
    pub fn in_series_of(mut self, other: Self) -> Self {
        const SERIES_BYTES: usize = 10;
        self.0[..SERIES_BYTES].copy_from_slice(&other.0[..SERIES_BYTES]);
        self
    }

    /// This id with the mark of a commit whose keys do not belong together. An undo may take back a part of such a commit.
    #[must_use]
    pub fn marked_as_bulk(mut self) -> Self {
        self.0[..2].copy_from_slice(&Self::BULK_MARK);
        self.0[14..].copy_from_slice(&Self::BULK_MARK);
        self
    }

    pub fn is_bulk(self) -> bool {
        self == self.marked_as_bulk()
    }

    pub const fn as_bytes(&self) -> &[u8; 16] {
        &self.0
    }
}

impl fmt::Display for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", u128::from_be_bytes(self.0))
    }
}

impl fmt::Debug for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for RequestId {
    type Err = ParseIdError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        // Programs often make their request ids as UUIDs, and log them in that form.
        let is_uuid = text.split('-').map(str::len).eq([8, 4, 4, 4, 12]);
        let digits = if is_uuid { text.replace('-', "") } else { text.to_owned() };
        Ok(Self(parse_hex(&digits, "request id", 32)?.to_be_bytes()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_round_trip_through_text() {
        let id = NodeId::new(0x00ab_cdef_0123_4567);
        assert_eq!(id.to_string(), "00abcdef01234567");
        assert_eq!(id.to_string().parse(), Ok(id));
        let request = RequestId::new(*b"0123456789abcdef");
        assert_eq!(request.to_string().parse(), Ok(request));
        assert_eq!("30313233-3435-3637-3839-616263646566".parse(), Ok(request));
    }

    #[test]
    fn a_bulk_id_has_its_mark_at_both_ends() {
        let marked = RequestId::new([0x11; 16]).marked_as_bulk();
        assert_eq!(marked.to_string(), "b01c111111111111111111111111b01c");
        assert!(marked.is_bulk());
        for text in ["b01c1111111111111111111111111111", "1111111111111111111111111111b01c"] {
            assert!(!text.parse::<RequestId>().unwrap().is_bulk(), "{text}");
        }
    }

    #[test]
    fn the_error_for_a_malformed_id_names_the_kind_of_id() {
        for text in ["", "0000000000000000", "+0abcdef01234567", "00abcdef0123456", "00abcdef0123456g"] {
            let error = text.parse::<NodeId>().expect_err(text);
            assert!(error.to_string().contains("node id"), "{error}");
        }
    }
}
