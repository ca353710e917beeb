//! Recognizes the files that `load` and `import` get, and unpacks them. Only the content counts, never the name.

mod zip;

use std::fs::File;
use std::io::{self, Cursor, ErrorKind, Read};

use flate2::read::MultiGzDecoder;

pub struct UnpackedInput {
    pub content: Box<dyn Read>,
    pub was_compressed: bool,
}

/// Damage is reported as [`ErrorKind::InvalidData`], also by later reads, and an intact archive that cannot be used as
/// [`ErrorKind::Unsupported`]. Both have a message for the user.
pub fn unpack(raw: Box<dyn Read>) -> io::Result<UnpackedInput> {
    let (start, raw) = peek(raw, 4)?;
    let content = match start[..] {
        [0x1f, 0x8b, ..] => Decompressed::boxed(MultiGzDecoder::new(raw), "gzip"),
        // The second pattern is a skippable frame, with which the output of pzstd begins.
        [0x28, 0xb5, 0x2f, 0xfd] | [0x50..=0x5f, 0x2a, 0x4d, 0x18] => {
            Decompressed::boxed(zstd::Decoder::new(raw)?, "zstd")
        }
        // The list of its files is at its end.
        [b'P', b'K', 3, 4] | [b'P', b'K', 5, 6] => Decompressed::boxed(zip::only_file(spool(raw)?)?, "zip"),
        _ => return Ok(UnpackedInput { content: raw, was_compressed: false }),
    };
    Ok(UnpackedInput { content, was_compressed: true })
}

/// How many bytes [`is_etcd_snapshot`] needs.
pub const ETCD_HEAD_BYTES: u64 = 20;

/// Whether the first bytes of a file, after [`unpack`], have the magic number of etcd's database.
pub fn is_etcd_snapshot(head: &[u8]) -> bool {
    head.get(16..).is_some_and(|rest| rest.starts_with(b"\xed\xda\x0c\xed"))
}

/// Returns the first bytes, and a reader that begins with them again.
pub fn peek(mut reader: Box<dyn Read>, bytes: u64) -> io::Result<(Vec<u8>, Box<dyn Read>)> {
    let mut start = Vec::new();
    reader.by_ref().take(bytes).read_to_end(&mut start)?;
    Ok((start.clone(), Box::new(Cursor::new(start).chain(reader))))
}

/// Copies a stream into a temporary file without a name, for a format that is not read in order.
pub fn spool(mut stream: impl Read) -> io::Result<File> {
    let copied = tempfile::tempfile().and_then(|mut file| io::copy(&mut stream, &mut file).map(|_| file));
    copied.map_err(|error| {
        if error.kind() == ErrorKind::InvalidData {
            return error;
        }
        let dir = std::env::temp_dir();
        io::Error::other(format!(
            "its temporary copy in {} has failed: {error}; TMPDIR chooses the place",
            dir.display()
        ))
    })
}

/// Tells the errors of a decompressor from those of the operating system.
struct Decompressed<R> {
    inner: R,
    tool: &'static str,
    /// Why the data is damaged. Every later read fails too, although the decompressor may report a normal end.
    damage: Option<String>,
}

impl<R: Read + 'static> Decompressed<R> {
    fn boxed(inner: R, tool: &'static str) -> Box<dyn Read> {
        Box::new(Self { inner, tool, damage: None })
    }
}

impl<R: Read> Read for Decompressed<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let tool = self.tool;
        // The tools accept more: padding after the end, and a window of gigabytes.
        let advice = match tool {
            "zip" => "test the file with `unzip -t`",
            "zstd" => "pipe it through `zstd -dc --long=31` if it is intact; test the file with `zstd -t --long=31`",
            _ => "pipe it through `gzip -dc` if it is intact; test the file with `gzip -t`",
        };
        let damage = match self.damage.take() {
            Some(damage) => damage,
            None => match self.inner.read(buffer) {
                Err(error) if error.kind() == ErrorKind::UnexpectedEof => format!("the {tool} data is incomplete"),
                Err(error) if error.raw_os_error().is_none() => {
                    format!("the {tool} data cannot be decompressed ({error}); {advice}")
                }
                result => return result,
            },
        };
        Err(io::Error::new(ErrorKind::InvalidData, self.damage.insert(damage).clone()))
    }
}
