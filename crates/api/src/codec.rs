//! The codec of the generated clients and servers. It is tonic's, with a faster encoder and decoder, and smaller buffers.

use std::marker::PhantomData;

use bytes::{Buf, BufMut};
use prost::Message;
use tonic::Status;
use tonic::codec::{self, BufferSettings, DecodeBuf, EncodeBuf};

/// A larger message is not copied, because no budget counts the copy, of which each thread can have one.
const COPIED_BYTES_MAX: usize = 512 << 10;

/// Each call has two buffers, which grow as needed. Up to this size, glibc takes them from the cache of the thread.
const FIRST_BUFFER_BYTES: usize = 1 << 10;
/// A stream sends its ready messages together, until they have this size. It is tonic's default.
const BATCH_BYTES: usize = 32 << 10;

fn buffers() -> BufferSettings {
    BufferSettings::new(FIRST_BUFFER_BYTES, BATCH_BYTES)
}

/// Encodes `T`, and decodes `U`.
pub struct Codec<T, U>(PhantomData<(T, U)>);

impl<T, U> Default for Codec<T, U> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<T: Message + 'static, U: Message + Default + 'static> codec::Codec for Codec<T, U> {
    type Encode = T;
    type Decode = U;
    type Encoder = Encoder<T>;
    type Decoder = Decoder<U>;

    fn encoder(&mut self) -> Encoder<T> {
        Encoder(PhantomData)
    }

    fn decoder(&mut self) -> Decoder<U> {
        Decoder(PhantomData)
    }
}

pub struct Encoder<T>(PhantomData<T>);

impl<T: Message> codec::Encoder for Encoder<T> {
    type Item = T;
    type Error = Status;

    fn buffer_settings(&self) -> BufferSettings {
        buffers()
    }

    /// In tonic's buffer, each byte of a tag or a number costs a call of `memcpy`. A vector and one copy are cheaper.
    fn encode(&mut self, message: T, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        let bytes = message.encoded_len();
        buffer.reserve(bytes);
        if bytes > COPIED_BYTES_MAX {
            message.encode_raw(buffer);
        } else {
            let mut encoded = Vec::with_capacity(bytes);
            message.encode_raw(&mut encoded);
            buffer.put_slice(&encoded);
        }
        Ok(())
    }
}

pub struct Decoder<U>(PhantomData<U>);

impl<U: Message + Default> codec::Decoder for Decoder<U> {
    type Item = U;
    type Error = Status;

    fn buffer_settings(&self) -> BufferSettings {
        buffers()
    }

    /// Fields are cut out of `Bytes` much faster than out of tonic's buffer. Neither copies them.
    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<U>, Status> {
        let message = buffer.copy_to_bytes(buffer.remaining());
        U::decode(message).map(Some).map_err(|error| Status::internal(error.to_string()))
    }
}
