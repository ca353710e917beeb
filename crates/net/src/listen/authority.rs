//! Accepts a list of addresses as the `:authority` of a request, as etcd does.
//!
//! gRPC's C core sends `10.0.0.1:2379,10.0.0.2:2379` if it has several endpoints, and h2 resets such a stream. No gRPC port reads
//! the authority, so its end is overwritten with digits, from the first comma on. The length stays the same, which keeps the frames
//! and the HPACK tables of both ends in step. The C core repeats the field whenever its table has evicted it, so such a connection
//! is followed until it closes. Any other is followed only to the end of its first header block.

use crate::liveness::frames::{CONTINUATION, END_HEADERS, FRAME_HEADER_BYTES, HEADERS, PREFACE};

const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;
const PRIORITY_BYTES: usize = 5;
/// The C core writes the name and the value without an index or Huffman coding.
const NAME: &[u8] = b":authority";

#[derive(Default)]
pub(super) struct AuthorityRepair {
    is_finished: bool,
    has_found_list: bool,
    preface_read: usize,
    header: [u8; FRAME_HEADER_BYTES],
    header_read: usize,
    payload_read: usize,
    payload_left: usize,
    padding_bytes: usize,
    next: Next,
}

/// What the next byte of a header block is (RFC 7541). Only the lengths tell a name from a value with the same bytes.
#[derive(Clone, Copy, Default)]
enum Next {
    #[default]
    Field,
    /// The rest of an index, or of the size of the table.
    LongNumber {
        has_value: bool,
    },
    Length(Text),
    LongLength {
        text: Text,
        sum: usize,
        shift: u32,
    },
    Text {
        text: Text,
        left: usize,
    },
}

#[derive(Clone, Copy)]
enum Text {
    /// A name that equals [`NAME`] so far.
    AuthorityName,
    OtherName,
    Authority,
    /// An authority from its first comma on.
    RestOfList,
    OtherValue,
}

impl Text {
    /// For a text that is left as it is.
    fn ignored(self) -> Self {
        match self {
            Self::AuthorityName | Self::OtherName => Self::OtherName,
            Self::Authority | Self::RestOfList | Self::OtherValue => Self::OtherValue,
        }
    }

    fn begin(self, length: usize) -> Next {
        let is_other_name = matches!(self, Self::AuthorityName) && length != NAME.len();
        if is_other_name { Self::OtherName.with_left(length) } else { self.with_left(length) }
    }

    fn with_left(self, left: usize) -> Next {
        match self {
            text if left > 0 => Next::Text { text, left },
            Self::AuthorityName => Next::Length(Self::Authority),
            Self::OtherName => Next::Length(Self::OtherValue),
            Self::Authority | Self::RestOfList | Self::OtherValue => Next::Field,
        }
    }
}

impl AuthorityRepair {
    /// Must see all bytes from the client, in their order.
    pub(super) fn apply(&mut self, mut bytes: &mut [u8]) {
        while !self.is_finished && !bytes.is_empty() {
            let [_, _, _, kind, flags, ..] = self.header;
            let mut used = 1;
            if let Some(expected) = PREFACE.get(self.preface_read) {
                self.is_finished = bytes[0] != *expected;
                self.preface_read += 1;
            } else if self.payload_left == 0 {
                self.read_header(bytes[0]);
            } else if kind == HEADERS || kind == CONTINUATION {
                self.read_payload(if kind == HEADERS { flags } else { 0 }, &mut bytes[0]);
                self.is_finished = self.payload_left == 0 && flags & END_HEADERS != 0 && !self.has_found_list;
            } else {
                used = self.payload_left.min(bytes.len());
                self.payload_left -= used;
            }
            bytes = &mut bytes[used..];
        }
    }

    fn read_header(&mut self, byte: u8) {
        self.header[self.header_read] = byte;
        self.header_read = (self.header_read + 1) % FRAME_HEADER_BYTES;
        if self.header_read == 0 {
            let [high, middle, low, ..] = self.header;
            self.payload_left = u32::from_be_bytes([0, high, middle, low]) as usize;
            self.payload_read = 0;
            self.padding_bytes = 0;
        }
    }

    fn read_payload(&mut self, flags: u8, byte: &mut u8) {
        let is_padded = flags & PADDED != 0;
        let block_start = usize::from(is_padded) + if flags & PRIORITY != 0 { PRIORITY_BYTES } else { 0 };
        if is_padded && self.payload_read == 0 {
            self.padding_bytes = usize::from(*byte);
        } else if self.payload_read >= block_start && self.payload_left > self.padding_bytes {
            self.next = self.read_block(byte);
        }
        self.payload_read += 1;
        self.payload_left -= 1;
    }

    fn read_block(&mut self, byte: &mut u8) -> Next {
        let number = usize::from(*byte & 0x7f);
        let has_high_bit = *byte >= 0x80;
        match self.next {
            Next::Field => match *byte {
                // A literal with its own name, and one with the index of a name.
                0x00 | 0x10 | 0x40 => Next::Length(Text::AuthorityName),
                0x01..0x0f | 0x11..0x1f | 0x41..0x7f => Next::Length(Text::OtherValue),
                0x0f | 0x1f | 0x7f => Next::LongNumber { has_value: true },
                // The size of the table, or the index of a whole field.
                0x20..0x3f | 0x80..0xff => Next::Field,
                0x3f | 0xff => Next::LongNumber { has_value: false },
            },
            Next::LongNumber { .. } if has_high_bit => self.next,
            Next::LongNumber { has_value: true } => Next::Length(Text::OtherValue),
            Next::LongNumber { has_value: false } => Next::Field,
            Next::Length(text) => {
                // The high bit means Huffman coding.
                let text = if has_high_bit { text.ignored() } else { text };
                if number == 0x7f { Next::LongLength { text, sum: number, shift: 0 } } else { text.begin(number) }
            }
            Next::LongLength { text, sum, shift } => {
                // h2 closes a connection with a length that overflows.
                let sum = sum.saturating_add(number.unbounded_shl(shift));
                let shift = shift.saturating_add(7);
                if has_high_bit { Next::LongLength { text, sum, shift } } else { text.begin(sum) }
            }
            Next::Text { text, left } => self.read_text(text, left, byte).with_left(left - 1),
        }
    }

    fn read_text(&mut self, text: Text, left: usize, byte: &mut u8) -> Text {
        match (text, *byte) {
            (Text::AuthorityName, found) if found != NAME[NAME.len() - left] => Text::OtherName,
            (Text::Authority, b',') | (Text::RestOfList, _) => {
                *byte = b'0';
                self.has_found_list = true;
                Text::RestOfList
            }
            (Text::AuthorityName | Text::OtherName | Text::Authority | Text::OtherValue, _) => text,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(kind: u8, authority: &str) -> Vec<u8> {
        let byte = |number: usize| u8::try_from(number).unwrap();
        let length = match authority.len() {
            length @ ..127 => vec![byte(length)],
            length @ 127..255 => vec![127, byte(length - 127)],
            length => vec![127, 128 | byte((length - 127) % 128), byte((length - 127) / 128)],
        };
        let payload = [b"\x40\x0a", NAME, &length, authority.as_bytes(), b"\x40\x01x\x03a,b"].concat();
        framed(kind, END_HEADERS, &payload)
    }

    fn framed(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
        [&u32::try_from(payload.len()).unwrap().to_be_bytes()[1..], &[kind, flags, 0, 0, 0, 1], payload].concat()
    }

    fn repaired(mut bytes: Vec<u8>, read_bytes: usize) -> Vec<u8> {
        let mut repair = AuthorityRepair::default();
        bytes.chunks_mut(read_bytes).for_each(|chunk| repair.apply(chunk));
        bytes
    }

    #[test]
    fn each_list_becomes_an_authority_and_data_stays_the_same() {
        for (address, count) in [("10.0.0.1:2379", 2), ("10.0.0.1:2379", 12), ("[fd00::1]:2379", 40)] {
            let list = vec![address; count].join(",");
            let valid = format!("{address:0<width$}", width = list.len());
            valid.parse::<http::uri::Authority>().unwrap();

            let empty_settings = [0, 0, 0, 4, 0, 0, 0, 0, 0];
            let request = |authority| [frame(HEADERS, authority), frame(0, &list)].concat();
            let connection = |authority| [PREFACE, &empty_settings, &request(authority).repeat(2)].concat();
            for read_bytes in [1, 7, 10_000] {
                assert_eq!(repaired(connection(&list), read_bytes), connection(&valid));
            }
        }
    }

    #[test]
    fn other_connections_are_not_followed() {
        let http1 = b"POST /v3/kv/put HTTP/1.1".to_vec();
        for start in [http1, [PREFACE, &frame(HEADERS, "a:1")].concat()] {
            let bytes = [start, frame(HEADERS, "a:1,b:2")].concat();
            assert_eq!(repaired(bytes.clone(), 10_000), bytes);
        }
    }

    #[test]
    fn only_the_authority_changes_wherever_the_frames_end() {
        let others: [&[u8]; 7] = [
            b"\x3f\xe1\x1f\x83\xff\x80\x01",
            b"\x40\x01x\x0a:authority\x40\x01y\x03a,b",
            b"\x0f\x10\x10\x40\x0a:authority\x03a,b",
            b"\x00\x0b:authority2\x03a,b",
            b"\x10\x8a:authority\x03a,b",
            b"\x40\x0a:authority\x83a,b",
            b"\x44\x00",
        ];
        let others = others.concat();
        let block = |authority: &[u8]| [&others[..], b"\x40\x0a:authority\x07", authority, &others].concat();

        for cut in 0..block(b"a:1,b:2").len() {
            let connection = |authority: &[u8]| {
                let block = block(authority);
                let first = framed(HEADERS, PADDED | PRIORITY, &[&[2, 0, 0, 0, 0, 9], &block[..cut], &[0, 0]].concat());
                [PREFACE, &first, &framed(CONTINUATION, END_HEADERS, &block[cut..])].concat()
            };
            assert_eq!(repaired(connection(b"a:1,b:2"), 3), connection(b"a:10000"), "{cut}");
        }
    }
}
