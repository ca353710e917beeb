//! Walks the trees of a file that may be damaged. The time and the memory are bounded by the size of the file.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use bytes::{Buf, Bytes};

use super::{BRANCH, BUCKET_BYTES, ELEMENT_BYTES, HEADER_BYTES, IS_BUCKET, LEAF, MAGIC, META_BYTES, VERSION, checksum};
use crate::{damaged, torn};

const DEPTH_MAX: usize = 16;
const NODE_BYTES_MAX: u64 = 256 << 20;

pub(crate) struct Entry {
    pub key: Bytes,
    pub value: Bytes,
    /// Of the value, in the file.
    pub offset: u64,
    is_bucket: bool,
}

struct Meta {
    page_bytes: u64,
    root: u64,
    pages: u64,
    transaction: u64,
}

pub(crate) fn read_at(file: &File, offset: u64, bytes: usize) -> io::Result<Bytes> {
    let mut buffer = vec![0; bytes];
    match file.read_exact_at(&mut buffer, offset) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Err(damaged("it is truncated")),
        read => read.map(|()| buffer.into()),
    }
}

impl Meta {
    fn read(file: &File, offset: u64) -> io::Result<Self> {
        let mut rest = read_at(file, offset + HEADER_BYTES as u64, META_BYTES + size_of::<u64>())?;
        let expected = checksum(&rest[..META_BYTES]);
        let [magic, version, page_bytes, _]: [u32; 4] = std::array::from_fn(|_| rest.get_u32_le());
        let [root, _, _, pages, transaction, sum]: [u64; 6] = std::array::from_fn(|_| rest.get_u64_le());
        if (magic, version, sum) != (MAGIC, VERSION, expected) || !(512..=1 << 20).contains(&page_bytes) {
            return Err(damaged("a meta page is invalid"));
        }
        Ok(Self { page_bytes: page_bytes.into(), root, pages, transaction })
    }
}

pub(crate) struct Bolt<'a> {
    file: &'a File,
    meta: Meta,
}

impl<'a> Bolt<'a> {
    /// Both meta pages must be valid: the other one alone could silently give older data.
    pub fn open(file: &'a File, file_bytes: u64) -> io::Result<Self> {
        let first = Meta::read(file, 0)?;
        let second = Meta::read(file, first.page_bytes)?;
        let meta = std::cmp::max_by_key(first, second, |meta| meta.transaction);
        if meta.pages > file_bytes / meta.page_bytes {
            return Err(damaged("it is truncated"));
        }
        if !file_bytes.is_multiple_of(meta.page_bytes) {
            return Err(damaged("its end is cut off, or other output was appended to it"));
        }
        Ok(Self { file, meta })
    }

    /// Visits the entries of all well-formed leaves, also of those that belong to no tree.
    pub fn visit_all_leaves(&self, mut visit: impl FnMut(Entry)) -> io::Result<()> {
        let mut walk = Walk::new(self, |entry| {
            visit(entry);
            Ok(())
        });
        // Free nodes may overlap.
        walk.pages_left *= 4;

        for page in 0..self.meta.pages {
            walk.last_key.clear();
            walk.promised_key = None;
            // At this depth, no branch is followed.
            if let Err(error) = walk.page(page, DEPTH_MAX)
                && error.kind() != io::ErrorKind::InvalidData
            {
                return Err(error);
            }
        }
        Ok(())
    }

    /// Visits the entries of a bucket in the order of their keys.
    pub fn visit(&self, name: &[u8], visit: impl FnMut(Entry) -> io::Result<()>) -> io::Result<()> {
        let mut found = None;
        let find = |entry: Entry| {
            if entry.key == name && entry.is_bucket && entry.value.len() >= BUCKET_BYTES {
                found = Some(entry);
            }
            Ok(())
        };
        Walk::new(self, find).page(self.meta.root, 0)?;
        let bucket = found.ok_or_else(|| damaged(&format!("the bucket {} is missing", name.escape_ascii())))?;

        let mut walk = Walk::new(self, visit);
        match bucket.value.clone().get_u64_le() {
            0 => walk.node(&bucket.value.slice(BUCKET_BYTES..), bucket.offset + BUCKET_BYTES as u64, 0),
            root => walk.page(root, 0),
        }
    }
}

struct Walk<'a, F> {
    bolt: &'a Bolt<'a>,
    visit: F,
    /// Ends a walk in circles.
    pages_left: u64,
    last_key: Bytes,
    /// The key of the branch that was just taken, with which its child begins.
    promised_key: Option<Bytes>,
}

impl<'a, F: FnMut(Entry) -> io::Result<()>> Walk<'a, F> {
    fn new(bolt: &'a Bolt<'a>, visit: F) -> Self {
        Self { bolt, visit, pages_left: bolt.meta.pages, last_key: Bytes::new(), promised_key: None }
    }

    fn page(&mut self, page: u64, depth: usize) -> io::Result<()> {
        let Bolt { file, meta } = self.bolt;
        if page >= meta.pages || depth > DEPTH_MAX {
            return Err(damaged("a branch leads nowhere"));
        }

        let offset = page * meta.page_bytes;
        let mut header = read_at(file, offset, HEADER_BYTES)?;
        let id = header.get_u64_le();
        header.advance(2 * size_of::<u16>());
        let pages = u64::from(header.get_u32_le()) + 1;
        if id != page || pages > self.pages_left.min(meta.pages - page) || pages * meta.page_bytes > NODE_BYTES_MAX {
            return Err(damaged("the header of a page is invalid"));
        }

        self.pages_left -= pages;
        self.node(&read_at(file, offset, (pages * meta.page_bytes) as usize)?, offset, depth)
    }

    fn node(&mut self, node: &Bytes, offset: u64, depth: usize) -> io::Result<()> {
        let malformed = || damaged("a page is malformed");
        let mut header = node.get(size_of::<u64>()..HEADER_BYTES).ok_or_else(malformed)?;
        let kind = header.get_u16_le();
        let count = usize::from(header.get_u16_le());
        let elements_end = HEADER_BYTES + count * ELEMENT_BYTES;
        let may_be_empty = kind == LEAF && depth == 0;
        if ![BRANCH, LEAF].contains(&kind) || elements_end > node.len() || (count == 0 && !may_be_empty) {
            return Err(malformed());
        }

        // Keys and values follow the elements without gaps. Checking that finds wrong counts and lengths.
        let mut end = elements_end;
        for at in (HEADER_BYTES..elements_end).step_by(ELEMENT_BYTES) {
            let mut element = &node[at..];
            let flags = if kind == LEAF { element.get_u32_le() } else { 0 };
            let key_start = at + element.get_u32_le() as usize;
            let key_end = key_start + element.get_u32_le() as usize;
            let value_end = key_end + if kind == LEAF { element.get_u32_le() as usize } else { 0 };
            if key_start != end || value_end > node.len() {
                return Err(malformed());
            }
            end = value_end;

            let key = node.slice(key_start..key_end);
            if key <= self.last_key {
                return Err(torn("keys are out of order"));
            }
            if self.promised_key.take().is_some_and(|promised| promised != key) {
                return Err(torn("a page does not belong to its branch"));
            }
            if kind == BRANCH {
                self.promised_key = Some(key);
                self.page(element.get_u64_le(), depth + 1)?;
            } else {
                self.last_key = key.clone();
                let value = node.slice(key_end..value_end);
                (self.visit)(Entry { key, value, offset: offset + key_end as u64, is_bucket: flags == IS_BUCKET })?;
            }
        }
        Ok(())
    }
}
