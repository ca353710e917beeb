//! Counts the repeated fields of a request while it arrives. A field of two bytes takes [`FIELD_BYTES`] once it is
//! decoded, so the length of a message does not tell how much memory it needs.

use understudy_api::v1;
use understudy_types::limits::{LimitError, TXN_DEPTH_MAX, TXN_STEPS_MAX, at_most};

/// The memory of the largest field that a request may have in great numbers, which is a commit of a batch.
pub(super) const FIELD_BYTES: usize = size_of::<v1::CommitRequest>();

/// The type of a message, as far as it matters here.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Shape {
    /// Its fields have no repeated fields.
    Flat,
    Batch,
    /// Has a transaction in the field with this number.
    WithTxn(u64),
    Txn,
    Step,
    /// The same two in etcd's API.
    EtcdTxn,
    EtcdStep,
}

impl Shape {
    /// `None` for a field whose content is not counted.
    fn of_field(self, number: u64) -> Option<Self> {
        match (self, number) {
            (Self::Batch, _) => Some(Self::Flat),
            (Self::WithTxn(field), _) if field == number => Some(Self::Txn),
            (Self::Txn, 2 | 3) => Some(Self::Step),
            (Self::Step, 7) => Some(Self::Txn),
            (Self::EtcdTxn, 2 | 3) => Some(Self::EtcdStep),
            (Self::EtcdStep, 4) => Some(Self::EtcdTxn),
            (Self::Flat | Self::WithTxn(_) | Self::Txn | Self::Step | Self::EtcdTxn | Self::EtcdStep, _) => None,
        }
    }
}

/// What the next number in the message means.
#[derive(Debug, Clone, Copy)]
enum Next {
    /// The number and the type of a field.
    Key,
    /// Of the field with this number.
    Length(u64),
    Value,
}

/// Reads the protobuf encoding of a message, in parts of any size, and counts the fields that have a length.
#[derive(Debug)]
pub(super) struct Fields {
    pub(super) count: usize,
    /// The compares and steps of transactions.
    steps: usize,
    is_too_deep: bool,
    /// A field of a transaction has crossed the end of its message. prost decodes such a field before it reports the
    /// error, so any two later bytes may be a step.
    has_overrun: bool,
    outermost: Shape,
    /// The messages around the present byte, each with the offset at which it ends.
    inside: Vec<(Shape, usize)>,
    offset: usize,
    /// The missing bytes of the present field.
    field_left: usize,
    next: Next,
    number: u64,
    /// How many bits of `number` have arrived.
    bits: u32,
}

impl Fields {
    pub(super) fn new(outermost: Shape) -> Self {
        let (inside, next) = (Vec::new(), Next::Key);
        Self {
            count: 0,
            steps: 0,
            is_too_deep: false,
            has_overrun: false,
            outermost,
            inside,
            offset: 0,
            field_left: 0,
            next,
            number: 0,
            bits: 0,
        }
    }

    /// Refuses a transaction that is too large to be decoded.
    pub(super) fn check(&self) -> Result<(), LimitError> {
        let depth = TXN_DEPTH_MAX + usize::from(self.is_too_deep);
        at_most("the transaction", depth, TXN_DEPTH_MAX, "or more levels of nesting")?;
        at_most("the transaction", self.steps, TXN_STEPS_MAX, "compares and steps")
    }

    pub(super) fn inspect(&mut self, mut bytes: &[u8]) {
        loop {
            let skipped = self.field_left.min(bytes.len());
            self.field_left -= skipped;
            self.offset += skipped;
            let [byte, rest @ ..] = &bytes[skipped..] else { return };
            while self.inside.last().is_some_and(|(_, end)| *end <= self.offset) {
                if self.bits > 0 || !matches!(self.next, Next::Key) {
                    self.on_overrun();
                }
                (self.next, self.number, self.bits) = (Next::Key, 0, 0);
                self.inside.pop();
            }
            if self.has_overrun {
                let fields = (bytes.len() - skipped).div_ceil(2);
                self.count += fields;
                self.steps += fields;
                return;
            }
            bytes = rest;
            self.offset += 1;
            self.number |= u64::from(byte & 0x7f) << self.bits;
            self.bits += 7;
            if byte & 0x80 == 0 || self.bits > 63 {
                self.on_number();
            }
        }
    }

    fn on_number(&mut self) {
        let number = std::mem::take(&mut self.number);
        self.bits = 0;
        (self.next, self.field_left) = match (self.next, number & 7) {
            (Next::Key, 0) => (Next::Value, 0),
            (Next::Key, 1) => (Next::Key, self.clamp_length(8)),
            (Next::Key, 2) => (Next::Length(number >> 3), 0),
            (Next::Key, 5) => (Next::Key, self.clamp_length(4)),
            (Next::Key | Next::Value, _) => (Next::Key, 0),
            (Next::Length(field), _) => {
                let length = self.clamp_length(usize::try_from(number).unwrap_or(usize::MAX));
                (Next::Key, self.on_field(field, length))
            }
        };
    }

    /// Limits a length to the rest of the enclosing message.
    fn clamp_length(&mut self, length: usize) -> usize {
        let left = self.inside.last().map_or(usize::MAX, |(_, end)| end.saturating_sub(self.offset));
        if length > left {
            self.on_overrun();
        }
        length.min(left)
    }

    fn on_overrun(&mut self) {
        self.has_overrun |= self.inside.last().is_some_and(|(shape, _)| *shape != Shape::Flat);
    }

    /// Returns the number of bytes to skip.
    fn on_field(&mut self, field: u64, length: usize) -> usize {
        let around = self.inside.last().map_or(self.outermost, |(shape, _)| *shape);
        self.count += 1;
        self.steps += usize::from(matches!(around, Shape::Txn | Shape::EtcdTxn));
        let Some(shape) = around.of_field(field) else { return length };
        // Each level has a transaction and a step.
        if self.inside.len() >= 2 * TXN_DEPTH_MAX {
            self.is_too_deep = true;
            return length;
        }
        self.inside.push((shape, self.offset.saturating_add(length)));
        0
    }
}

#[cfg(test)]
mod memory_tests;

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;

    /// Two commits: one with a request id, a durability and two operations, and an empty one.
    const BATCH: &[u8] = b"\x0a\x0d\x0a\x03abc\x20\x05\x12\x00\x12\x02\x12\x00\x0a\x00";

    #[test]
    fn the_fields_of_each_commit_are_counted_however_the_message_is_split() {
        for size in 1..=BATCH.len() {
            let mut fields = Fields::new(Shape::Batch);
            BATCH.chunks(size).for_each(|part| fields.inspect(part));
            assert_eq!(fields.count, 5, "parts of {size} bytes");
        }
        let mut fields = Fields::new(Shape::Flat);
        fields.inspect(&BATCH[2..15]);
        assert_eq!(fields.count, 3);
    }

    #[test]
    fn a_field_that_crosses_the_end_of_its_message_hides_no_later_fields() {
        for start in [&b"\x7b\x12\x06\x0a\xff\xff\xff\xff\x0f\x7c"[..], b"\x12\x01\x22\xff\xff\x7f"] {
            let mut fields = Fields::new(Shape::EtcdTxn);
            fields.inspect(start);
            fields.inspect(&b"\x12\x00".repeat(TXN_STEPS_MAX));
            assert!(fields.count > TXN_STEPS_MAX && fields.check().is_err(), "{start:?}");
        }
        for (start, count) in [(&b"\x0a\x02\x0a\x7f"[..], 3), (b"\x0a\x01\x80", 2), (b"\x0a\x01\x09", 2)] {
            let mut fields = Fields::new(Shape::Batch);
            fields.inspect(start);
            fields.inspect(b"\x0a\x00");
            assert_eq!(fields.count, count, "{start:?}");
        }
    }

    #[test]
    fn a_transaction_is_refused_for_its_depth_or_steps_before_it_is_decoded() {
        let check = |depth: usize, compares: usize| {
            let mut txn = v1::Txn { compares: vec![v1::Compare::default(); compares], ..v1::Txn::default() };
            for _ in 1..depth {
                txn = v1::Txn {
                    otherwise: vec![v1::Step { step: Some(v1::step::Step::Txn(txn)) }],
                    ..v1::Txn::default()
                };
            }
            let mut fields = Fields::new(Shape::WithTxn(2));
            let request = v1::TxnRequest { txn: Some(txn), ..v1::TxnRequest::default() };
            request.encode_to_vec().chunks(7).for_each(|part| fields.inspect(part));
            fields.check().map_err(|error| error.to_string())
        };
        assert_eq!(check(TXN_DEPTH_MAX, TXN_STEPS_MAX - (TXN_DEPTH_MAX - 1)), Ok(()));
        assert!(check(TXN_DEPTH_MAX + 1, 0).unwrap_err().contains("17 or more levels of nesting"));
        assert!(check(2, TXN_STEPS_MAX).unwrap_err().contains("10001 compares and steps"));
    }
}
