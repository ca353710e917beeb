//! bbolt's file format: a B+ tree of buckets, each of which is a B+ tree. Numbers are little-endian.
//!
//! ```text
//! node     page id u64 | kind u16 | elements u16 | further pages u32 | elements | keys and values
//! branch   element: distance to its key u32 | key length u32 | page of the child u64
//! leaf     element: 1 for a bucket u32 | distance to its key u32 | key length u32 | value length u32
//! bucket   page of the root u64 | sequence u64 | the root itself, if its page is 0
//! meta     magic u32 | version u32 | page size u32 | flags u32 | bucket | page of the freelist u64 | pages u64 |
//!          transaction u64 | FNV-1a u64
//! ```
//!
//! Pages 0 and 1 are meta pages, and the later transaction counts. The crates for this format are whole databases that map a file
//! into memory. A snapshot must be written as a stream, and read without trusting it.

pub(crate) mod read;
pub(crate) mod write;

const MAGIC: u32 = 0xED0C_DAED;
const VERSION: u32 = 2;

const BRANCH: u16 = 0x01;
const LEAF: u16 = 0x02;
const META: u16 = 0x04;
const FREELIST: u16 = 0x10;
const IS_BUCKET: u32 = 1;

const HEADER_BYTES: usize = 16;
const ELEMENT_BYTES: usize = 16;
const BUCKET_BYTES: usize = 16;
/// Without the checksum.
const META_BYTES: usize = 56;

fn checksum(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xCBF2_9CE4_8422_2325, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01B3))
}
