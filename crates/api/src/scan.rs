//! The message `ScanResponse`, written by hand, so that its entries stay in their encoded form.
//!
//! A server encodes each entry once, from slices that it has borrowed. A node that forwards a page decodes none of them, and a client
//! decodes each one when it is taken. This uses functions that are not part of prost's public API, so its version is pinned.
//!
//! With generated code over slices of the page, the row `scans` of the benchmarks loses a quarter of its rate. Only large entries
//! use that code, because it does not copy them.

mod read;
mod write;

use bytes::{Buf, BufMut, Bytes};
use prost::encoding::{self, DecodeContext, WireType};
use prost::{DecodeError, Message};

pub use self::read::EntryReader;
use crate::v1::{Entry, Position};

/// The fields of `ScanResponse`.
const ENTRIES: u32 = 1;
const READ_POSITION: u32 = 2;
const TOKEN: u32 = 3;
const REVERSE: u32 = 4;

/// The fields of `Entry`.
const KEY: u32 = 1;
const VALUE: u32 = 2;
const VERSION: u32 = 3;
const INFO: u32 = 4;

/// An entry of this size is not copied into the encoded ones.
pub const LARGE_ENTRY_BYTES_MIN: usize = 32 << 10;

/// One page of a scan; `kv.proto` describes the fields.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default, serde::Serialize)]
pub struct ScanResponse {
    pub entries: EncodedEntries,
    pub read_position: Option<Position>,
    pub token: Bytes,
    pub reverse: bool,
}

/// The field `entries`, as it is on the wire.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub struct EncodedEntries {
    bytes: Vec<u8>,
    count: usize,
    last_start: usize,
    /// Each with the place in `bytes` at which it belongs.
    large: Vec<(usize, Entry)>,
}

impl EncodedEntries {
    pub fn len(&self) -> usize {
        self.count
    }

    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    fn push_large(&mut self, entry: Entry) {
        self.count += 1;
        self.large.push((self.bytes.len(), entry));
    }

    /// The content of the entry must follow.
    #[inline]
    fn begin_entry(&mut self, content_bytes: usize) {
        self.count += 1;
        self.last_start = self.bytes.len();
        write::begin_field(ENTRIES, content_bytes, &mut self.bytes);
    }
}

impl Message for ScanResponse {
    fn encode_raw(&self, out: &mut impl BufMut) {
        let mut written = 0;
        for (place, entry) in &self.entries.large {
            out.put_slice(&self.entries.bytes[written..*place]);
            encoding::message::encode(ENTRIES, entry, out);
            written = *place;
        }
        out.put_slice(&self.entries.bytes[written..]);

        if let Some(position) = &self.read_position {
            encoding::message::encode(READ_POSITION, position, out);
        }
        if !self.token.is_empty() {
            encoding::bytes::encode(TOKEN, &self.token, out);
        }
        if self.reverse {
            encoding::bool::encode(REVERSE, &true, out);
        }
    }

    fn encoded_len(&self) -> usize {
        let position =
            self.read_position.map_or(0, |position| encoding::message::encoded_len(READ_POSITION, &position));
        let token = if self.token.is_empty() { 0 } else { encoding::bytes::encoded_len(TOKEN, &self.token) };
        let reverse = if self.reverse { encoding::bool::encoded_len(REVERSE, &true) } else { 0 };
        let large = self.entries.large.iter().map(|(_, entry)| encoding::message::encoded_len(ENTRIES, entry));
        self.entries.bytes.len() + large.sum::<usize>() + position + token + reverse
    }

    fn merge_field(
        &mut self,
        field: u32,
        kind: WireType,
        input: &mut impl Buf,
        context: DecodeContext,
    ) -> Result<(), DecodeError> {
        match field {
            ENTRIES => self.entries.merge(kind, input),
            READ_POSITION => encoding::message::merge(kind, self.read_position.get_or_insert_default(), input, context),
            TOKEN => encoding::bytes::merge(kind, &mut self.token, input, context),
            REVERSE => encoding::bool::merge(kind, &mut self.reverse, input, context),
            _ => encoding::skip_field(kind, field, input, context),
        }
    }

    fn clear(&mut self) {
        *self = Self::default();
    }
}

#[cfg(test)]
mod tests;
