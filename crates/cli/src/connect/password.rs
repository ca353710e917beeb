//! Reads passwords. None comes from a flag, because every user of a machine can see command lines.

use std::fs::File;
use std::io::{self, IsTerminal, Read};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use understudy_types::decode::decode_text;
use understudy_types::limits::PASSWORD_BYTES_MAX;
use understudy_types::variable;
use zeroize::Zeroizing;

use crate::output::one_line;
use crate::security::access::args::NewPasswordArgs;

/// More than any password needs, also in UTF-16 and with blank lines after it.
const READ_BYTES_MAX: usize = 4 * PASSWORD_BYTES_MAX;

pub type Secret = Zeroizing<String>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Source {
    /// `-` is the next line of standard input.
    File(PathBuf),
    Variable(&'static str),
}

impl Source {
    pub fn read(&self) -> anyhow::Result<Secret> {
        let (origin, bytes) = match self {
            Self::File(path) if path == Path::new("-") => ("standard input".to_owned(), read_line()),
            Self::File(path) => (path.display().to_string(), read_file(path)),
            Self::Variable(name) => {
                ((*name).to_owned(), Ok(std::env::var_os(name).unwrap_or_default().into_encoded_bytes()))
            }
        };
        let password = bytes.map_err(anyhow::Error::from).and_then(|bytes| parse(&Zeroizing::new(bytes)));
        password.with_context(|| format!("cannot read a password from {origin}"))
    }
}

fn read_file(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::with_capacity(READ_BYTES_MAX + 1);
    File::open(path)?.take(READ_BYTES_MAX as u64 + 1).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Reads without a buffer, so that the command gets all that follows the line.
fn read_line() -> io::Result<Vec<u8>> {
    let mut input = File::from(io::stdin().as_fd().try_clone_to_owned()?);
    let (mut line, mut byte) = (Vec::with_capacity(READ_BYTES_MAX + 1), [0]);
    while line.len() <= READ_BYTES_MAX && input.read(&mut byte)? == 1 && byte != *b"\n" {
        line.extend(byte);
    }
    Ok(line)
}

/// Blanks belong to the password. A byte order mark and line ends do not.
fn parse(bytes: &[u8]) -> anyhow::Result<Secret> {
    ensure!(bytes.len() <= READ_BYTES_MAX, "it is longer than {PASSWORD_BYTES_MAX} bytes");
    let text = Zeroizing::new(decode_text(bytes)?);
    let password = text.trim_end_matches(['\r', '\n']);
    ensure!(!password.is_empty(), "it is empty");
    ensure!(!password.contains(['\r', '\n']), "it has more than one line");
    ensure!(password.len() <= PASSWORD_BYTES_MAX, "it is longer than {PASSWORD_BYTES_MAX} bytes");
    Ok(Zeroizing::new(password.to_owned()))
}

/// Asks at the terminal, which does not show what is typed.
pub fn prompt(question: &str) -> anyhow::Result<Secret> {
    let typed = rpassword::prompt_password(one_line(question));
    typed.map(Zeroizing::new).context("cannot ask for the password; give it in a file or in the environment")
}

/// The password that `user` gets; empty for none.
pub fn new_password(user: &str, args: NewPasswordArgs) -> anyhow::Result<Secret> {
    const ADVICE: &str = "a user who has only a certificate needs --no-password";
    if args.no_password { Ok(Secret::default()) } else { read_new_password(user, args.new_password_file, ADVICE) }
}

/// `advice` is for somebody who gives none.
pub fn read_new_password(user: &str, file: Option<PathBuf>, advice: &str) -> anyhow::Result<Secret> {
    let has_variable = std::env::var_os(variable::NEW_PASSWORD).is_some_and(|value| !value.is_empty());
    match file {
        Some(file) => Source::File(file).read(),
        None if has_variable => Source::Variable(variable::NEW_PASSWORD).read(),
        None if !io::stdin().is_terminal() => {
            Source::File("-".into()).read().or_else(|error| bail!("{error:#}; {advice}"))
        }
        None => {
            let password = prompt(&format!("New password of {user}: "))?;
            ensure!(!password.is_empty(), "the password is empty; {advice}");
            ensure!(password == prompt("Once more: ")?, "the passwords differ; nothing was changed");
            Ok(password)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_read_as_editors_save_it() {
        let utf16: Vec<u8> = "\u{feff} pä ss \r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [" pä ss ".as_bytes(), " pä ss \n".as_bytes(), "\u{feff} pä ss \r\n\r\n".as_bytes(), &utf16] {
            assert_eq!(parse(bytes).unwrap().as_str(), " pä ss ");
        }
    }

    #[test]
    fn what_is_no_password_is_refused_and_not_shown() {
        let long = "hidden".repeat(200);
        for bytes in [&b""[..], b"\n", b"hidden\nhidden\n", b"hidden\xff", long.as_bytes()] {
            assert!(!format!("{:#}", parse(bytes).unwrap_err()).contains("hidden"));
        }
        assert!(Source::File("/dev/zero".into()).read().is_err());
    }
}
