//! What is recorded about a key besides its value. The WAL and the store use the same encoding, little-endian:
//!
//! ```text
//!     1  flags: 1 the key existed before, 2 it has a deadline, 4 it has a lease (not both)
//! 0, 16  with flag 1: the LSN of its creation, and the number of writes since
//!  0, 8  with flag 2 or 4: the deadline or the lease
//! ```

use bytes::{Buf, BufMut};
use understudy_types::{LeaseId, Lsn};

const EXISTED: u8 = 1;
const DEADLINE: u8 = 2;
const LEASE: u8 = 4;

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
}

impl Default for KeyMeta {
    fn default() -> Self {
        Self { created: Lsn::INVALID, writes: 1, expiry: Expiry::Never }
    }
}

impl KeyMeta {
    /// Fills in the creation of a new key, given the end of the commit that wrote this version.
    #[must_use]
    pub fn written_at(self, end: Lsn) -> Self {
        if self.created.is_valid() { self } else { Self { created: end, ..self } }
    }

    pub fn lease(&self) -> Option<LeaseId> {
        match self.expiry {
            Expiry::Lease(lease) => Some(lease),
            Expiry::Never | Expiry::At(_) => None,
        }
    }

    /// Whether the formats from before cluster version 8 can express it.
    pub fn is_plain(&self) -> bool {
        !self.created.is_valid() && self.expiry == Expiry::Never
    }

    pub fn encoded_bytes(&self) -> u64 {
        1 + 16 * u64::from(self.created.is_valid()) + 8 * u64::from(self.expiry != Expiry::Never)
    }

    pub fn encode(&self, out: &mut impl BufMut) {
        let (flag, expiry) = match self.expiry {
            Expiry::Never => (0, None),
            Expiry::At(deadline) => (DEADLINE, Some(deadline)),
            Expiry::Lease(lease) => (LEASE, Some(lease.get())),
        };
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
        meta.expiry = match flags & !EXISTED {
            0 => Expiry::Never,
            DEADLINE => Expiry::At(next()?),
            LEASE => Expiry::Lease(LeaseId::new(next()?)),
            _ => return None,
        };
        Some(meta)
    }
}
