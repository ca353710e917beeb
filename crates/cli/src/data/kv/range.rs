//! Ranges of keys, as roles, slots and subscriptions have them. An empty end means no upper bound.

use bytes::Bytes;
use serde_json::{Map, Value};
use understudy_api::convert::escape;
use understudy_api::v1::{self, keys::Range};
use understudy_client::{Keys, Scan};

use super::key_of;
use crate::args::KeySetArgs;
use crate::exit::UsageError;
use crate::output::{insert_bytes, or_dash};

/// A table shows this many ranges, and this many characters of each bound.
const CELL_RANGES_MAX: usize = 3;
const CELL_CHARS_MAX: usize = 24;

pub fn prefix_end(prefix: &Bytes) -> Bytes {
    Scan::prefix(prefix.clone()).end().clone()
}

pub fn key_end(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

pub fn ranges_of(args: KeySetArgs) -> Result<Vec<Range>, UsageError> {
    let key = |text| key_of(text, args.keys);
    let mut ranges = Vec::new();
    for start in args.prefix.into_iter().map(key) {
        ranges.push(start.map(|start| Range { end: prefix_end(&start), start })?);
    }
    for start in args.key.into_iter().map(key) {
        ranges.push(start.map(|start| Range { end: key_end(&start), start })?);
    }
    if args.start.is_some() || args.end.is_some() {
        let (start, end) = (key(args.start.unwrap_or_default())?, key(args.end.unwrap_or_default())?);
        if !end.is_empty() && end <= start {
            return Err(UsageError("the range has no keys; --start must come before --end".to_owned()));
        }
        ranges.push(Range { start, end });
    }
    Ok(ranges)
}

pub fn to_wire(ranges: &[Range]) -> Vec<v1::Keys> {
    ranges.iter().map(|range| Keys::range(range.start.clone(), range.end.clone()).into()).collect()
}

/// Ranges in a table, for example `"shop/"*, "a".."c", "key"`.
pub fn ranges_cell(ranges: &[Range]) -> String {
    let quoted = |key: &[u8]| match key {
        [] => String::new(),
        key => format!("\"{}\"", escape(key, CELL_CHARS_MAX)),
    };
    let short = |Range { start, end }: &Range| match () {
        () if *end == prefix_end(start) => format!("{}*", quoted(start)),
        () if *end == key_end(start) => quoted(start),
        () => format!("{}..{}", quoted(start), quoted(end)),
    };
    let mut texts: Vec<String> = ranges.iter().take(CELL_RANGES_MAX).map(short).collect();
    texts.extend((ranges.len() > CELL_RANGES_MAX).then(|| format!("{} more", ranges.len() - CELL_RANGES_MAX)));
    or_dash(&texts.join(", "))
}

pub fn ranges_json(ranges: &[Range]) -> Value {
    let object = |range: &Range| {
        let mut object = Map::new();
        insert_bytes(&mut object, "start", &range.start);
        insert_bytes(&mut object, "end", &range.end);
        Value::Object(object)
    };
    ranges.iter().map(object).collect()
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::command_line::{Cli, Command};
    use crate::replication::slot::SlotCommand;

    #[test]
    fn a_table_shows_keys_as_they_were_given() {
        let cell = |flags: &str| {
            let cli = Cli::try_parse_from(format!("understudy slot create s {flags}").split(' ')).expect(flags);
            let Command::Slot(SlotCommand::Create(args)) = cli.command else { panic!("{flags}") };
            ranges_of(args.keys).map(|ranges| ranges_cell(&ranges)).ok()
        };
        for (flags, shown) in [
            ("--logical", Some("-")),
            ("--prefix=", Some("*")),
            ("--prefix a/ --key k --start b --end d", Some(r#""a/"*, "k", "b".."d""#)),
            ("--key a --key b --key c --key d --end e", Some(r#""a", "b", "c", 2 more"#)),
            ("--start 1b0a --hex-key", Some(r#""\x1b\n".."#)),
            ("--start b --end b", None),
            ("--key k --hex-key", None),
        ] {
            assert_eq!(cell(flags).as_deref(), shown, "{flags}");
        }
    }
}
