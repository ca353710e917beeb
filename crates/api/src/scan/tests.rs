use proptest::prelude::*;

use super::*;
use crate::v1::{Entry, KeyInfo};

/// What prost generates for the message.
#[derive(Clone, PartialEq, Message)]
struct Generated {
    #[prost(message, repeated, tag = "1")]
    entries: Vec<Entry>,
    #[prost(message, optional, tag = "2")]
    read_position: Option<Position>,
    #[prost(bytes = "bytes", tag = "3")]
    token: Bytes,
    #[prost(bool, tag = "4")]
    reverse: bool,
}

fn number() -> impl Strategy<Value = u64> {
    (any::<u64>(), 0..=64_u32).prop_map(|(number, shift)| number.checked_shr(shift).unwrap_or(0))
}

fn bytes() -> impl Strategy<Value = Bytes> {
    let length = prop_oneof![0..3_usize, 110..140_usize, 16_370..16_400_usize, 32_700..32_800_usize];
    (any::<u8>(), length).prop_map(|(byte, length)| vec![byte; length].into())
}

fn position() -> impl Strategy<Value = Option<Position>> {
    prop::option::of((0..300_u32, number()).prop_map(|(timeline, lsn)| Position { timeline, lsn }))
}

fn entry() -> impl Strategy<Value = Entry> {
    let ttl = prop::option::of(number().prop_map(crate::convert::duration_from_millis));
    let info = (number(), number(), number(), ttl).prop_map(|(created_lsn, write_count, lease, ttl)| KeyInfo {
        created_lsn,
        write_count,
        lease,
        ttl,
    });
    (bytes(), bytes(), position(), prop::option::of(info)).prop_map(|(key, value, version, info)| Entry {
        key,
        value,
        version,
        info,
    })
}

fn page() -> impl Strategy<Value = Generated> {
    (prop::collection::vec(entry(), 0..5), position(), bytes(), any::<bool>())
        .prop_map(|(entries, read_position, token, reverse)| Generated { entries, read_position, token, reverse })
}

fn decode(wire: &[u8]) -> Option<Generated> {
    let ScanResponse { entries, read_position, token, reverse } = ScanResponse::decode(wire).ok()?;
    let last_key = entries.last_key();
    let count = entries.len();
    let entries = entries.decode().ok()?;
    assert_eq!((count, last_key), (entries.len(), Ok(entries.last().map(|entry| entry.key.clone()))));
    Some(Generated { entries, read_position, token, reverse })
}

proptest! {
    #[test]
    fn a_page_has_the_bytes_of_generated_code(page in page()) {
        let Generated { entries, read_position, token, reverse } = page.clone();
        let ours = ScanResponse { entries: entries.into_iter().collect(), read_position, token, reverse };
        let wire = ours.encode_to_vec();
        prop_assert_eq!(ours.encoded_len(), wire.len());
        prop_assert_eq!(&wire, &page.encode_to_vec());
        prop_assert_eq!(decode(&wire), Some(page));
    }

    /// Changed bytes give unknown fields, repeated ones, and all kinds of errors.
    #[test]
    fn any_bytes_decode_as_in_generated_code(
        pages in prop::collection::vec(page(), 1..3),
        changes in prop::collection::vec((0..400_usize, any::<u8>()), 0..3),
        cut_bytes in prop_oneof![Just(0), 0..20_usize],
    ) {
        let mut wire = Vec::from_iter(pages.iter().flat_map(Message::encode_to_vec));
        for (index, byte) in changes {
            wire.get_mut(index).into_iter().for_each(|old| *old = byte);
        }
        wire.truncate(wire.len().saturating_sub(cut_bytes));
        prop_assert_eq!(decode(&wire), Generated::decode(&wire[..]).ok());
    }
}

#[test]
fn the_fields_are_those_of_the_definition() {
    let files = prost_types::FileDescriptorSet::decode(crate::v1::FILE_DESCRIPTOR_SET).unwrap();
    let fields = |name| {
        let message = files.file.iter().flat_map(|file| &file.message_type).find(|message| message.name() == name);
        Vec::from_iter(message.unwrap().field.iter().map(|field| (field.name(), field.number().cast_unsigned())))
    };
    let of_page = [("entries", ENTRIES), ("read_position", READ_POSITION), ("token", TOKEN), ("reverse", REVERSE)];
    assert_eq!(fields("ScanResponse"), of_page);
    assert_eq!(fields("Entry"), [("key", KEY), ("value", VALUE), ("version", VERSION), ("info", INFO)]);
}
