//! Parses Debian control files (deb822(5)): stanzas of `Field: value` lines, separated by blank lines.
//!
//! | line | meaning |
//! |---|---|
//! | `Package: bash` | a field; names are case-insensitive |
//! | ` more text` | begins with a space or a tab: continues the field above |
//! | `# text` | a comment, which is ignored |
//! | blank | ends the stanza |
//!
//! Each stanza becomes a record. Its key is `pkg/<Package>/<Version>/<Architecture>`, with `-` for a missing version or
//! architecture (dpkg has such stanzas for packages that are not installed). Its value is the text of the stanza.

use understudy_types::limits::VALUE_BYTES_MAX;

use crate::data::load::LoadError;
use crate::data::load::input::{Input, RECORD_BYTES_MAX};
use crate::data::load::lines::{Line, Lines};
use crate::data::load::source::ParsedRecord;

/// The fields that form the key.
const KEY_FIELDS: [&str; 3] = ["Package", "Version", "Architecture"];

/// A partially parsed stanza.
#[derive(Default)]
struct Stanza {
    /// The number of its first line.
    line: u64,
    text: Vec<u8>,
    fields: [Option<Vec<u8>>; 3],
}

/// Whether the input begins with a stanza that has the field Package. Nothing is consumed.
pub fn begins(lines: Lines, input: &mut Input) -> Result<bool, LoadError> {
    let (mut start, mut in_stanza) = (0, false);
    loop {
        let end = input.find(start, RECORD_BYTES_MAX, |byte| lines.ends_at(byte))?;
        let ahead = input.ahead(0)?;
        let line = &ahead[start..end.unwrap_or(ahead.len())];
        match (line.first(), split_field(line)) {
            (Some(b'#'), _) => {}
            (_, Some((name, _))) if name.eq_ignore_ascii_case(KEY_FIELDS[0].as_bytes()) => return Ok(true),
            (_, Some(_)) => in_stanza = true,
            _ if line.trim_ascii().is_empty() && in_stanza => return Ok(false),
            _ if line.trim_ascii().is_empty() => {}
            (Some(b' ' | b'\t'), None) if in_stanza => {}
            _ => return Ok(false),
        }
        let Some(end) = end else { return Ok(false) };
        start = end + 1;
    }
}

/// The next record; `None` at the end.
pub fn next(lines: Lines, input: &mut Input) -> Result<Option<ParsedRecord>, LoadError> {
    let mut stanza = Stanza::default();
    while let Some(line) = lines.next(input)? {
        if line.text.first() == Some(&b'#') {
            continue;
        }
        if !line.is_blank() {
            stanza.take(&line, input)?;
        } else if !stanza.text.is_empty() {
            break;
        }
    }
    if stanza.text.is_empty() {
        return Ok(None);
    }
    stanza.finish(input).map(Some)
}

impl Stanza {
    fn take(&mut self, line: &Line, input: &Input) -> Result<(), LoadError> {
        let refuse = |what: &str| Err(input.malformed(line.number, what));
        if self.text.is_empty() {
            self.line = line.number;
        } else {
            self.text.push(b'\n');
        }
        let continues = matches!(line.text.first(), Some(b' ' | b'\t'));
        if continues && self.text.is_empty() {
            return refuse("a stanza begins with a continuation line; expected \"Field: value\"");
        }
        if !continues {
            let Some((name, value)) = split_field(&line.text) else {
                return refuse(
                    "not a line of a control file; expected \"Field: value\", or a continuation line that \
                     begins with a space",
                );
            };
            if let Some(index) = KEY_FIELDS.iter().position(|field| field.as_bytes().eq_ignore_ascii_case(name)) {
                if self.fields[index].is_some() {
                    return refuse(&format!("the stanza has a second field {}", KEY_FIELDS[index]));
                }
                self.fields[index] = Some(value.to_vec());
            }
        }
        self.text.extend_from_slice(&line.text);
        if self.text.len() > VALUE_BYTES_MAX {
            return Err(input.malformed(
                self.line,
                format!("the stanza has more than {VALUE_BYTES_MAX} bytes, the limit of a value"),
            ));
        }
        Ok(())
    }

    fn finish(self, input: &Input) -> Result<ParsedRecord, LoadError> {
        let [package, version, architecture] = self.fields.map(|field| field.filter(|value| !value.is_empty()));
        let Some(package) = package else {
            return Err(input.malformed(self.line, "the stanza has no field Package"));
        };
        let or_dash = |field: Option<Vec<u8>>| field.unwrap_or_else(|| b"-".to_vec());
        let key = [b"pkg".to_vec(), package, or_dash(version), or_dash(architecture)].join(&b'/');
        Ok(ParsedRecord { key, value: self.text, ttl: None, line: self.line })
    }
}

/// Splits a line into the name of the field and its trimmed value.
pub fn split_field(line: &[u8]) -> Option<(&[u8], &[u8])> {
    let colon = line.iter().position(|byte| *byte == b':')?;
    let (name, value) = (&line[..colon], &line[colon + 1..]);
    let well_formed = !name.is_empty() && name[0] != b'-' && name.iter().all(u8::is_ascii_graphic);
    well_formed.then_some((name, value.trim_ascii()))
}

#[cfg(test)]
mod tests {
    use crate::data::load::args::Format;
    use crate::data::load::parser::tests::parse;

    fn all(text: &[u8]) -> Vec<(String, String, u64)> {
        let text_of = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).expect("text");
        let records = parse(Format::Auto, text).0.expect("records");
        records.iter().map(|record| (text_of(&record.key), text_of(&record.value), record.line)).collect()
    }

    fn refusal(text: &[u8]) -> String {
        parse(Format::Deb822, text).0.expect_err("a refusal")
    }

    #[test]
    fn stanzas_become_records() {
        let text =
            b"\n# a comment\nPackage: bash\nVersion: 5.2-1\nArchitecture: amd64\nDescription: shell\n a: long\n .\n\
                     \tstory\n\n \n\
                     package:libc6\n# in between\nVERSION: 2.36 \nArchitecture: all";
        assert_eq!(
            all(text),
            [
                (
                    "pkg/bash/5.2-1/amd64".to_owned(),
                    "Package: bash\nVersion: 5.2-1\nArchitecture: amd64\nDescription: shell\n a: long\n .\n\tstory"
                        .to_owned(),
                    3
                ),
                ("pkg/libc6/2.36/all".to_owned(), "package:libc6\nVERSION: 2.36 \nArchitecture: all".to_owned(), 12),
            ]
        );
    }

    #[test]
    fn an_empty_file_has_no_records() {
        assert_eq!(all(b""), []);
        assert_eq!(all(b"\n# nothing\n\n"), []);
    }

    #[test]
    fn missing_fields_become_dashes_in_the_key() {
        assert_eq!(all(b"Package: x\nStatus: unknown ok not-installed\n")[0].0, "pkg/x/-/-");
        assert_eq!(all(b"Package: x\nVersion:\n")[0].0, "pkg/x/-/-");
    }

    #[test]
    fn any_line_ends_are_accepted() {
        let text = "Package: x\nVersion: 1\n\nPackage: y\n";
        for end in ["\r\n", "\r"] {
            assert_eq!(all(text.replace('\n', end).as_bytes()), all(text.as_bytes()));
        }
    }

    #[test]
    fn a_stanza_keeps_its_bytes_and_may_begin_with_any_field() {
        let stanza = b"Comment: a,key,value\n b\rc\nMaintainer: Ren\xe9\nPackage: x";
        let records = parse(Format::Auto, stanza).0.expect("records");
        assert_eq!((&records[0].key[..], &records[0].value[..]), (&b"pkg/x/-/-"[..], &stanza[..]));
    }

    #[test]
    fn an_invalid_stanza_is_reported_with_its_line() {
        for (text, line, hint) in [
            (&b"Package: a\n\nVersion: 1\nArchitecture: all\n"[..], 3, "no field Package"),
            (b"Package:\n", 1, "no field Package"),
            (b"Package: a\nnonsense\n", 2, "Field: value"),
            (b"Package: a\n: x\n", 2, "Field: value"),
            (b"Package: a\n-x: y\n", 2, "Field: value"),
            (b"\n continued\n", 2, "continuation"),
            (b"Package: a\nVersion: 1\nversion: 2\n", 3, "second field Version"),
        ] {
            let error = refusal(text);
            assert!(error.starts_with(&format!("input, line {line}: ")) && error.contains(hint), "{error}");
        }
    }

    #[test]
    fn a_stanza_that_is_too_long_is_refused() {
        let long = std::iter::once(b"Package: a\n".to_vec())
            .chain((0..5).map(|_| [b" ".to_vec(), vec![b'x'; 1 << 20], b"\n".to_vec()].concat()));
        let error = refusal(&long.collect::<Vec<_>>().concat());
        assert!(error.starts_with("input, line 1: the stanza has more than 4194304 bytes"), "{error}");
    }
}
