//! Follows the HTTP/2 frames in one direction of a connection.

pub(crate) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
pub(crate) const FRAME_HEADER_BYTES: usize = 9;

const DATA: u8 = 0;
pub(crate) const HEADERS: u8 = 1;
const PING: u8 = 6;
pub(crate) const CONTINUATION: u8 = 9;

const ACK: u8 = 1;
pub(crate) const END_HEADERS: u8 = 4;

#[derive(Debug, Default)]
pub(super) struct Frames {
    pub pings: u64,
    pub pongs: u64,
    /// The payload of DATA frames, also of an unfinished one.
    pub data_bytes: u64,
    /// The connection does not use HTTP/2, so nothing is counted.
    pub is_foreign: bool,
    preface_left: &'static [u8],
    header: [u8; FRAME_HEADER_BYTES],
    header_read: usize,
    payload_left: usize,
    is_data: bool,
    /// False before the first frame, which must be SETTINGS, and within a block of headers.
    may_any_follow: bool,
}

impl Frames {
    pub fn from_client() -> Self {
        Self { preface_left: PREFACE, ..Self::default() }
    }

    /// Whether the protocol allows another frame to be inserted here.
    pub fn is_at_gap(&self) -> bool {
        self.may_any_follow && self.header_read == 0 && self.payload_left == 0
    }

    /// Must see all bytes, in their order.
    pub fn advance(&mut self, mut bytes: &[u8]) {
        while !self.is_foreign && !bytes.is_empty() {
            let used = if let Some((expected, rest)) = self.preface_left.split_first() {
                self.is_foreign = bytes[0] != *expected;
                self.preface_left = rest;
                1
            } else if self.payload_left == 0 {
                self.read_header(bytes)
            } else {
                self.skip_payload(bytes.len())
            };
            bytes = &bytes[used..];
        }
    }

    fn read_header(&mut self, bytes: &[u8]) -> usize {
        let used = bytes.len().min(FRAME_HEADER_BYTES - self.header_read);
        self.header[self.header_read..][..used].copy_from_slice(&bytes[..used]);
        self.header_read = (self.header_read + used) % FRAME_HEADER_BYTES;

        if self.header_read == 0 {
            let [high, middle, low, kind, flags, ..] = self.header;
            self.payload_left = u32::from_be_bytes([0, high, middle, low]) as usize;
            self.is_data = kind == DATA;
            self.may_any_follow = !matches!(kind, HEADERS | CONTINUATION) || flags & END_HEADERS != 0;
            self.pings += u64::from(kind == PING && flags & ACK == 0);
            self.pongs += u64::from(kind == PING && flags & ACK != 0);
        }
        used
    }

    fn skip_payload(&mut self, available: usize) -> usize {
        let used = self.payload_left.min(available);
        self.payload_left -= used;
        if self.is_data {
            self.data_bytes += used as u64;
        }
        used
    }
}
