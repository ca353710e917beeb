//! The keys of the latest writes, in a bounded buffer that needs no allocation for each key.

use understudy_types::Lsn;

#[derive(Debug, Default)]
pub(super) struct KeyLog {
    /// The oldest first, without separators.
    keys: Vec<u8>,
    /// The LSN and the length of each key. The LSNs never descend.
    writes: Vec<(Lsn, usize)>,
    /// Every write above this LSN is in the log.
    complete_after: Lsn,
    bytes_max: usize,
}

impl KeyLog {
    pub(super) fn new(bytes_max: usize, complete_after: Lsn) -> Self {
        Self { bytes_max, complete_after, ..Self::default() }
    }

    pub(super) fn push(&mut self, key: &[u8], lsn: Lsn) {
        // A batch that has found the disk full comes again. A higher LSN only makes `after` return a key too often.
        let last = self.writes.last().map_or(self.complete_after, |(last, _)| *last);
        self.writes.push((lsn.max(last), key.len()));
        self.keys.extend_from_slice(key);

        while self.keys.len() + size_of_val(&self.writes[..]) > self.bytes_max {
            self.drop_older_half();
        }
    }

    /// At least the keys that were written above `lsn`; `None` if the log does not reach back that far.
    pub(super) fn after(&self, lsn: Lsn) -> Option<impl Iterator<Item = &[u8]>> {
        if lsn < self.complete_after {
            return None;
        }

        let mut start = self.keys.len();
        let newer = self.writes.iter().rev().take_while(move |(written, _)| *written > lsn);
        Some(newer.map(move |(_, len)| {
            start -= *len;
            &self.keys[start..start + *len]
        }))
    }

    /// A copy of the writes above `lsn`; `None` if some are forgotten, or if they are more than `writes_max`.
    pub(super) fn copy_after(&self, lsn: Lsn, writes_max: usize) -> Option<Self> {
        let writes = &self.writes[self.writes.partition_point(|(written, _)| *written <= lsn)..];
        if lsn < self.complete_after || writes.len() > writes_max {
            return None;
        }

        let key_bytes: usize = writes.iter().map(|(_, len)| *len).sum();
        let keys = self.keys[self.keys.len() - key_bytes..].to_vec();
        Some(Self { keys, writes: writes.to_vec(), complete_after: lsn, bytes_max: self.bytes_max })
    }

    pub(super) fn bytes(&self) -> usize {
        self.keys.capacity() + self.writes.capacity() * size_of::<(Lsn, usize)>()
    }

    fn drop_older_half(&mut self) {
        let count = self.writes.len().div_ceil(2);
        let mut key_bytes = 0;
        for (lsn, len) in self.writes.drain(..count) {
            self.complete_after = lsn;
            key_bytes += len;
        }
        self.keys.drain(..key_bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_log_is_complete_or_says_that_it_is_not() {
        let mut log = KeyLog::new(1_000, Lsn::INVALID);
        for lsn in 1..=500_u64 {
            log.push(lsn.to_string().as_bytes(), Lsn::new(lsn));
        }

        assert!(log.bytes() <= 2_000);
        assert!(log.after(Lsn::new(400)).is_none());
        assert_eq!(log.after(Lsn::new(498)).unwrap().collect::<Vec<_>>(), [b"500", b"499"]);

        assert!(log.copy_after(Lsn::new(498), 1).is_none());
        assert_eq!(log.copy_after(Lsn::new(498), 2).unwrap().keys, b"499500");

        log.push(b"repeated", Lsn::new(490));
        assert!(log.after(Lsn::new(499)).unwrap().any(|key| key == b"500"));
    }
}
