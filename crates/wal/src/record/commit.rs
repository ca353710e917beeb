//! The body of a commit record, little-endian. A commit that needs none of the parts marked `*` has kind 1, which every
//! version reads; all others have kind 7.
//!
//! ```text
//!     4  number of operations
//!     1  flags: 1 a request id follows, 2* an outcome follows, 4* the compares of that outcome failed
//!     3  zeros
//! *   4  number of system operations (always in kind 7)
//! 0, 16  request id
//! * 0, 8  digest of the request
//!        the operations, and then the system operations, each:
//!     1  1 put, 2 delete, 3* put with metadata
//!     4  length of the key
//!     4  length of the value (puts only)
//! *      metadata, see `KeyMeta`
//!        key, value
//! ```
//!
//! A commit that names its user has kind 8, and this before the body of one of the other two kinds:
//!
//! ```text
//!     1  that kind: 1 or 7
//!     1  length of the name, at least 1
//!        name
//! ```

use bytes::{Buf, BufMut, Bytes};
use understudy_types::RequestId;

use super::{KeyMeta, Kind};

const OP_PUT: u8 = 1;
const OP_DELETE: u8 = 2;
const OP_PUT_WITH_METADATA: u8 = 3;
/// A delete of an empty key: operation and key length.
const OP_BYTES_MIN: usize = 5;
/// Operation, key length, value length and metadata.
const OP_HEAD_BYTES_MAX: usize = 9 + 49;
const HEAD_BYTES: u64 = 8;

const HAS_REQUEST_ID: u8 = 1;
const HAS_OUTCOME: u8 = 2;
const COMPARES_FAILED: u8 = 4;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Op {
    Put { key: Bytes, value: Bytes, meta: KeyMeta },
    Delete { key: Bytes },
}

impl Op {
    /// A put without metadata.
    pub fn put(key: Bytes, value: Bytes) -> Self {
        Self::Put { key, value, meta: KeyMeta::default() }
    }

    pub fn key(&self) -> &Bytes {
        match self {
            Op::Put { key, .. } | Op::Delete { key } => key,
        }
    }

    /// Empty for a delete.
    pub fn value(&self) -> &[u8] {
        match self {
            Op::Put { value, .. } => value,
            Op::Delete { .. } => &[],
        }
    }

    /// The metadata that must be encoded.
    fn metadata(&self) -> Option<&KeyMeta> {
        match self {
            Op::Put { meta, .. } => (!meta.is_plain()).then_some(meta),
            Op::Delete { .. } => None,
        }
    }

    pub fn encoded_bytes(&self) -> u64 {
        let head = match self {
            Op::Put { .. } => 9 + self.metadata().map_or(0, KeyMeta::encoded_bytes),
            Op::Delete { .. } => 5,
        };
        head + (self.key().len() + self.value().len()) as u64
    }

    pub fn encode(&self, out: &mut impl BufMut) {
        self.encode_head(out);
        out.put_slice(self.key());
        out.put_slice(self.value());
    }

    /// The part before the key and the value.
    fn encode_head(&self, out: &mut impl BufMut) {
        match self {
            Op::Put { key, value, .. } => {
                out.put_u8(if self.metadata().is_some() { OP_PUT_WITH_METADATA } else { OP_PUT });
                out.put_u32_le(length(key.len()));
                out.put_u32_le(length(value.len()));
                if let Some(meta) = self.metadata() {
                    meta.encode(out);
                }
            }
            Op::Delete { key } => {
                out.put_u8(OP_DELETE);
                out.put_u32_le(length(key.len()));
            }
        }
    }

    /// Takes an operation from the front of `body`. The error describes what is wrong with it.
    pub fn decode(body: &mut Bytes) -> Result<Op, &'static str> {
        const CUT: &str = "a commit record that ends in an operation";
        let length = |body: &mut Bytes| body.try_get_u32_le().map(|length| length as usize).map_err(|_| CUT);
        let take =
            |body: &mut Bytes, count: usize| if body.len() < count { Err(CUT) } else { Ok(body.split_to(count)) };
        match body.try_get_u8().map_err(|_| CUT)? {
            kind @ (OP_PUT | OP_PUT_WITH_METADATA) => {
                let (key_bytes, value_bytes) = (length(body)?, length(body)?);
                let meta = match kind {
                    OP_PUT => Some(KeyMeta::default()),
                    _ => KeyMeta::decode(body).filter(|meta| !meta.is_plain()),
                };
                let meta = meta.ok_or("a commit record with malformed metadata")?;
                let key = take(body, key_bytes)?;
                Ok(Op::Put { key, value: take(body, value_bytes)?, meta })
            }
            OP_DELETE => {
                let key_bytes = length(body)?;
                Ok(Op::Delete { key: take(body, key_bytes)? })
            }
            _ => Err("a commit record with an unknown kind of operation"),
        }
    }
}

fn length(length: usize) -> u32 {
    u32::try_from(length).expect("shorter than a segment")
}

/// A digest of operations, for checking that a repeated request id comes with the same operations. The upper 32
/// bits are the encoded length in bytes, the lower 32 bits the CRC32C of the encoded bytes.
///
/// Stores keep the digest together with the request id, so it must stay the same in every version. Different
/// operations of the same length have the same digest with a probability of 1 in 4 billion.
pub fn ops_digest(ops: &[Op]) -> u64 {
    let (mut bytes, mut crc) = (0, 0);
    for op in ops {
        let mut head = [0; OP_HEAD_BYTES_MAX];
        let mut rest = &mut head[..];
        op.encode_head(&mut rest);
        let unused = rest.len();
        for part in [&head[..OP_HEAD_BYTES_MAX - unused], &op.key()[..], op.value()] {
            crc = crc32c::crc32c_append(crc, part);
        }
        bytes += op.encoded_bytes();
    }
    (bytes << 32) | u64::from(crc)
}

/// What a retry must know about the request that made a commit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Outcome {
    /// Of the request, not of the operations that resulted from it.
    pub digest: u64,
    /// Whether the compares of the request held.
    pub succeeded: bool,
}

/// The writes of one transaction.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct CommitRecord {
    /// `None` if the client sent none; the commit is then not protected against being applied twice.
    pub request_id: Option<RequestId>,
    /// If several write the same key, the last one counts.
    pub ops: Vec<Op>,
    /// Writes to the hidden tables of the engine.
    pub system: Vec<Op>,
    /// `None` if there is no request id, or if the request consisted of exactly `ops`.
    pub outcome: Option<Outcome>,
    /// The name of who made the commit, of at most 255 bytes; empty if it was not recorded. Needs cluster version 9.
    pub user: Bytes,
}

impl CommitRecord {
    pub fn new(request_id: Option<RequestId>, ops: Vec<Op>) -> Self {
        Self { request_id, ops, ..Self::default() }
    }

    /// Whether the record needs cluster version 8.
    pub fn has_metadata(&self) -> bool {
        self.outcome.is_some() || !self.system.is_empty() || self.ops.iter().any(|op| op.metadata().is_some())
    }

    /// The outcome, also of a request that consisted of exactly `ops`.
    pub fn request_outcome(&self) -> Outcome {
        self.outcome.unwrap_or_else(|| Outcome { digest: ops_digest(&self.ops), succeeded: true })
    }

    /// The length of the body in bytes; at most [`crate::max_commit_bytes`].
    pub fn encoded_bytes(&self) -> u64 {
        let optional = [(self.has_metadata(), 4), (self.request_id.is_some(), 16), (self.outcome.is_some(), 8)];
        let head = HEAD_BYTES + optional.iter().map(|(is_there, bytes)| u64::from(*is_there) * bytes).sum::<u64>();
        let user = if self.user.is_empty() { 0 } else { 2 + self.user.len() as u64 };
        user + head + self.ops.iter().chain(&self.system).map(Op::encoded_bytes).sum::<u64>()
    }

    pub(super) fn encode(&self, out: &mut impl BufMut) {
        if !self.user.is_empty() {
            let kind = if self.has_metadata() { Kind::CommitWithMetadata } else { Kind::Commit };
            out.put_u8(kind as u8);
            out.put_u8(u8::try_from(self.user.len()).expect("the name of a user has at most 64 bytes"));
            out.put_slice(&self.user);
        }

        out.put_u32_le(length(self.ops.len()));
        let outcome =
            self.outcome.map_or(0, |outcome| HAS_OUTCOME | if outcome.succeeded { 0 } else { COMPARES_FAILED });
        out.put_u8(self.request_id.map_or(0, |_| HAS_REQUEST_ID) | outcome);
        out.put_bytes(0, 3);
        if self.has_metadata() {
            out.put_u32_le(length(self.system.len()));
        }
        if let Some(request_id) = &self.request_id {
            out.put_slice(request_id.as_bytes());
        }
        if let Some(outcome) = self.outcome {
            out.put_u64_le(outcome.digest);
        }
        self.ops.iter().chain(&self.system).for_each(|op| op.encode(out));
    }

    pub(super) fn decode_with_user(mut body: Bytes) -> Result<Self, &'static str> {
        const MALFORMED: &str = "a commit record with a malformed user";
        let [kind, user_bytes] = body.try_get_u16_le().map_err(|_| MALFORMED)?.to_le_bytes();
        let has_metadata = kind == Kind::CommitWithMetadata as u8;
        let is_commit = has_metadata || kind == Kind::Commit as u8;
        if !is_commit || !(1..=body.len()).contains(&usize::from(user_bytes)) {
            return Err(MALFORMED);
        }

        let user = body.split_to(user_bytes.into());
        Ok(Self { user, ..Self::decode(body, has_metadata)? })
    }

    /// Compares every length with the available bytes before it allocates anything.
    pub(super) fn decode(mut body: Bytes, has_metadata: bool) -> Result<Self, &'static str> {
        let cut = |_| "a commit record shorter than its head";
        let count = body.try_get_u32_le().map_err(cut)?;
        let [flags, reserved @ ..] = body.try_get_u32_le().map_err(cut)?.to_le_bytes();
        if ![0, HAS_OUTCOME, HAS_OUTCOME | COMPARES_FAILED].contains(&(flags & !HAS_REQUEST_ID)) || reserved != [0; 3] {
            return Err("a commit record with unknown flags");
        }
        let system_count = if has_metadata { body.try_get_u32_le().map_err(cut)? } else { 0 };
        let mut commit = Self::default();
        if flags & HAS_REQUEST_ID != 0 {
            let mut id = [0; 16];
            body.try_copy_to_slice(&mut id).map_err(|_| "a commit record that ends in its request id")?;
            commit.request_id = Some(RequestId::new(id));
        }
        if flags & HAS_OUTCOME != 0 {
            let digest = body.try_get_u64_le().map_err(cut)?;
            commit.outcome = Some(Outcome { digest, succeeded: flags & COMPARES_FAILED == 0 });
        }
        commit.ops = decode_ops(&mut body, count as usize)?;
        commit.system = decode_ops(&mut body, system_count as usize)?;
        if !body.is_empty() {
            return Err("a commit record with bytes after its last operation");
        }
        if commit.has_metadata() != has_metadata {
            return Err("a commit record whose kind does not match its content");
        }
        Ok(commit)
    }
}

fn decode_ops(body: &mut Bytes, count: usize) -> Result<Vec<Op>, &'static str> {
    if count > body.len() / OP_BYTES_MIN {
        return Err("a commit record whose number of operations exceeds its length");
    }
    let mut ops = Vec::with_capacity(count);
    for _ in 0..count {
        ops.push(Op::decode(body)?);
    }
    Ok(ops)
}
