//! Converts a stream of UTF-16 to UTF-8. Other input passes unchanged, so that the parsers can name the place of a bad byte.

use std::io::{self, BufRead, BufReader, Cursor, ErrorKind, Read};

use encoding_rs::{Decoder, DecoderResult, UTF_8};
use understudy_types::decode::encoding_of;

use crate::data::file::peek;

pub fn to_utf8(bytes: Box<dyn Read>) -> io::Result<Box<dyn Read>> {
    let (start, inner) = peek(bytes, 4)?;
    let encoding = encoding_of(&start);
    if encoding == UTF_8 {
        return Ok(inner);
    }

    let decoder = encoding.new_decoder_with_bom_removal();
    Ok(Box::new(Utf16 { inner: BufReader::new(inner), decoder, text: Cursor::default(), end: None }))
}

struct Utf16 {
    inner: BufReader<Box<dyn Read>>,
    decoder: Decoder,
    /// Decoded, and not read yet. The text before damage is passed on first, so that the error gets the right line.
    text: Cursor<String>,
    /// Why nothing follows `text`.
    end: Option<DecoderResult>,
}

impl Read for Utf16 {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.text.fill_buf()?.is_empty() {
            match self.end {
                Some(DecoderResult::InputEmpty) => return Ok(0),
                Some(_) => {
                    return Err(io::Error::new(ErrorKind::InvalidData, "the UTF-16 text has an incomplete character"));
                }
                None => {}
            }

            let bytes = self.inner.fill_buf()?;
            let is_last = bytes.is_empty();
            let capacity = self.decoder.max_utf8_buffer_length_without_replacement(bytes.len());
            let mut text = String::with_capacity(capacity.expect("the buffer is small"));
            let (result, read) = self.decoder.decode_to_string_without_replacement(bytes, &mut text, is_last);
            self.inner.consume(read);
            self.text = Cursor::new(text);
            self.end = (is_last || result != DecoderResult::InputEmpty).then_some(result);
        }
        self.text.read(buffer)
    }
}
