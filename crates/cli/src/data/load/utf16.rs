//! Converts UTF-16 to UTF-8. It is recognized by the first bytes.

use std::io::{self, ErrorKind, Read};

use encoding_rs::{UTF_16BE, UTF_16LE};
use encoding_rs_io::DecodeReaderBytesBuilder;

use crate::data::file::peek;

pub fn to_utf8(bytes: Box<dyn Read>) -> io::Result<Box<dyn Read>> {
    let (start, inner) = peek(bytes, 4)?;
    let is_big_endian = match start[..] {
        // This is the byte order mark of UTF-32, which is refused later.
        [0xff, 0xfe, 0, 0] => return Ok(inner),
        // Every format begins with ASCII, so UTF-16 is also recognized without a byte order mark.
        [0xff, 0xfe, ..] | [b'\t'..=b'~', 0, b'\t'..=b'~', 0] => false,
        [0xfe, 0xff, ..] | [0, b'\t'..=b'~', 0, b'\t'..=b'~'] => true,
        _ => return Ok(inner),
    };
    let valid = ValidUtf16 { inner, is_big_endian, first_byte: None, in_pair: false, is_damaged: false };
    let encoding = if is_big_endian { UTF_16BE } else { UTF_16LE };
    Ok(Box::new(DecodeReaderBytesBuilder::new().encoding(Some(encoding)).build(valid)))
}

/// Fails at the first incomplete character, which the decoder would silently replace by U+FFFD.
struct ValidUtf16 {
    inner: Box<dyn Read>,
    is_big_endian: bool,
    /// The first half of a code unit whose second half is not read yet.
    first_byte: Option<u8>,
    /// The last code unit was a high surrogate.
    in_pair: bool,
    is_damaged: bool,
}

impl ValidUtf16 {
    fn accepts(&mut self, byte: u8) -> bool {
        let Some(first) = self.first_byte.take() else {
            self.first_byte = Some(byte);
            return true;
        };
        let upper = if self.is_big_endian { first } else { byte };
        let was_in_pair = std::mem::replace(&mut self.in_pair, matches!(upper, 0xd8..=0xdb));
        was_in_pair == matches!(upper, 0xdc..=0xdf)
    }
}

impl Read for ValidUtf16 {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut valid = 0;
        if !self.is_damaged && !buffer.is_empty() {
            let count = self.inner.read(buffer)?;
            valid = buffer[..count].iter().take_while(|byte| self.accepts(**byte)).count();
            self.is_damaged = valid < count || (count == 0 && (self.in_pair || self.first_byte.is_some()));
        }
        // The text before the damage is passed on first, so that the error gets the right line.
        if self.is_damaged && valid == 0 {
            return Err(io::Error::new(ErrorKind::InvalidData, "the UTF-16 text has an incomplete character"));
        }
        Ok(valid)
    }
}
