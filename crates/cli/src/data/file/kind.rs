//! Names a binary format by its first bytes, after [`unpack`](super::unpack).

use self::Next::{Export, Unwrap};

/// Enough for every signature.
pub const HEAD_BYTES: u64 = 512;

pub const FROM_POSTGRESQL: &str =
    "export the table with psql: \\copy (select ... as key, ... as value) to FILE csv header";
pub const CONVERT: &str = "convert it to CSV or JSON with `key` and `value`";

/// What the user can do with a file.
#[derive(Clone, Copy)]
pub enum Next {
    /// It may contain what the command needs.
    Unwrap(&'static str),
    /// It has data of another system, which `load` takes in another form.
    Export(&'static str),
}

const BOLT_MAGIC: (usize, &[u8]) = (16, b"\xed\xda\x0c\xed");

/// The offset and the bytes by which a format is recognized, and its name.
const SIGNATURES: &[(usize, &[u8], &str, Next)] = &[
    (0, b"\xfd7zXZ\0", "compressed by xz", Unwrap("pipe it through `xz -dc`, and give - as the file")),
    (0, b"BZh", "compressed by bzip2", Unwrap("pipe it through `bzip2 -dc`, and give - as the file")),
    (0, b"\x04\x22\x4d\x18", "compressed by lz4", Unwrap("pipe it through `lz4 -dc`, and give - as the file")),
    (0, b"\x78\x9c", "compressed by zlib", Unwrap("pipe it through `pigz -dz`, and give - as the file")),
    (0, b"\x1f\x8b", "compressed twice", Unwrap("decompress it once")),
    (0, b"\x28\xb5\x2f\xfd", "compressed twice", Unwrap("decompress it once")),
    (0, b"PK\x03\x04", "compressed twice", Unwrap("decompress it once")),
    (0, b"7z\xbc\xaf", "a 7z archive", Unwrap("unpack it")),
    (0, b"Rar!\x1a\x07", "a RAR archive", Unwrap("unpack it")),
    (257, b"ustar", "a tar archive", Unwrap("unpack it; a backup of Understudy is for `understudy restore`")),
    (0, b"age-encryption.org/", "encrypted by age", Unwrap("decrypt it")),
    (0, b"Salted__", "encrypted by OpenSSL", Unwrap("decrypt it")),
    (0, b"-----BEGIN PGP MESSAGE", "encrypted by PGP", Unwrap("decrypt it")),
    (0, b"\xd0\xcf\x11\xe0", "an Excel file (xls)", Export("save the sheet as CSV")),
    (0, b"PGDMP", "a PostgreSQL dump", Export(FROM_POSTGRESQL)),
    (0, b"PGCOPY\n", "the binary output of PostgreSQL's COPY", Export(FROM_POSTGRESQL)),
    (BOLT_MAGIC.0, BOLT_MAGIC.1, "an etcd snapshot", Export("use `import etcd --snapshot`")),
    (0, b"SQLite format 3\0", "an SQLite database", Export("export the table with `sqlite3 -csv -header`")),
    (0, b"REDIS0", "a Redis snapshot", Export(CONVERT)),
    (0, b"PAR1", "a Parquet file", Export(CONVERT)),
    (0, b"%PDF-", "a PDF document", Export(CONVERT)),
    (0, b"\xff\xfe\0\0", "UTF-32", Export("convert it with `iconv -f utf-32 -t utf-8`")),
    (0, b"\0\0\xfe\xff", "UTF-32", Export("convert it with `iconv -f utf-32 -t utf-8`")),
];

fn has(head: &[u8], (offset, bytes): (usize, &[u8])) -> bool {
    head.get(offset..).is_some_and(|rest| rest.starts_with(bytes))
}

/// The name follows "it is". A text may begin like a signature, so this only explains a refusal.
pub fn of(head: &[u8]) -> Option<(&'static str, Next)> {
    let (_, _, name, next) = SIGNATURES.iter().find(|(offset, bytes, ..)| has(head, (*offset, bytes)))?;
    Some((*name, *next))
}

pub fn is_etcd_snapshot(head: &[u8]) -> bool {
    has(head, BOLT_MAGIC)
}
