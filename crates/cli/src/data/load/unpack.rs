//! Removes the compression of an input, and converts UTF-16 to UTF-8. Both are recognized by the first bytes, so the name
//! of a file does not matter.

use std::io::{self, Cursor, ErrorKind, Read};

use encoding_rs::{UTF_16BE, UTF_16LE};
use encoding_rs_io::DecodeReaderBytesBuilder;
use flate2::read::MultiGzDecoder;

/// The content of an input. Damaged content is reported as [`ErrorKind::InvalidData`], with a message for the user.
pub struct Unpacked {
    pub text: Box<dyn Read>,
    pub was_compressed: bool,
}

pub fn unpack(raw: Box<dyn Read>) -> io::Result<Unpacked> {
    let (start, raw) = peek(raw)?;
    let (bytes, was_compressed) = match start[..] {
        [0x1f, 0x8b, ..] => (Decompressed::boxed(MultiGzDecoder::new(raw), "gzip"), true),
        // The second pattern is a skippable frame, with which the output of pzstd begins.
        [0x28, 0xb5, 0x2f, 0xfd] | [0x50..=0x5f, 0x2a, 0x4d, 0x18] => {
            (Decompressed::boxed(zstd::Decoder::new(raw)?, "zstd"), true)
        }
        _ => (raw, false),
    };
    Ok(Unpacked { text: to_utf8(bytes)?, was_compressed })
}

fn to_utf8(bytes: Box<dyn Read>) -> io::Result<Box<dyn Read>> {
    let (start, inner) = peek(bytes)?;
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

/// Returns the first four bytes, and a reader that begins with them again.
fn peek(mut reader: Box<dyn Read>) -> io::Result<(Vec<u8>, Box<dyn Read>)> {
    let mut start = Vec::new();
    reader.by_ref().take(4).read_to_end(&mut start)?;
    Ok((start.clone(), Box::new(Cursor::new(start).chain(reader))))
}

/// Tells the errors of a decompressor from those of the operating system.
struct Decompressed<R> {
    inner: R,
    tool: &'static str,
    /// Why the data is damaged. Every later read fails too, although the decompressor may report a normal end.
    damage: Option<String>,
}

impl<R: Read + 'static> Decompressed<R> {
    fn boxed(inner: R, tool: &'static str) -> Box<dyn Read> {
        Box::new(Self { inner, tool, damage: None })
    }
}

impl<R: Read> Read for Decompressed<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let tool = self.tool;
        let damage = match self.damage.take() {
            Some(damage) => damage,
            None => match self.inner.read(buffer) {
                Err(error) if error.kind() == ErrorKind::UnexpectedEof => format!("the {tool} data is incomplete"),
                Err(error) if error.raw_os_error().is_none() => {
                    format!("the {tool} data cannot be decompressed ({error}); test the file with `{tool} -t`")
                }
                result => return result,
            },
        };
        Err(io::Error::new(ErrorKind::InvalidData, self.damage.insert(damage).clone()))
    }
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
