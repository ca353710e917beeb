//! The values of arguments. Sizes, durations and keywords have the parsers of the settings. Positions, request ids and tokens
//! are accepted as any command prints them, also with `-o json`, and as grpcurl prints them.

use std::any::TypeId;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use clap::builder::{PathBufValueParser, TypedValueParser};
use clap::{Arg, Command};
use serde_json::Value;
use understudy_server::config::{expand_home, repository};
use understudy_server::settings::{parse_bytes, parse_ms};
use understudy_types::limits::{LEASE_TTL_MIN, TTL_MAX};
use understudy_types::text::shown;
use understudy_types::{LeaseId, Lsn, Position, RequestId, SegmentSize, SessionToken, TimelineId};

use crate::output::print_note;

/// Makes all keywords of a command and its subcommands independent of letter case, and expands `~` in all paths.
pub fn accept_spellings(command: Command) -> Command {
    let accept = |argument: Arg| {
        if argument.get_value_parser().type_id() == TypeId::of::<PathBuf>() {
            let expand = |path: PathBuf| with_warnings(|warnings| expand_home(&path, warnings));
            argument.value_parser(PathBufValueParser::new().map(expand))
        } else {
            let takes_values = argument.get_action().takes_values();
            argument.ignore_case(takes_values)
        }
    };
    command.mut_args(accept).mut_subcommands(accept_spellings)
}

/// Prints the warnings of `parse`.
fn with_warnings<T>(parse: impl FnOnce(&mut Vec<String>) -> T) -> T {
    let mut warnings = Vec::new();
    let parsed = parse(&mut warnings);
    for warning in warnings {
        print_note(format!("warning: {warning}"));
    }
    parsed
}

/// The URL of a repository that was given as a URL or a path. An invalid one is passed on, because the repository reports it
/// without its password, and `clap` would repeat that.
pub fn repository_url(text: String) -> String {
    with_warnings(|warnings| repository(&text, warnings)).map_or(text, |url| url.to_string())
}

/// A duration such as `250ms`, `1.5s` or `1h30m`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Span(pub Duration);

impl FromStr for Span {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        // At most a year, so that adding it to the current time cannot overflow.
        let ms = parse_ms(text).filter(|ms| (1..=31_536_000_000).contains(ms));
        let ms = ms.ok_or("expected a duration from 1ms to 365d, with a unit such as 250ms, 30s, 5min or 7d")?;
        Ok(Self(Duration::from_millis(ms)))
    }
}

/// How long a key or a lease lasts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ttl(pub Duration);

impl FromStr for Ttl {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let ttl = parse_ms(text).map(Duration::from_millis).filter(|ttl| !ttl.is_zero() && *ttl <= TTL_MAX);
        ttl.map(Self).ok_or("expected a duration from 1ms to 100 years, with a unit such as 250ms, 30s, 5min or 7d")
    }
}

pub fn parse_lease_ttl(text: &str) -> Result<Ttl, &'static str> {
    let ttl = text.parse().ok().filter(|Ttl(ttl)| *ttl >= LEASE_TTL_MIN);
    ttl.ok_or("expected a duration from 1s to 100 years, with a unit such as 30s, 5min or 7d")
}

/// Also accepts the decimal number that grpcurl prints, which nearly always has more than 16 digits.
pub fn parse_lease(text: &str) -> Result<LeaseId, &'static str> {
    let text = text.trim();
    let decimal = || text.parse().ok().filter(|number| text.len() > 16 && *number > 0).map(LeaseId::new);
    text.parse().ok().or_else(decimal).ok_or("expected 16 hexadecimal digits, as `understudy lease grant` prints them")
}

pub fn parse_size(text: &str) -> Result<u64, &'static str> {
    parse_bytes(text).filter(|bytes| *bytes > 0).ok_or("expected a size such as 64kB, 50MB or 1.5GiB")
}

pub fn parse_assignment(text: &str) -> Result<(String, String), &'static str> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE, for example sync_mode=required")?;
    Ok((name.trim().to_owned(), value.to_owned()))
}

/// Parses an LSN with or without its timeline. A missing timeline is [`TimelineId::NONE`].
pub fn parse_position(text: &str) -> Result<Position, &'static str> {
    position(text.trim()).ok_or("expected an LSN such as 16/B374D848, its number from -o json, or LSN@TIMELINE")
}

pub fn parse_lsn(text: &str) -> Result<Lsn, &'static str> {
    parse_position(text).map(|position| position.lsn)
}

/// A version needs its timeline: after a failover, another write may have the same LSN.
pub fn parse_version(text: &str) -> Result<Position, &'static str> {
    let version = position(text.trim()).filter(|version| version.timeline != TimelineId::NONE);
    version.ok_or("expected LSN@TIMELINE such as 0/010000A0@1, or the whole version from -o json")
}

fn position(text: &str) -> Option<Position> {
    if let Ok(Value::Object(object)) = serde_json::from_str(text) {
        // The JSON of protobuf has 64-bit numbers as strings.
        let field =
            |name| object.get(name).map(|value| value.as_str().map_or_else(|| value.to_string(), str::to_owned));
        return Some(Position::new(field("timeline")?.parse().ok()?, lsn(&field("lsn")?)?));
    }
    match text.split_once('@') {
        Some((text, timeline)) => Some(Position::new(timeline.parse().ok()?, lsn(text)?)),
        None => Some(Position::new(TimelineId::NONE, lsn(text)?)),
    }
}

fn lsn(text: &str) -> Option<Lsn> {
    // The WAL begins after its first segment. A smaller number, or one with leading zeros, is a part of a printed LSN.
    let number = text.parse().ok().filter(|number| *number >= SegmentSize::MIN.get() && !text.starts_with('0'));
    number.map(Lsn::new).or_else(|| text.parse().ok())
}

pub fn parse_request_id(text: &str) -> Result<RequestId, String> {
    let text = text.trim();
    let from_base64 = || BASE64_STANDARD.decode(text).ok()?.try_into().ok().map(RequestId::new);
    text.parse().ok().or_else(from_base64).ok_or_else(|| {
        format!(
            "\"{}\" is not a request id: expected 32 hexadecimal digits, a UUID, or 16 bytes in base64",
            shown(text)
        )
    })
}

pub fn parse_token(text: &str) -> Result<SessionToken, String> {
    let text = text.trim();
    let from_base64 = || SessionToken::from_bytes(&BASE64_STANDARD.decode(text).ok()?).ok();
    text.parse::<SessionToken>().or_else(|error| from_base64().ok_or_else(|| error.to_string()))
}

#[cfg(test)]
mod tests {
    use understudy_types::SystemId;

    use super::*;
    use crate::output::JsonPosition;

    const POSITION: Position = Position::new(TimelineId::new(3), Lsn::new(0x1_0000_00A0));

    #[test]
    fn every_printed_form_of_a_position_is_accepted() {
        let json = serde_json::to_string_pretty(&JsonPosition::from(POSITION)).expect("JSON");
        for text in [&POSITION.to_string(), &json, r#"{"timeline": 3, "lsn": "4294967456"}"#, "4294967456@3\n"] {
            assert_eq!((parse_version(text), parse_lsn(text)), (Ok(POSITION), Ok(POSITION.lsn)), "{text}");
        }
        for text in ["1/000000A0", "1/a0", "4294967456"] {
            assert_eq!(parse_position(text), Ok(Position::new(TimelineId::NONE, POSITION.lsn)), "{text}");
            assert!(parse_version(text).is_err(), "{text}");
        }
        for text in ["", "17", "02000000", "1/A0@", "1/A0@0", "1/A0@1@2", r#"{"lsn": 4294967456}"#] {
            assert!(parse_position(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_lease_is_accepted_as_commands_and_grpcurl_print_it() {
        let lease = LeaseId::new(0x1234_5678_9012_3456);
        assert_eq!([parse_lease("1234567890123456\n"), parse_lease(&lease.get().to_string())], [Ok(lease); 2]);
        for text in ["", "17", "0000000000000000", "00000000000000000", "123456789012345g"] {
            assert!(parse_lease(text).is_err(), "{text}");
        }
    }

    #[test]
    fn request_ids_and_tokens_are_accepted_as_grpcurl_prints_them() {
        let id = RequestId::new(*b"0123456789abcdef");
        for text in [id.to_string(), BASE64_STANDARD.encode(id.as_bytes())] {
            assert_eq!(parse_request_id(&text), Ok(id));
        }
        assert!(parse_request_id(&id.to_string()[..24]).is_err());
        let token = SessionToken::new(SystemId::new(5), POSITION);
        for text in [token.to_string(), BASE64_STANDARD.encode(token.to_bytes())] {
            assert_eq!(parse_token(&text), Ok(token));
        }
    }
}
