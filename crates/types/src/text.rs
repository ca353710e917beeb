//! Text for messages: truncated and escaped user input, and errors with their causes.
//!
//! A request may contain megabytes where a name is expected, but an error must fit into HTTP/2 headers and log
//! lines.

use std::borrow::Cow;
use std::error::Error;

const SHOWN_CHARS_MAX: usize = 80;

/// Ends each advice to continue with another data directory. A node cannot know whether its own has the last copy of some
/// commits, so no message advises to empty it.
pub const KEEP_OLD_DIRECTORY: &str = "keep the old directory until you know that its data exists elsewhere";

/// Truncates a text for a message. Names and addresses are short enough to stay whole.
pub fn shown(text: &str) -> String {
    cut(text, SHOWN_CHARS_MAX)
}

/// Escapes what a terminal or a reader of logs would act on: line breaks, escape sequences, other control characters, and
/// changes of the writing direction. A second call changes nothing, and compact JSON keeps its meaning.
pub fn one_line(text: &str) -> String {
    if is_plain_ascii(text.as_bytes()) {
        return text.to_owned();
    }

    let mut line = String::with_capacity(text.len());
    for character in text.chars() {
        match character {
            '\n' | '\r' | '\t' => line.extend(character.escape_default()),
            '\0'..='\x1f' => line += &format!("\\x{:02x}", u32::from(character)),
            // These may occur in a JSON string, so they get its syntax.
            '\x7f'..='\u{9f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}' => {
                line += &format!("\\u{:04x}", u32::from(character));
            }
            plain => line.push(plain),
        }
    }
    line
}

/// Whether all bytes are printable ASCII, so that they need no escaping and take one column each.
pub fn is_plain_ascii(bytes: &[u8]) -> bool {
    // Without an early exit, the compiler checks many bytes at once.
    bytes.iter().fold(true, |is_plain, byte| is_plain & (b' '..=b'~').contains(byte))
}

/// Like [`one_line`], but keeps the line ends.
pub fn escape_lines(text: &str) -> Cow<'_, str> {
    let is_plain =
        |part: &str| part.bytes().fold(true, |is_plain, byte| is_plain & matches!(byte, b' '..=b'~' | b'\n'));
    if text.split('…').all(is_plain) {
        text.into()
    } else {
        text.split('\n').map(one_line).collect::<Vec<_>>().join("\n").into()
    }
}

/// The first `chars_max` characters of a text, followed by three dots if there are more.
pub fn cut(text: &str, chars_max: usize) -> String {
    match text.char_indices().nth(chars_max) {
        Some((at, _)) => format!("{}...", &text[..at]),
        None => text.to_owned(),
    }
}

/// A size with at most four digits and a unit.
pub fn bytes_text(bytes: u64) -> String {
    let mut rest = bytes;
    for unit in ["B", "KiB", "MiB", "GiB"] {
        if rest < 10_000 {
            return format!("{rest} {unit}");
        }
        rest /= 1024;
    }
    format!("{rest} TiB")
}

/// Replaces the user name and password of every URL in `text` by `***`.
pub fn without_credentials(text: &str) -> String {
    let mut parts = text.split("://");
    let mut hidden = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let word = part.split(char::is_whitespace).next().unwrap_or_default();
        let authority = word.split('/').next().unwrap_or_default();
        // A password may contain a slash that nobody has escaped. After a plain host, an `@` belongs to the path.
        let has_password = authority.split_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_err());
        let end = if has_password { word.rfind('@') } else { authority.rfind('@') };
        hidden += if end.is_some() { "://***" } else { "://" };
        hidden += &part[end.unwrap_or(0)..];
    }
    hidden
}

/// What the user of a connection calls its TLS files. The errors of TLS advise `--tls-ca` and `--tls-cert`.
#[derive(Debug, Clone, Copy)]
pub struct TlsSettingNames {
    pub ca: &'static str,
    pub cert: &'static str,
}

impl TlsSettingNames {
    /// For the source of a subscription or an import.
    pub const SOURCE: Self = Self { ca: "--from-tls-ca", cert: "--from-tls-cert" };

    pub fn reword(self, error: &str) -> String {
        error.replace("--tls-ca", self.ca).replace("--tls-cert", self.cert)
    }
}

/// The causes of an error, without the error itself; the innermost comes last.
pub fn causes(error: &dyn Error) -> impl Iterator<Item = &(dyn Error + 'static)> {
    std::iter::successors(error.source(), |&cause| cause.source())
}

/// The text of an error with all its causes, without repetitions.
pub fn with_causes(error: &dyn Error) -> String {
    let mut text = error.to_string();
    for cause in causes(error).map(ToString::to_string) {
        if !text.contains(&cause) {
            text = format!("{text}: {cause}");
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_of_urls_are_hidden() {
        for (text, hidden) in [
            ("curl 'ftp://me:p@ss@host/%f' https://token@host", "curl 'ftp://***@host/%f' https://***@host"),
            ("s3://KEY:se/cret@bucket/x", "s3://***@bucket/x"),
        ] {
            assert_eq!(without_credentials(text), hidden);
        }
        for kept in ["", "scp %p me@host:/wal", "file:///mnt/a@b", "https://host:8443/a@b", "http://host me@x", "://"] {
            assert_eq!(without_credentials(kept), kept);
        }
    }

    #[test]
    fn control_characters_are_escaped_once() {
        let line = one_line("a\r\n\t\x1b[2J\0\x7f\u{9b}\u{2028}\u{202e}");
        assert_eq!(line, r"a\r\n\t\x1b[2J\x00\u007f\u009b\u2028\u202e");
        assert_eq!(one_line(&line), line);
        assert_eq!(one_line(r#"Zürich 東京 "C:\dir""#), r#"Zürich 東京 "C:\dir""#);
    }

    #[test]
    fn truncates_between_characters() {
        assert_eq!(shown("node-1:7400"), "node-1:7400");
        let exact = "é".repeat(SHOWN_CHARS_MAX);
        assert_eq!(shown(&exact), exact);
        assert_eq!(shown(&"é".repeat(4 << 20)), format!("{exact}..."));
    }
}
