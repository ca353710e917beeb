//! Builds trees bottom-up from sorted records, and emits each node as soon as it is full.

use std::io;

use bytes::BufMut;

use super::{BRANCH, ELEMENT_BYTES, FREELIST, HEADER_BYTES, IS_BUCKET, LEAF, MAGIC, META, VERSION, checksum};
use crate::sort::Record;

const PAGE_BYTES: usize = 4_096;
/// Several pages, so that values of a few kilobytes leave little padding.
const LEAF_BYTES: usize = 4 * PAGE_BYTES;
const BRANCH_CHILDREN: usize = 100;
const FREELIST_PAGE: u64 = 2;

/// The first key of a node, and its page.
type Child = (Vec<u8>, u64);

/// What the first pages of a file say about the rest.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Layout {
    root: u64,
    pages: u64,
}

impl Layout {
    pub fn file_bytes(self) -> u64 {
        self.pages * PAGE_BYTES as u64
    }

    /// The meta pages, and an empty freelist.
    pub fn first_pages(self) -> Vec<u8> {
        let meta = |page: u64| {
            let mut body: Vec<u8> = Vec::new();
            body.extend([MAGIC, VERSION, PAGE_BYTES as u32, 0].map(u32::to_le_bytes).as_flattened());
            body.extend([self.root, 0, FREELIST_PAGE, self.pages, page].map(u64::to_le_bytes).as_flattened());
            body.put_u64_le(checksum(&body));
            node(page, META, 0, &body)
        };
        [meta(0), meta(1), node(FREELIST_PAGE, FREELIST, 0, &[])].concat()
    }
}

fn node(page: u64, kind: u16, elements: usize, body: &[u8]) -> Vec<u8> {
    let pages = (HEADER_BYTES + body.len()).div_ceil(PAGE_BYTES);
    let mut node = Vec::with_capacity(pages * PAGE_BYTES);
    node.put_u64_le(page);
    node.put_u16_le(kind);
    node.put_u16_le(elements as u16);
    node.put_u32_le(pages as u32 - 1);
    node.put_slice(body);
    node.resize(pages * PAGE_BYTES, 0);
    node
}

/// Writes what follows [`Layout::first_pages`]. Buckets, and the keys in each, must come in ascending order.
pub(crate) struct Builder<F> {
    emit: F,
    next_page: u64,
    buckets: Vec<Record>,
    leaf: Vec<Record>,
    leaf_bytes: usize,
    /// The nodes without a parent yet, from the leaves upwards.
    levels: Vec<Vec<Child>>,
}

impl<F: FnMut(&[u8]) -> io::Result<()>> Builder<F> {
    pub fn new(emit: F) -> Self {
        Self {
            emit,
            next_page: FREELIST_PAGE + 1,
            buckets: Vec::new(),
            leaf: Vec::new(),
            leaf_bytes: 0,
            levels: Vec::new(),
        }
    }

    pub fn put(&mut self, key: Vec<u8>, value: Vec<u8>) -> io::Result<()> {
        let bytes = ELEMENT_BYTES + key.len() + value.len();
        if !self.leaf.is_empty() && HEADER_BYTES + self.leaf_bytes + bytes > LEAF_BYTES {
            self.end_leaf()?;
        }
        self.leaf_bytes += bytes;
        self.leaf.push((key, value));
        Ok(())
    }

    /// Makes a bucket of the records since the last one.
    pub fn end_bucket(&mut self, name: &[u8]) -> io::Result<()> {
        self.end_leaf()?;
        let mut level = 0;
        while self.levels[level].len() > 1 {
            self.write_branch(level, self.levels[level].len())?;
            level += 1;
        }

        let root = self.levels[level][0].1;
        self.levels.clear();
        self.buckets.push((name.to_vec(), [root, 0].map(u64::to_le_bytes).concat()));
        Ok(())
    }

    pub fn finish(mut self) -> io::Result<Layout> {
        let buckets = std::mem::take(&mut self.buckets);
        let root = self.write_leaf(&buckets, IS_BUCKET)?;
        Ok(Layout { root, pages: self.next_page })
    }

    fn end_leaf(&mut self) -> io::Result<()> {
        let records = std::mem::take(&mut self.leaf);
        self.leaf_bytes = 0;
        let page = self.write_leaf(&records, 0)?;
        self.adopt(0, (records.into_iter().next().unwrap_or_default().0, page))
    }

    fn adopt(&mut self, level: usize, child: Child) -> io::Result<()> {
        if level == self.levels.len() {
            self.levels.push(Vec::new());
        }
        self.levels[level].push(child);
        // Two stay for the last branch, because bbolt cannot rebalance an only child.
        if self.levels[level].len() == BRANCH_CHILDREN + 2 {
            self.write_branch(level, BRANCH_CHILDREN)?;
        }
        Ok(())
    }

    fn write_branch(&mut self, level: usize, count: usize) -> io::Result<()> {
        let mut children: Vec<Child> = self.levels[level].drain(..count).collect();
        let mut body = vec![0; count * ELEMENT_BYTES];
        for (index, (key, page)) in children.iter().enumerate() {
            let distance = body.len() - index * ELEMENT_BYTES;
            let mut element = &mut body[index * ELEMENT_BYTES..];
            element.put_u32_le(distance as u32);
            element.put_u32_le(key.len() as u32);
            element.put_u64_le(*page);
            body.put_slice(key);
        }
        let page = self.write_node(BRANCH, count, &body)?;
        self.adopt(level + 1, (children.swap_remove(0).0, page))
    }

    fn write_leaf(&mut self, records: &[Record], flags: u32) -> io::Result<u64> {
        let mut body = vec![0; records.len() * ELEMENT_BYTES];
        for (index, (key, value)) in records.iter().enumerate() {
            let distance = body.len() - index * ELEMENT_BYTES;
            let element = [flags, distance as u32, key.len() as u32, value.len() as u32].map(u32::to_le_bytes);
            body[index * ELEMENT_BYTES..][..ELEMENT_BYTES].copy_from_slice(element.as_flattened());
            body.put_slice(key);
            body.put_slice(value);
        }
        self.write_node(LEAF, records.len(), &body)
    }

    fn write_node(&mut self, kind: u16, elements: usize, body: &[u8]) -> io::Result<u64> {
        let page = self.next_page;
        let node = node(page, kind, elements, body);
        self.next_page += (node.len() / PAGE_BYTES) as u64;
        (self.emit)(&node).map(|()| page)
    }
}
