//! The framing of gRPC messages, for streams that are served without the generated code.

use bytes::{BufMut, Bytes};
use prost::Message;

/// Precede each message: a compression flag, and the length in four bytes.
pub const HEADER_BYTES: usize = 5;

pub fn encode(batch: &[impl Message]) -> Bytes {
    let mut frame = Vec::with_capacity(batch.iter().map(|message| HEADER_BYTES + message.encoded_len()).sum());
    for message in batch {
        frame.put_u8(0);
        frame.put_u32(u32::try_from(message.encoded_len()).expect("a commit and its previous entries are limited"));
        message.encode(&mut frame).expect("a vector grows");
    }
    frame.into()
}
