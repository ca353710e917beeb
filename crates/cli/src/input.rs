//! Reads small text files as editors save them.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use anyhow::{Context, ensure};
use understudy_types::decode::decode_text;

/// Far more than host rules, certificates or revocation lists need.
pub const TEXT_BYTES_MAX: u64 = 4 << 20;

/// `-` is standard input.
pub fn read_text(path: &Path) -> anyhow::Result<String> {
    read_text_up_to(path, TEXT_BYTES_MAX)
}

pub fn read_text_up_to(path: &Path, bytes_max: u64) -> anyhow::Result<String> {
    decode_text(&read_bytes(path, bytes_max)?).with_context(|| format!("cannot read {}", path.display()))
}

pub fn read_bytes(path: &Path, bytes_max: u64) -> anyhow::Result<Vec<u8>> {
    let read = || {
        let input: Box<dyn Read> =
            if path == Path::new("-") { Box::new(io::stdin()) } else { Box::new(File::open(path)?) };
        let mut bytes = Vec::new();
        input.take(bytes_max + 1).read_to_end(&mut bytes)?;
        ensure!(bytes.len() as u64 <= bytes_max, "it is larger than {} MiB", bytes_max >> 20);
        Ok(bytes)
    };
    read().with_context(|| format!("cannot read {}", path.display()))
}
