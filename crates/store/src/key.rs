//! The encoding of a user key and a version as one key, which sorts by user key and then by version.
//!
//! ```text
//! user key, each 00 as 00 FF | 00 01 | bitwise complement of the commit's end LSN, big-endian
//! ```
//!
//! * User keys keep their byte order. The terminator `00 01` is smaller than an escaped zero `00 FF` and than any
//!   other byte, so a key sorts before all longer keys that begin with it.
//! * No encoded key is a prefix of another one. Without the last 8 bytes, it therefore identifies all versions of one
//!   user key; the Bloom filters use this prefix.
//! * The complement sorts the newest version first. A read at LSN `L` seeks to `(key, L)` and finds the newest
//!   version at or below `L`.
//!
//! A system key begins with `00 00`, which no user key does, and continues like one. System keys sort first.
//!
//! A request id always has 16 bytes, so it needs no escape: `id | complement of the LSN`.

use std::borrow::Cow;

use understudy_types::limits::KEY_BYTES_MAX;
use understudy_types::{Lsn, RequestId};

use crate::api::Space;

/// The length of the version at the end of an encoded key.
pub const VERSION_BYTES: usize = 8;

/// Sorts after every encoded key.
pub(crate) static END: &[u8] = &[u8::MAX; KEY_BYTES_MAX + 1];

const ESCAPED_ZERO: [u8; 2] = [0x00, 0xFF];
const TERMINATOR: [u8; 2] = [0x00, 0x01];
/// Sorts after every version of the key and before every other key.
const AFTER_TERMINATOR: u8 = 0x02;

/// What the encoded keys of a space begin with.
fn lead(space: Space) -> &'static [u8] {
    match space {
        Space::User => &[],
        Space::System => &[0x00, 0x00],
    }
}

/// The reverse of [`encode_prefix_in`]; `None` if `prefix` is malformed.
pub(crate) fn decode_prefix_in(space: Space, prefix: &[u8]) -> Option<Cow<'_, [u8]>> {
    match space {
        // Comparing with an empty slice is slow where `memcmp` uses masked loads, because its pointer is not mapped.
        Space::User => decode_prefix(prefix),
        Space::System => decode_prefix(prefix.strip_prefix(lead(space))?),
    }
}

/// The common prefix of all versions of `user_key`.
pub fn encode_prefix(user_key: &[u8]) -> Vec<u8> {
    encode_prefix_in(Space::User, user_key)
}

pub(crate) fn encode_prefix_in(space: Space, key: &[u8]) -> Vec<u8> {
    let (lead, zeros) = (lead(space), key.iter().filter(|byte| **byte == 0).count());
    let mut out = Vec::with_capacity(lead.len() + key.len() + zeros + TERMINATOR.len() + VERSION_BYTES);
    out.extend_from_slice(lead);
    for byte in key {
        match byte {
            0 => out.extend_from_slice(&ESCAPED_ZERO),
            other => out.push(*other),
        }
    }
    out.extend_from_slice(&TERMINATOR);
    out
}

/// The key of the version that the commit ending at `lsn` wrote.
pub fn encode(user_key: &[u8], lsn: Lsn) -> Vec<u8> {
    with_version(encode_prefix(user_key), lsn)
}

pub fn with_version(mut prefix: Vec<u8>, lsn: Lsn) -> Vec<u8> {
    prefix.extend_from_slice(&(!lsn.get()).to_be_bytes());
    prefix
}

/// The key of the entry for a request id that the commit ending at `lsn` used.
pub fn encode_request(id: &RequestId, lsn: Lsn) -> Vec<u8> {
    let mut prefix = Vec::with_capacity(id.as_bytes().len() + VERSION_BYTES);
    prefix.extend_from_slice(id.as_bytes());
    with_version(prefix, lsn)
}

/// Splits an encoded key into prefix and version; `None` if it is too short.
pub fn split_version(encoded: &[u8]) -> Option<(&[u8], Lsn)> {
    let (prefix, version) = encoded.split_last_chunk::<VERSION_BYTES>()?;
    Some((prefix, Lsn::new(!u64::from_be_bytes(*version))))
}

/// The user key of a prefix; `None` if it is malformed.
pub fn decode_prefix(prefix: &[u8]) -> Option<Cow<'_, [u8]>> {
    let body = prefix.strip_suffix(&TERMINATOR)?;
    if !body.contains(&0) {
        return Some(Cow::Borrowed(body));
    }

    let mut out = Vec::with_capacity(body.len());
    let mut bytes = body.iter();
    while let Some(byte) = bytes.next() {
        if *byte == 0 && bytes.next() != Some(&0xFF) {
            return None;
        }
        out.push(*byte);
    }
    Some(Cow::Owned(out))
}

/// A key that sorts after all versions of the user key with this prefix, and before all versions of larger keys.
pub fn after_prefix(prefix: &[u8]) -> Vec<u8> {
    let mut out = prefix.to_vec();
    move_after(&mut out);
    out
}

/// [`after_prefix`] in place.
pub(crate) fn move_after(prefix: &mut [u8]) {
    if let Some(last) = prefix.last_mut() {
        *last = AFTER_TERMINATOR;
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Keys that often share prefixes and contain the special bytes.
    fn user_key() -> impl Strategy<Value = Vec<u8>> {
        proptest::collection::vec(prop_oneof![Just(0_u8), Just(1), Just(2), Just(0xFE), Just(0xFF), any::<u8>()], 0..6)
    }

    #[test]
    fn the_format_is_fixed() {
        let encoded = encode(b"a\0b", Lsn::new(1));
        assert_eq!(encoded, [b'a', 0, 0xFF, b'b', 0, 1, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0xFE]);
        assert_eq!(encode_prefix(b""), [0, 1]);
    }

    #[test]
    fn rejects_malformed_prefixes() {
        for prefix in [&b""[..], b"\0", b"a", b"a\0", b"\x01", b"a\0\x02\0\x01", b"\0\0\x01"] {
            assert_eq!(decode_prefix(prefix), None, "{prefix:?}");
        }
        assert_eq!(split_version(b"1234567"), None);
    }

    proptest! {
        #[test]
        fn sorts_by_key_and_then_newest_first(
            a in user_key(), b in user_key(), at in any::<u64>(), bt in any::<u64>()
        ) {
            let by_meaning = a.cmp(&b).then(bt.cmp(&at));
            prop_assert_eq!(encode(&a, Lsn::new(at)).cmp(&encode(&b, Lsn::new(bt))), by_meaning);
        }

        #[test]
        fn system_keys_sort_before_all_keys_of_users(system in user_key(), user in user_key(), lsn in any::<u64>()) {
            prop_assert!(with_version(encode_prefix_in(Space::System, &system), Lsn::new(lsn)) < encode_prefix(&user));
        }

        #[test]
        fn round_trips(key in user_key(), lsn in any::<u64>()) {
            let encoded = encode(&key, Lsn::new(lsn));
            let (prefix, version) = split_version(&encoded).unwrap();
            prop_assert_eq!(version, Lsn::new(lsn));
            prop_assert_eq!(decode_prefix(prefix).map(Cow::into_owned), Some(key));
        }

        #[test]
        fn no_prefix_is_a_prefix_of_another(a in user_key(), b in user_key()) {
            prop_assume!(a != b);
            prop_assert!(!encode_prefix(&b).starts_with(&encode_prefix(&a)));
        }

        #[test]
        fn after_prefix_separates_a_key_from_larger_ones(a in user_key(), b in user_key(), lsn in any::<u64>()) {
            let after = after_prefix(&encode_prefix(&a));
            prop_assert!(encode(&a, Lsn::new(lsn)) < after);
            prop_assert_eq!(encode(&b, Lsn::new(lsn)) >= after, b > a);
        }
    }
}
