//! The operator's key file, as `age-keygen` writes it. Its keys wrap the key of a repository, and encrypt nothing else.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::str::FromStr;

use age::secrecy::ExposeSecret;
use age::{DecryptError, Decryptor, Encryptor, Identity, IdentityFile, Recipient, x25519};
use bytes::Bytes;
use parking_lot::Mutex;
use understudy_types::decode::decode_text;

use super::keys::KeyError;

const FILE_BYTES_MAX: u64 = 64 << 10;

/// The public half of an operator's key, such as `age1ql3z...`.
#[derive(Debug, Clone)]
pub struct PublicKey(String);

impl PublicKey {
    #[expect(deprecated, reason = "Debian's age-keygen makes only classic keys")]
    fn recipient(&self) -> Option<Box<dyn Recipient + Send>> {
        let classic = self.0.parse::<x25519::Recipient>().ok().map(|key| Box::new(key) as Box<dyn Recipient + Send>);
        classic.or_else(|| Some(Box::new(self.0.parse::<age::pq::Recipient>().ok()?)))
    }
}

impl FromStr for PublicKey {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let key = Self(text.trim().to_owned());
        key.recipient().map(|_| key).ok_or("expected a public key that begins with age1, as age-keygen prints it")
    }
}

pub(super) struct KeyFile {
    pub path: PathBuf,
    identities: Vec<Box<dyn Identity + Send + Sync>>,
    recipients: Vec<Box<dyn Recipient + Send>>,
}

/// Why a wrapped key was not opened.
pub(super) enum Refusal {
    OtherKey,
    Damaged,
}

impl KeyFile {
    /// No error quotes the file. Blocks on IO.
    pub fn read(path: &Path) -> Result<Self, KeyError> {
        let unusable = |reason: String| KeyError::File { path: path.to_owned(), reason };
        let bytes = content(path).map_err(|error| unusable(error.to_string()))?;

        // A comment may have any encoding. The keys are ASCII, and have a checksum.
        let text = decode_text(&bytes).unwrap_or_else(|_| String::from_utf8_lossy(&bytes).into_owned());
        let lines: Vec<&str> = text.lines().map(str::trim).collect();
        let parse = || {
            let file = IdentityFile::from_buffer(lines.join("\n").as_bytes()).ok()?;
            let recipients = file.to_recipients().ok().filter(|recipients| !recipients.is_empty())?;
            Some(Self { path: path.to_owned(), identities: file.into_identities().ok()?, recipients })
        };
        parse()
            .ok_or_else(|| unusable("expected lines that begin with AGE-SECRET-KEY-, as age-keygen writes them".into()))
    }

    /// Encrypts the key of a repository for each key in this file, and for `others`.
    pub fn wrap(&self, key: &x25519::Identity, others: &[PublicKey]) -> Result<Bytes, KeyError> {
        let others: Vec<_> = others.iter().filter_map(PublicKey::recipient).collect();
        let recipients = self.recipients.iter().chain(&others).map(|recipient| recipient.as_ref() as &dyn Recipient);
        let wrap = || {
            let encryptor = Encryptor::with_recipients(recipients).map_err(io::Error::other)?;
            let mut writer = encryptor.wrap_output(Vec::new())?;
            writeln!(writer, "{}", key.to_string().expose_secret())?;
            writer.finish()
        };
        wrap().map(Bytes::from).map_err(|error| KeyError::File { path: self.path.clone(), reason: error.to_string() })
    }

    pub fn unwrap(&self, wrapped: &[u8]) -> Result<x25519::Identity, Refusal> {
        let identities = self.identities.iter().map(|identity| identity.as_ref() as &dyn Identity);
        let mut reader = match Decryptor::new_buffered(wrapped).and_then(|it| it.decrypt(identities)) {
            Ok(reader) => reader,
            Err(DecryptError::NoMatchingKeys) => return Err(Refusal::OtherKey),
            Err(_) => return Err(Refusal::Damaged),
        };

        let mut text = String::new();
        reader.read_to_string(&mut text).map_err(|_| Refusal::Damaged)?;
        text.trim().parse().map_err(|_| Refusal::Damaged)
    }
}

/// A regular file is read each time, so that an operator can replace it. A pipe can be read only once, so its content is kept.
fn content(path: &Path) -> io::Result<Vec<u8>> {
    static PIPES: Mutex<BTreeMap<PathBuf, Vec<u8>>> = Mutex::new(BTreeMap::new());
    let mut pipes = PIPES.lock();
    if let Some(bytes) = pipes.get(path) {
        return Ok(bytes.clone());
    }

    let file = File::open(path)?;
    let mut bytes = Vec::new();
    (&file).take(FILE_BYTES_MAX).read_to_end(&mut bytes)?;
    if !file.metadata()?.is_file() {
        pipes.insert(path.to_owned(), bytes.clone());
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd;

    use super::*;

    #[test]
    fn a_comment_may_be_in_latin_1() {
        let file = tempfile::NamedTempFile::new().unwrap();
        #[expect(deprecated, reason = "Debian's age reads only classic keys")]
        let key = x25519::Identity::generate().to_string();
        std::fs::write(&file, [b"# Schl\xFCssel\n", key.expose_secret().as_bytes()].concat()).unwrap();
        assert_eq!(KeyFile::read(file.path()).unwrap().identities.len(), 1);
    }

    #[test]
    fn a_pipe_has_the_same_content_each_time() {
        let (reader, mut writer) = io::pipe().unwrap();
        writer.write_all(b"key").unwrap();
        drop(writer);
        let path = PathBuf::from(format!("/dev/fd/{}", reader.as_raw_fd()));
        assert_eq!([content(&path).unwrap(), content(&path).unwrap()], [b"key"; 2]);
    }
}
