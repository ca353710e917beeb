//! Accepts a list of addresses as the `:authority` of a request, as etcd does.
//!
//! gRPC's C core sends `10.0.0.1:2379,10.0.0.2:2379` if it has several endpoints, and h2 resets such a stream. No gRPC port reads
//! the authority, so its end is overwritten with digits, from the first comma on. The length stays the same, which keeps the frames
//! and the HPACK tables of both ends in step. The C core repeats the field whenever its table has evicted it, so such a connection
//! is followed until it closes. Any other is followed only to the end of its first HEADERS frame.

use crate::liveness::frames::{FRAME_HEADER_BYTES, HEADERS, PREFACE};

/// The name with its length. The C core writes it, and the value, without an index or Huffman coding.
const NAME: &[u8] = b"\x0a:authority";

#[derive(Default)]
pub(super) struct AuthorityRepair {
    is_finished: bool,
    has_found_list: bool,
    preface_read: usize,
    header: [u8; FRAME_HEADER_BYTES],
    header_read: usize,
    payload_left: usize,
    /// `None` outside of a HEADERS frame.
    field: Option<Field>,
}

/// What the next byte of a HEADERS frame is expected to be.
#[derive(Clone, Copy)]
enum Field {
    Name { matched: usize },
    Length,
    LongLength { sum: usize, shift: u32 },
    Value { left: usize, is_list: bool },
}

impl AuthorityRepair {
    /// Must see all bytes from the client, in their order.
    pub(super) fn apply(&mut self, mut bytes: &mut [u8]) {
        while !self.is_finished && !bytes.is_empty() {
            let mut used = 1;
            if let Some(expected) = PREFACE.get(self.preface_read) {
                self.is_finished = bytes[0] != *expected;
                self.preface_read += 1;
            } else if self.payload_left == 0 {
                self.read_header(bytes[0]);
            } else if let Some(field) = self.field {
                self.field = Some(self.read_field(field, &mut bytes[0]));
                self.payload_left -= 1;
                self.is_finished = self.payload_left == 0 && !self.has_found_list;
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
            let [high, middle, low, kind, ..] = self.header;
            self.payload_left = u32::from_be_bytes([0, high, middle, low]) as usize;
            self.field = (kind == HEADERS).then_some(Field::Name { matched: 0 });
        }
    }

    fn read_field(&mut self, field: Field, byte: &mut u8) -> Field {
        let number = usize::from(*byte & 0x7f);
        match field {
            Field::Name { matched } if *byte == NAME[matched] => {
                if matched + 1 == NAME.len() {
                    Field::Length
                } else {
                    Field::Name { matched: matched + 1 }
                }
            }
            Field::Length if *byte < 0x7f => Field::Value { left: number, is_list: false },
            Field::Length if *byte == 0x7f => Field::LongLength { sum: number, shift: 0 },
            Field::LongLength { sum, shift } if *byte < 0x80 => {
                Field::Value { left: sum + (number << shift), is_list: false }
            }
            Field::LongLength { sum, shift: 0 } => Field::LongLength { sum: sum + number, shift: 7 },
            Field::Value { left: left @ 1.., is_list } => {
                let is_list = is_list || *byte == b',';
                if is_list {
                    *byte = b'0';
                    self.has_found_list = true;
                }
                Field::Value { left: left - 1, is_list }
            }
            Field::Name { .. } | Field::Length | Field::LongLength { .. } | Field::Value { .. } => {
                Field::Name { matched: 0 }
            }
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
        let payload = [b"\x40", NAME, &length, authority.as_bytes(), b"\x40\x01x\x03a,b"].concat();
        [&u32::try_from(payload.len()).unwrap().to_be_bytes()[1..], &[kind, 4, 0, 0, 0, 1], &payload].concat()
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
}
