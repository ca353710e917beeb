//! Encodes a message without copying its large values: they become pieces of their own, which HTTP/2 writes to the socket.
//!
//! A piece keeps its whole buffer in memory. That suits what was read from the store, but not the results of a transaction, which may
//! be a part of a large request.

use bytes::buf::UninitSlice;
use bytes::{Buf, BufMut, Bytes};
use prost::Message;
use understudy_database::memory::LARGE_VALUE_BYTES_MIN;

use crate::frames::HEADER_BYTES;

/// Bytes that are counted together, and sent one after the other.
#[derive(Debug, Default)]
pub struct Pieces {
    /// Empty unless there is a large value.
    pub leading: Vec<Bytes>,
    pub last: Bytes,
}

impl Pieces {
    /// A whole message of gRPC.
    pub fn framed(message: &impl Message) -> Self {
        let bytes = message.encoded_len();
        let mut writer = Writer::new(HEADER_BYTES + bytes);
        writer.put_u8(0);
        writer.put_u32(u32::try_from(bytes).expect("the results of a call are limited"));
        writer.end_with(message)
    }

    /// A part of such a message.
    pub fn unframed(part: &impl Message) -> Self {
        Writer::new(part.encoded_len()).end_with(part)
    }

    pub fn leading_bytes(&self) -> usize {
        self.leading.iter().map(Bytes::len).sum()
    }

    pub fn bytes(&self) -> usize {
        self.leading_bytes() + self.last.len()
    }

    pub fn joined(mut self) -> Bytes {
        if self.leading.is_empty() {
            return self.last;
        }
        self.leading.push(self.last);
        self.leading.concat().into()
    }
}

impl From<Bytes> for Pieces {
    fn from(last: Bytes) -> Self {
        Self { leading: Vec::new(), last }
    }
}

struct Writer {
    closed: Vec<Bytes>,
    open: Vec<u8>,
}

impl Writer {
    fn new(bytes: usize) -> Self {
        Self { closed: Vec::new(), open: Vec::with_capacity(bytes) }
    }

    fn end_with(mut self, message: &impl Message) -> Pieces {
        message.encode_raw(&mut self);
        let last = if self.open.is_empty() { self.closed.pop().unwrap_or_default() } else { self.close() };
        Pieces { leading: self.closed, last }
    }

    /// Frees the spare room, which nobody counts.
    fn close(&mut self) -> Bytes {
        std::mem::take(&mut self.open).into_boxed_slice().into()
    }
}

#[expect(unsafe_code, reason = "the methods on which safety depends are those of the vector")]
unsafe impl BufMut for Writer {
    #[inline]
    fn remaining_mut(&self) -> usize {
        self.open.remaining_mut()
    }

    #[inline]
    unsafe fn advance_mut(&mut self, bytes: usize) {
        // SAFETY: the caller has initialized these bytes of `chunk_mut`, which are those of the vector.
        unsafe { self.open.advance_mut(bytes) }
    }

    #[inline]
    fn chunk_mut(&mut self) -> &mut UninitSlice {
        self.open.chunk_mut()
    }

    #[inline]
    fn put_slice(&mut self, bytes: &[u8]) {
        self.open.extend_from_slice(bytes);
    }

    /// prost passes each field of bytes to this method, as `Bytes`.
    #[inline]
    fn put<T: Buf>(&mut self, mut field: T) {
        if field.remaining() < LARGE_VALUE_BYTES_MIN {
            return self.open.put(field);
        }
        let before = self.close();
        self.closed.extend([before, field.copy_to_bytes(field.remaining())]);
    }
}

#[cfg(test)]
mod tests {
    use understudy_api::v1::{Entry, ScanResponse};

    use super::*;
    use crate::frames::encode;

    #[test]
    fn the_pieces_have_the_bytes_of_the_message_and_share_its_large_values() {
        let large = LARGE_VALUE_BYTES_MIN;
        for sizes in [&[][..], &[0], &[large - 1, 5], &[large], &[large, large], &[5, large, 7]] {
            let values = Vec::from_iter(sizes.iter().map(|bytes| Bytes::from(vec![7; *bytes])));
            let entries = values.iter().map(|value| Entry { value: value.clone(), ..Entry::default() }).collect();
            let page = ScanResponse { entries, ..ScanResponse::default() };

            let pieces = Pieces::framed(&page);
            let all = || pieces.leading.iter().chain([&pieces.last]);
            assert!(all().all(|piece| !piece.is_empty()));
            for value in values.iter().filter(|value| !value.is_empty()) {
                assert_eq!(all().any(|piece| piece.as_ptr() == value.as_ptr()), value.len() >= large, "{sizes:?}");
            }
            assert_eq!(pieces.bytes(), HEADER_BYTES + page.encoded_len());
            assert_eq!(Pieces::unframed(&page).joined(), page.encode_to_vec());
            assert_eq!(pieces.joined(), encode(&[page]));
        }
    }
}
