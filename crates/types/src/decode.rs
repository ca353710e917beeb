//! Turns the bytes of a text file into text, as editors save it: UTF-8 or UTF-16, with or without a byte order mark.

use encoding_rs::{DecoderResult, Encoding, UTF_8, UTF_16BE, UTF_16LE};

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("line {line} is neither UTF-8 nor UTF-16; save the file as UTF-8")]
pub struct NotText {
    /// Counted from 1.
    pub line: usize,
}

/// The encoding of a file that begins with `head`. All our formats begin with ASCII, so a zero byte shows UTF-16 without a mark.
pub fn encoding_of(head: &[u8]) -> &'static Encoding {
    match head {
        [b'\t'..=b'~', 0, b'\t'..=b'~', 0, ..] => UTF_16LE,
        [0, b'\t'..=b'~', 0, b'\t'..=b'~', ..] => UTF_16BE,
        _ => Encoding::for_bom(head).map_or(UTF_8, |(encoding, _)| encoding),
    }
}

/// Decodes a whole file, without its byte order mark. Damage is an error, and never becomes U+FFFD.
pub fn decode_text(bytes: &[u8]) -> Result<String, NotText> {
    let mut decoder = encoding_of(bytes).new_decoder_with_bom_removal();
    let capacity = decoder.max_utf8_buffer_length_without_replacement(bytes.len());
    let mut text = String::with_capacity(capacity.expect("the file is in memory"));
    match decoder.decode_to_string_without_replacement(bytes, &mut text, true) {
        (DecoderResult::InputEmpty, _) => Ok(text),
        (DecoderResult::Malformed(..) | DecoderResult::OutputFull, _) => {
            Err(NotText { line: text.matches('\n').count() + 1 })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn utf16(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(bytes).collect()
    }

    #[test]
    fn every_saved_form_gives_the_same_text() {
        let text = "name = \"ä😀\"\r\n";
        for saved in [text.to_owned(), format!("\u{feff}{text}")] {
            for bytes in [saved.clone().into_bytes(), utf16(&saved, u16::to_le_bytes), utf16(&saved, u16::to_be_bytes)]
            {
                assert_eq!(decode_text(&bytes).as_deref(), Ok(text));
            }
        }
    }

    #[test]
    fn damage_is_an_error_with_its_line() {
        let mut cut = utf16("ab\n😀", u16::to_le_bytes);
        cut.truncate(cut.len() - 2);

        assert_eq!(decode_text(b"a\nb\n\xe4\n"), Err(NotText { line: 3 }));
        assert_eq!(decode_text(&cut), Err(NotText { line: 2 }));
    }
}
