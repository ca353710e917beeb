//! Reads the only file in a zip archive.

use std::fs::File;
use std::io::{self, ErrorKind, Read, Seek, SeekFrom};

use flate2::read::DeflateDecoder;
use rawzip::{CompressionMethod, RECOMMENDED_BUFFER_SIZE, ZipArchive};
use understudy_types::text::shown;

const NAMES_SHOWN_MAX: usize = 5;

/// The reader checks the size and the checksum at the end.
pub fn only_file(mut file: File) -> io::Result<impl Read + 'static> {
    let mut buffer = vec![0; RECOMMENDED_BUFFER_SIZE];
    let archive = ZipArchive::from_file(file.try_clone()?, &mut buffer).map_err(damaged)?;

    let mut names = Vec::new();
    let mut found = None;
    let mut entries = archive.entries(&mut buffer);
    while let Some(entry) = entries.next_entry().map_err(damaged)? {
        let name = String::from_utf8_lossy(entry.file_path().as_ref()).into_owned();
        // macOS adds files of its own.
        let is_content = !entry.is_dir() && !name.starts_with("__MACOSX/") && !name.ends_with(".DS_Store");
        if is_content && names.len() < NAMES_SHOWN_MAX {
            names.push(format!("\"{}\"", shown(&name)));
            found = Some((entry.wayfinder(), entry.compression_method(), entry.flags().is_encrypted()));
        }
    }

    let (place, method, is_encrypted) =
        found.ok_or_else(|| refused("a zip archive without a file; use another copy"))?;
    if names.len() > 1 {
        return Err(refused(&format!("a zip archive with several files, such as {}; unpack it", names.join(", "))));
    }
    if is_encrypted {
        return Err(refused("an encrypted zip archive; unpack it"));
    }

    let entry = archive.get_entry(place).map_err(damaged)?;
    let (start, end) = entry.compressed_data_range();
    file.seek(SeekFrom::Start(start))?;
    let packed = file.take(end.saturating_sub(start));
    let content: Box<dyn Read> = match method {
        CompressionMethod::STORE => Box::new(packed),
        CompressionMethod::DEFLATE => Box::new(DeflateDecoder::new(packed)),
        other => return Err(refused(&format!("a zip archive with the compression method {other}; unpack it"))),
    };
    Ok(entry.verifying_reader(content))
}

fn refused(kind_and_advice: &str) -> io::Error {
    io::Error::new(ErrorKind::Unsupported, format!("it is {kind_and_advice}"))
}

fn damaged(error: rawzip::Error) -> io::Error {
    let message = format!("the zip archive is incomplete or damaged ({error}); test the file with `unzip -t`");
    io::Error::new(ErrorKind::InvalidData, message)
}

#[cfg(test)]
mod tests {
    use std::io::{Cursor, Write};

    use super::*;
    use crate::data::file::unpack;

    fn zip(names: &[&str]) -> Vec<u8> {
        let mut archive = rawzip::ZipArchiveWriter::new(Vec::new());
        for name in names {
            let (mut entry, config) =
                archive.new_file(*name).compression_method(CompressionMethod::DEFLATE).start().unwrap();
            let mut writer = config.wrap(flate2::write::DeflateEncoder::new(&mut entry, flate2::Compression::none()));
            writer.write_all(b"content").unwrap();
            let (encoder, descriptor) = writer.finish().unwrap();
            encoder.finish().unwrap();
            entry.finish(descriptor).unwrap();
        }
        archive.finish().unwrap()
    }

    fn read(bytes: Vec<u8>) -> io::Result<String> {
        io::read_to_string(unpack(Box::new(Cursor::new(bytes)))?.content)
    }

    #[test]
    fn only_an_archive_with_one_file_is_read() {
        assert_eq!(read(zip(&["a", "__MACOSX/._a"])).unwrap(), "content");
        for (names, hint) in [(&["a", "b"][..], "\"a\", \"b\""), (&[], "without")] {
            let error = read(zip(names)).unwrap_err().to_string();
            assert!(error.contains(hint), "{error}");
        }
    }

    #[test]
    fn damage_never_changes_the_content() {
        let whole = zip(&["a"]);
        for at in 4..whole.len() {
            read(whole[..at].to_vec()).expect_err("it is incomplete");

            let mut changed = whole.clone();
            changed[at] ^= 1;
            assert!(read(changed).ok().is_none_or(|text| text == "content"), "{at}");
        }
    }
}
