//! Decodes a configuration file as editors save it: in UTF-8 or UTF-16, with or without a byte order mark, with any line ends.

/// The error is the number of the first line that cannot be decoded, counted from 1.
pub(super) fn decode(bytes: &[u8]) -> Result<String, usize> {
    // A TOML file begins with an ASCII character, so a zero byte shows UTF-16 without a byte order mark.
    let (text, is_whole) = match bytes {
        [0xFF, 0xFE, ..] | [1..=0x7F, 0, ..] => utf16(bytes, u16::from_le_bytes),
        [0xFE, 0xFF, ..] | [0, 1..=0x7F, ..] => utf16(bytes, u16::from_be_bytes),
        _ => {
            let valid = bytes.utf8_chunks().next().map_or("", |chunk| chunk.valid());
            (valid.to_owned(), valid.len() == bytes.len())
        }
    };
    // TOML allows CR LF, but no CR alone.
    let lines = text.trim_start_matches('\u{feff}').split("\r\n").map(|part| part.replace('\r', "\n"));
    let text = lines.collect::<Vec<_>>().join("\r\n");
    if is_whole { Ok(text) } else { Err(text.matches('\n').count() + 1) }
}

/// The text up to the first error, and whether that is all of it.
fn utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> (String, bool) {
    let (pairs, _) = bytes.as_chunks();
    let text: String = char::decode_utf16(pairs.iter().copied().map(unit)).map_while(Result::ok).collect();
    let is_whole = text.encode_utf16().count() * 2 == bytes.len();
    (text, is_whole)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "name = \"a\"\nsite = \"Zürich 🏔\"\n";

    #[test]
    fn every_usual_encoding_gives_the_same_text() {
        for text in [TEXT.to_owned(), format!("\u{feff}{TEXT}"), TEXT.replace('\n', "\r")] {
            let utf16 = |bytes: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(bytes).collect::<Vec<u8>>();
            for bytes in [text.clone().into_bytes(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)] {
                assert_eq!(decode(&bytes).as_deref(), Ok(TEXT), "{bytes:?}");
            }
        }
        assert_eq!(decode(b"").as_deref(), Ok(""));
    }

    #[test]
    fn the_error_is_the_line() {
        assert_eq!(decode(b"a = 1\r\nb = 2\rsite = \"Z\xfcrich\"\n"), Err(3));
        assert_eq!(decode(b"\xff\xfea\0\n\0b"), Err(2));
        assert_eq!(decode(b"\xff\xfe\0\xd8a\0"), Err(1));
    }
}
