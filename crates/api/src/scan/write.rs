//! Encodes the entries of a page, with the same bytes as generated code.

use prost::encoding::{self, WireType, encode_key, encode_varint, encoded_len_varint, key_len};

use super::{EncodedEntries, INFO, KEY, LARGE_ENTRY_BYTES_MIN, VALUE, VERSION};
use crate::v1::{Entry, KeyInfo, Position};

/// What an ordinary entry needs beside its key and value.
const FRAMING_BYTES: usize = 32;

impl EncodedEntries {
    /// `data_bytes` counts the keys and values.
    pub fn with_capacity(entries: usize, data_bytes: usize) -> Self {
        Self { bytes: Vec::with_capacity(data_bytes + entries * FRAMING_BYTES), ..Self::default() }
    }

    pub fn push(&mut self, key: &[u8], value: &[u8], version: Option<&Position>, info: Option<&KeyInfo>) {
        let version_bytes = version.map_or(0, |version| encoding::message::encoded_len(VERSION, version));
        let info_bytes = info.map_or(0, |info| encoding::message::encoded_len(INFO, info));
        self.begin_entry(slice_bytes(KEY, key) + slice_bytes(VALUE, value) + version_bytes + info_bytes);

        let out = &mut self.bytes;
        put_slice(KEY, key, out);
        put_slice(VALUE, value, out);
        if let Some(version) = version {
            encoding::message::encode(VERSION, version, out);
        }
        if let Some(info) = info {
            encoding::message::encode(INFO, info, out);
        }
    }
}

impl FromIterator<Entry> for EncodedEntries {
    fn from_iter<I: IntoIterator<Item = Entry>>(entries: I) -> Self {
        let mut encoded = Self::default();
        for entry in entries {
            if entry.value.len() >= LARGE_ENTRY_BYTES_MIN {
                encoded.push_large(entry);
            } else {
                encoded.push(&entry.key, &entry.value, entry.version.as_ref(), entry.info.as_ref());
            }
        }
        encoded
    }
}

#[inline]
pub(super) fn begin_field(field: u32, content_bytes: usize, out: &mut Vec<u8>) {
    encode_key(field, WireType::LengthDelimited, out);
    encode_varint(content_bytes as u64, out);
}

#[inline]
fn slice_bytes(field: u32, content: &[u8]) -> usize {
    if content.is_empty() { 0 } else { key_len(field) + encoded_len_varint(content.len() as u64) + content.len() }
}

#[inline]
fn put_slice(field: u32, content: &[u8], out: &mut Vec<u8>) {
    if !content.is_empty() {
        begin_field(field, content.len(), out);
        out.extend_from_slice(content);
    }
}
