//! What is recorded about a key besides its value. The WAL and the store use the same encoding, little-endian:
//!
//! ```text
//!     1  flags: 1 the key existed before, 2 it has a deadline, 4 it has a lease (not both), 8, 16, 32 see below
//! 0, 16  with flag 1: the LSN of its creation, and the number of writes since
//!  0, 8  with flag 2 or 4: the deadline or the lease
//!  0, 8  with flag 8: the time of the stamp
//!  0, 8  with flag 16: its origin
//!  0, 8  with flag 32: the time that it has seen
//! ```

use bytes::{Buf, BufMut};
use understudy_types::{LeaseId, Lsn, SystemId};

const EXISTED: u8 = 1;
const DEADLINE: u8 = 2;
const LEASE: u8 = 4;
/// The flags of [`Stamp::fields`].
const STAMP: [u8; 3] = [8, 16, 32];

/// Orders the writes to one key across clusters. The stamps of a key only rise, so a stamp names one write.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Stamp {
    /// Microseconds since 1970. In the WAL, 0 stands for the commit time. In the store, 0 stands for a write from before
    /// cluster version 8.
    pub time_us: i64,
    /// The cluster where the write was made; `None` for this one.
    pub origin: Option<SystemId>,
    /// The time of the newest write of another cluster that this one followed, or 0. It tells conflicts from overwrites.
    pub seen_us: i64,
}

impl Stamp {
    /// Fills in the time, given that of the commit.
    #[must_use]
    pub fn committed_at(self, time_us: i64) -> Self {
        if self.time_us == 0 { Self { time_us, ..self } } else { self }
    }

    /// A field that is 0 is not encoded.
    fn fields(&self) -> [u64; 3] {
        [self.time_us.cast_unsigned(), self.origin.map_or(0, SystemId::get), self.seen_us.cast_unsigned()]
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Expiry {
    #[default]
    Never,
    /// In milliseconds of the cluster clock.
    At(u64),
    /// The key ends with this lease.
    Lease(LeaseId),
}

/// The default describes a key that this commit creates, and that never expires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeyMeta {
    /// The end of the commit that created the key. Invalid if that is the commit that carries this metadata, whose end
    /// depends on its size: see [`KeyMeta::written_at`].
    pub created: Lsn,
    /// The commits that have written the key since its creation, including the first one.
    pub writes: u64,
    pub expiry: Expiry,
    pub stamp: Stamp,
}

impl Default for KeyMeta {
    fn default() -> Self {
        Self { created: Lsn::INVALID, writes: 1, expiry: Expiry::Never, stamp: Stamp::default() }
    }
}

impl KeyMeta {
    /// Fills in the creation of a new key, given the end of the commit that wrote this version.
    #[must_use]
    pub fn written_at(self, end: Lsn) -> Self {
        if self.created.is_valid() { self } else { Self { created: end, ..self } }
    }

    /// Fills in the time of the stamp, given that of the commit.
    #[must_use]
    pub fn committed_at(self, time_us: i64) -> Self {
        Self { stamp: self.stamp.committed_at(time_us), ..self }
    }

    pub fn lease(&self) -> Option<LeaseId> {
        match self.expiry {
            Expiry::Lease(lease) => Some(lease),
            Expiry::Never | Expiry::At(_) => None,
        }
    }

    /// Whether the formats from before cluster version 8 can express it.
    pub fn is_plain(&self) -> bool {
        !self.created.is_valid() && self.expiry == Expiry::Never && self.stamp == Stamp::default()
    }

    pub fn encoded_bytes(&self) -> u64 {
        let stamp: u64 = self.stamp.fields().iter().map(|field| u64::from(*field != 0)).sum();
        1 + 16 * u64::from(self.created.is_valid()) + 8 * (u64::from(self.expiry != Expiry::Never) + stamp)
    }

    pub fn encode(&self, out: &mut impl BufMut) {
        let (flag, expiry) = match self.expiry {
            Expiry::Never => (0, None),
            Expiry::At(deadline) => (DEADLINE, Some(deadline)),
            Expiry::Lease(lease) => (LEASE, Some(lease.get())),
        };
        let stamp = STAMP.into_iter().zip(self.stamp.fields()).filter(|(_, field)| *field != 0);
        let flag = stamp.clone().fold(flag, |flags, (flag, _)| flags | flag);
        if self.created.is_valid() {
            out.put_u8(flag | EXISTED);
            out.put_u64_le(self.created.get());
            out.put_u64_le(self.writes);
        } else {
            out.put_u8(flag);
        }
        if let Some(expiry) = expiry {
            out.put_u64_le(expiry);
        }
        stamp.for_each(|(_, field)| out.put_u64_le(field));
    }

    /// Takes the metadata from the front of `bytes`; `None` if it is malformed.
    pub fn decode(bytes: &mut impl Buf) -> Option<Self> {
        let flags = bytes.try_get_u8().ok()?;
        let mut next = || bytes.try_get_u64_le().ok();
        let mut meta = Self::default();
        if flags & EXISTED != 0 {
            meta.created = Some(Lsn::new(next()?)).filter(|created| created.is_valid())?;
            meta.writes = next()?;
        }
        meta.expiry = match flags & !(EXISTED | STAMP[0] | STAMP[1] | STAMP[2]) {
            0 => Expiry::Never,
            DEADLINE => Expiry::At(next()?),
            LEASE => Expiry::Lease(LeaseId::new(next()?)),
            _ => return None,
        };
        let [time_us, origin, seen_us] =
            STAMP.map(|flag| if flags & flag == 0 { Some(0) } else { next().filter(|field| *field != 0) });
        let origin = Some(origin?).filter(|origin| *origin != 0).map(SystemId::new);
        meta.stamp = Stamp { time_us: time_us?.cast_signed(), origin, seen_us: seen_us?.cast_signed() };
        Some(meta)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_fields_of_a_stamp_that_are_set_take_space() {
        let of = |time_us, origin: Option<u64>, seen_us| {
            let meta =
                KeyMeta { stamp: Stamp { time_us, origin: origin.map(SystemId::new), seen_us }, ..KeyMeta::default() };
            let mut out = Vec::new();
            meta.encode(&mut out);
            assert_eq!((KeyMeta::decode(&mut &out[..]), meta.encoded_bytes()), (Some(meta), out.len() as u64));
            out
        };
        assert_eq!(of(0, None, 0), [0]);
        assert_eq!(of(0, None, 3), b"\x20\x03\0\0\0\0\0\0\0");
        assert_eq!(of(1, Some(2), 3), b"\x38\x01\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0");
        assert_eq!(KeyMeta::decode(&mut &b"\x10\0\0\0\0\0\0\0\0"[..]), None, "it would not encode the same again");
    }
}
