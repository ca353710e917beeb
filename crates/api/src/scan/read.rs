//! Collects the entries of a page without decoding them, and decodes each one when it is taken.

use std::collections::VecDeque;

use bytes::{Buf, BufMut, Bytes};
use prost::encoding::{self, DecodeContext, WireType, check_wire_type, decode_key, decode_varint};
use prost::{DecodeError, Message};
use serde::ser::Error;

use super::{EncodedEntries, INFO, KEY, LARGE_ENTRY_BYTES_MIN, VALUE, VERSION};
use crate::v1::{Entry, KeyInfo, Position};

/// The tag and the length of a field.
const FIELD_HEAD_BYTES_MAX: usize = 11;

impl EncodedEntries {
    /// `None` if there is no entry.
    pub fn last_key(&self) -> Result<Option<Bytes>, DecodeError> {
        if self.is_empty() {
            return Ok(None);
        }
        let key = match self.large.last() {
            Some((place, entry)) if *place == self.bytes.len() => &entry.key[..],
            Some(_) | None => next_entry(&mut &self.bytes[self.last_start..])?.key,
        };
        Ok(Some(Bytes::copy_from_slice(key)))
    }

    pub fn decode(self) -> Result<Vec<Entry>, DecodeError> {
        self.into_iter().collect()
    }

    pub(super) fn merge(&mut self, kind: WireType, input: &mut impl Buf) -> Result<(), DecodeError> {
        let bytes = content_bytes(kind, input)?;
        if bytes >= LARGE_ENTRY_BYTES_MIN {
            self.push_large(Entry::decode(input.copy_to_bytes(bytes))?);
            return Ok(());
        }
        if self.is_empty() {
            self.bytes.reserve(FIELD_HEAD_BYTES_MAX + input.remaining());
        }
        self.begin_entry(bytes);
        self.bytes.put(input.take(bytes));
        Ok(())
    }
}

impl serde::Serialize for EncodedEntries {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.clone().decode().map_err(S::Error::custom)?)
    }
}

/// The keys and values of the entries share the buffer of the page.
impl IntoIterator for EncodedEntries {
    type Item = Result<Entry, DecodeError>;
    type IntoIter = EntryReader;

    fn into_iter(mut self) -> EntryReader {
        self.bytes.shrink_to_fit();
        EntryReader { bytes: self.bytes.into(), next_start: 0, large: self.large.into() }
    }
}

/// Ends after its first error.
#[derive(Debug, Default)]
pub struct EntryReader {
    bytes: Bytes,
    next_start: usize,
    large: VecDeque<(usize, Entry)>,
}

impl Iterator for EntryReader {
    type Item = Result<Entry, DecodeError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.large.front().is_some_and(|(place, _)| *place == self.next_start) {
            return self.large.pop_front().map(|(_, entry)| Ok(entry));
        }

        let mut rest = self.bytes.get(self.next_start..).filter(|rest| !rest.is_empty())?;
        let entry = next_entry(&mut rest);
        self.next_start = self.bytes.len() - if entry.is_ok() { rest.len() } else { 0 };
        if entry.is_err() {
            self.large.clear();
        }

        let shared = |part| self.bytes.slice_ref(part);
        Some(entry.map(|Fields { key, value, version, info }| Entry {
            key: shared(key),
            value: shared(value),
            version,
            info,
        }))
    }
}

#[derive(Default)]
struct Fields<'a> {
    key: &'a [u8],
    value: &'a [u8],
    version: Option<Position>,
    info: Option<KeyInfo>,
}

#[inline]
fn next_entry<'a>(entries: &mut &'a [u8]) -> Result<Fields<'a>, DecodeError> {
    let (_, kind) = decode_key(entries)?;
    let input = &mut content(kind, entries)?;

    let mut fields = Fields::default();
    while !input.is_empty() {
        let (field, kind) = decode_key(input)?;
        let context = DecodeContext::default();
        match field {
            KEY => fields.key = content(kind, input)?,
            VALUE => fields.value = content(kind, input)?,
            VERSION => encoding::message::merge(kind, fields.version.get_or_insert_default(), input, context)?,
            INFO => encoding::message::merge(kind, fields.info.get_or_insert_default(), input, context)?,
            _ => encoding::skip_field(kind, field, input, context)?,
        }
    }
    Ok(fields)
}

#[inline]
fn content<'a>(kind: WireType, input: &mut &'a [u8]) -> Result<&'a [u8], DecodeError> {
    let bytes = content_bytes(kind, input)?;
    let (content, rest) = input.split_at(bytes);
    *input = rest;
    Ok(content)
}

/// Reads the length of a field, and checks that its content is complete.
#[inline]
#[expect(deprecated, reason = "prost has no other constructor for its error")]
fn content_bytes(kind: WireType, input: &mut impl Buf) -> Result<usize, DecodeError> {
    check_wire_type(WireType::LengthDelimited, kind)?;
    let bytes = usize::try_from(decode_varint(input)?).ok().filter(|bytes| *bytes <= input.remaining());
    bytes.ok_or_else(|| DecodeError::new("an entry of a scan is cut off"))
}
