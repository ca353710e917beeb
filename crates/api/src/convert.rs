//! Conversions between domain types and protobuf types, and the printable form of bytes.
//!
//! Conversions to protobuf never fail. Those from protobuf return an [`RpcError`] that names the invalid value and the
//! valid ones.

use std::fmt::{self, Write};
use std::time::Duration;

use bytes::Bytes;
use prost_types::Timestamp;
use serde::{Serialize, Serializer};
use understudy_types::text::is_plain_ascii;
use understudy_types::{DurabilityLevel, Lsn, Position, RequestId, SessionToken, SyncMode, TimelineId};

use crate::error::RpcError;
use crate::v1;

impl From<Position> for v1::Position {
    fn from(position: Position) -> Self {
        Self { timeline: position.timeline.get(), lsn: position.lsn.get() }
    }
}

impl From<v1::Position> for Position {
    fn from(position: v1::Position) -> Self {
        Self::new(TimelineId::new(position.timeline), Lsn::new(position.lsn))
    }
}

impl From<DurabilityLevel> for v1::Durability {
    fn from(level: DurabilityLevel) -> Self {
        match level {
            DurabilityLevel::Off => Self::Off,
            DurabilityLevel::Local => Self::Local,
            DurabilityLevel::RemoteWrite => Self::RemoteWrite,
            DurabilityLevel::On => Self::On,
            DurabilityLevel::RemoteApply => Self::RemoteApply,
        }
    }
}

impl From<SyncMode> for v1::SyncMode {
    fn from(mode: SyncMode) -> Self {
        match mode {
            SyncMode::Async => Self::Async,
            SyncMode::Preferred => Self::Preferred,
            SyncMode::Required => Self::Required,
        }
    }
}

/// Displays enums like in JSON, for example `MemberState::StaysOut` as `stays_out`.
macro_rules! display {
    ($($name:ident),*) => {
        $(impl fmt::Display for v1::$name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.serialize(f)
            }
        })*
    };
}

display!(Durability, MemberRole, MemberState, RaftRole, SettingScope, SyncMode, SyncState, TakesEffect, TlsMode);
display!(SlotKind, SubscriptionState, WalStatus);

/// Serializes an enum field, which contains a number, as the word for it.
pub(crate) fn serialize_enum<E, S>(number: &i32, serializer: S) -> Result<S::Ok, S::Error>
where
    E: TryFrom<i32> + Default + Serialize,
    S: Serializer,
{
    E::try_from(*number).unwrap_or_default().serialize(serializer)
}

/// The longest duration that protobuf allows: 10,000 years.
const DURATION_MAX: Duration = Duration::from_secs(315_576_000_000);

/// Converts a duration to protobuf. A longer one than protobuf allows is shortened.
pub fn duration_message(duration: Duration) -> prost_types::Duration {
    duration.min(DURATION_MAX).try_into().expect("the seconds fit into i64")
}

/// Converts a duration in milliseconds to protobuf.
pub fn duration_from_millis(ms: u64) -> prost_types::Duration {
    duration_message(Duration::from_millis(ms))
}

/// Converts a duration from protobuf. `None` if it is negative or not allowed by protobuf.
pub fn duration(message: prost_types::Duration) -> Option<Duration> {
    let nanos = u32::try_from(message.nanos).ok().filter(|nanos| *nanos < 1_000_000_000)?;
    let duration = Duration::new(u64::try_from(message.seconds).ok()?, nanos);
    (duration <= DURATION_MAX).then_some(duration)
}

/// Converts Unix time in milliseconds to protobuf. The `Display` of the result is RFC 3339 in UTC.
pub fn timestamp_from_millis(unix_ms: i64) -> Timestamp {
    timestamp_from_micros(unix_ms.saturating_mul(1_000))
}

/// Like [`timestamp_from_millis`], for microseconds.
pub fn timestamp_from_micros(unix_us: i64) -> Timestamp {
    let nanos = unix_us.rem_euclid(1_000_000) * 1_000;
    Timestamp { seconds: unix_us.div_euclid(1_000_000), nanos: i32::try_from(nanos).expect("less than a second") }
}

/// Converts a time from protobuf to Unix time in milliseconds.
pub fn millis(time: Timestamp) -> i64 {
    time.seconds.saturating_mul(1_000).saturating_add(i64::from(time.nanos) / 1_000_000)
}

pub(crate) fn serialize_time<S: Serializer>(time: &Option<Timestamp>, serializer: S) -> Result<S::Ok, S::Error> {
    time.map(|time| time.to_string()).serialize(serializer)
}

/// The duration is optional in a message, but not in a `oneof`.
pub(crate) fn serialize_millis<S: Serializer>(
    message: &(impl Into<Option<prost_types::Duration>> + Copy),
    serializer: S,
) -> Result<S::Ok, S::Error> {
    (*message).into().and_then(duration).map(|duration| duration.as_millis()).serialize(serializer)
}

pub(crate) fn serialize_micros<S: Serializer>(
    message: &Option<prost_types::Duration>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    message.and_then(duration).map(|duration| duration.as_micros()).serialize(serializer)
}

/// The key and the value of each operation and precondition of a commit, for [`understudy_types::limits`].
pub fn entries<'a>(
    operations: &'a [v1::Operation],
    preconditions: &'a [v1::Precondition],
) -> impl Iterator<Item = (&'a [u8], &'a [u8])> {
    use v1::operation::Operation;
    use v1::precondition::Condition;
    const NONE: &[u8] = &[];
    let operations = operations.iter().map(|operation| match &operation.operation {
        Some(Operation::Put(put)) => (&put.key[..], &put.value[..]),
        Some(Operation::Delete(delete)) => (&delete.key[..], NONE),
        None => (NONE, NONE),
    });
    let preconditions = preconditions.iter().map(|precondition| match &precondition.condition {
        Some(Condition::ValueEquals(value)) => (&precondition.key[..], &value[..]),
        Some(_) | None => (&precondition.key[..], NONE),
    });
    operations.chain(preconditions)
}

/// Converts the durability level of a request. `None` means the default of the user or the cluster.
pub fn durability(number: i32) -> Result<Option<DurabilityLevel>, RpcError> {
    match v1::Durability::try_from(number) {
        Ok(v1::Durability::Unspecified) => Ok(None),
        Ok(v1::Durability::Off) => Ok(Some(DurabilityLevel::Off)),
        Ok(v1::Durability::Local) => Ok(Some(DurabilityLevel::Local)),
        Ok(v1::Durability::RemoteWrite) => Ok(Some(DurabilityLevel::RemoteWrite)),
        Ok(v1::Durability::On) => Ok(Some(DurabilityLevel::On)),
        Ok(v1::Durability::RemoteApply) => Ok(Some(DurabilityLevel::RemoteApply)),
        Err(_) => Err(RpcError::invalid_argument(format!(
            "unknown durability {number}; give 1 (off), 2 (local), 3 (remote_write), 4 (on), 5 (remote_apply), \
             or 0 for the default"
        ))),
    }
}

/// Converts the consistency of a request. An unset one means linearizable.
pub fn consistency(number: i32) -> Result<v1::Consistency, RpcError> {
    match v1::Consistency::try_from(number) {
        Ok(v1::Consistency::Unspecified | v1::Consistency::Linearizable) => Ok(v1::Consistency::Linearizable),
        Ok(known @ (v1::Consistency::Eventual | v1::Consistency::Session | v1::Consistency::At)) => Ok(known),
        Err(_) => Err(RpcError::invalid_argument(format!(
            "unknown consistency {number}; give 1 (linearizable), 2 (eventual), 3 (session) or 4 (at a position)"
        ))),
    }
}

/// Parses the session token of a request. Does not check whether the token belongs to this cluster.
pub fn token(bytes: &[u8]) -> Result<Option<SessionToken>, RpcError> {
    if bytes.is_empty() {
        return Ok(None);
    }
    SessionToken::from_bytes(bytes).map(Some).map_err(|error| RpcError::invalid_argument(error.to_string()))
}

/// The wire format of a token.
pub fn token_bytes(token: SessionToken) -> Bytes {
    Bytes::copy_from_slice(&token.to_bytes())
}

/// Parses the request id of a commit. `None` means that the client does not retry the commit.
pub fn request_id(bytes: &[u8]) -> Result<Option<RequestId>, RpcError> {
    if bytes.is_empty() {
        return Ok(None);
    }
    let id: Option<[u8; 16]> = bytes.try_into().ok().filter(|id| *id != [0; 16]);
    id.map(|id| Some(RequestId::new(id))).ok_or_else(|| {
        RpcError::invalid_argument(format!(
            "invalid request id of {} bytes; give 16 random bytes, or none",
            bytes.len()
        ))
    })
}

/// Makes bytes printable: text stays as it is, other bytes become `\n`, `\t`, `\\`, `\"` or `\xNN`. The result is cut
/// after `chars_max` characters of the input, with an ellipsis. It is not meant to be parsed.
pub fn escape(bytes: &[u8], chars_max: usize) -> String {
    let shown = &bytes[..bytes.len().min(chars_max)];
    let is_plain = shown.iter().fold(is_plain_ascii(shown), |is_plain, byte| is_plain & !matches!(byte, b'\\' | b'"'));
    if is_plain && let Ok(text) = std::str::from_utf8(shown) {
        return [text, if shown.len() < bytes.len() { "…" } else { "" }].concat();
    }

    let mut out = String::new();
    let mut chars = 0;
    for chunk in bytes.utf8_chunks() {
        let valid = chunk.valid().chars().map(Ok);
        let invalid = chunk.invalid().iter().map(|byte| Err(*byte));
        for piece in valid.chain(invalid) {
            if chars == chars_max {
                out.push('…');
                return out;
            }
            chars += 1;
            match piece {
                Ok(c @ ('\\' | '"' | '\n' | '\r' | '\t')) => out.extend(c.escape_default()),
                Ok(c) if c.is_control() => write_hex(&mut out, u32::from(c)),
                Ok(c) => out.push(c),
                Err(byte) => write_hex(&mut out, u32::from(byte)),
            }
        }
    }
    out
}

fn write_hex(out: &mut String, number: u32) {
    write!(out, "\\x{number:02x}").expect("writing to a string does not fail");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn positions_and_levels_survive_a_round_trip() {
        let position = Position::new(TimelineId::new(7), Lsn::new(42));
        assert_eq!(Position::from(v1::Position::from(position)), position);
        for level in DurabilityLevel::ALL {
            assert_eq!(durability(v1::Durability::from(level).into()), Ok(Some(level)));
        }
        assert_eq!(durability(0), Ok(None), "the cluster's default");
        assert!(durability(6).is_err());
    }

    #[test]
    fn enums_are_printed_as_words() {
        assert_eq!(v1::MemberState::StaysOut.to_string(), "stays_out");
        assert_eq!(v1::MemberState::Unspecified.to_string(), "");
        for level in DurabilityLevel::ALL {
            assert_eq!(v1::Durability::from(level).to_string(), level.to_string());
        }
    }

    #[test]
    fn valid_durations_survive_a_round_trip() {
        for duration in [Duration::ZERO, Duration::from_nanos(1), Duration::new(7, 999_999_999), DURATION_MAX] {
            assert_eq!(super::duration(duration_message(duration)), Some(duration));
        }
        assert_eq!(duration_message(Duration::MAX), duration_message(DURATION_MAX));
        for (seconds, nanos) in [
            (-1, 0),
            (0, -1),
            (1, -1),
            (0, 1_000_000_000),
            (315_576_000_000, 1),
            (i64::MIN, i32::MIN),
            (i64::MAX, i32::MAX),
        ] {
            let message = prost_types::Duration { seconds, nanos };
            assert_eq!(super::duration(message), None, "{seconds} s and {nanos} ns");
        }
    }

    #[test]
    fn times_are_printed_in_utc() {
        for (unix_ms, text) in [
            (0, "1970-01-01T00:00:00Z"),
            (951_827_696_789, "2000-02-29T12:34:56.789Z"),
            (-1, "1969-12-31T23:59:59.999Z"),
        ] {
            assert_eq!(timestamp_from_millis(unix_ms).to_string(), text);
        }
    }

    #[test]
    fn the_default_consistency_is_linearizable() {
        assert_eq!(consistency(0), Ok(v1::Consistency::Linearizable));
        assert_eq!(consistency(2), Ok(v1::Consistency::Eventual));
        assert_eq!(consistency(3), Ok(v1::Consistency::Session));
        assert_eq!(consistency(4), Ok(v1::Consistency::At));
        assert!(consistency(9).is_err() && consistency(-1).is_err());
    }

    #[test]
    fn a_token_is_empty_or_valid() {
        let good = SessionToken::new(understudy_types::SystemId::new(5), Position::new(TimelineId::FIRST, Lsn::new(9)));
        assert_eq!(token(b""), Ok(None));
        assert_eq!(token(&token_bytes(good)), Ok(Some(good)));
        for bytes in [&token_bytes(good)[..7], b"x", &[0; 25], &[1; 25], &[0xff; 4096]] {
            assert!(token(bytes).is_err(), "{bytes:?}");
        }
    }

    #[test]
    fn a_request_id_is_empty_or_sixteen_bytes() {
        assert_eq!(request_id(b""), Ok(None));
        assert_eq!(request_id(b"0123456789abcdef"), Ok(Some(RequestId::new(*b"0123456789abcdef"))));
        assert!(request_id(b"short").is_err());
        assert!(request_id(&[0; 16]).is_err());
    }

    #[test]
    fn escaped_bytes_are_printable_and_truncated() {
        assert_eq!(escape(b"pkg/bash/5.2", 99), "pkg/bash/5.2");
        assert_eq!(escape("grün\n\"\\".as_bytes(), 99), "grün\\n\\\"\\\\");
        assert_eq!(escape(b"a\xff\x00b", 99), "a\\xff\\x00b");
        assert_eq!(escape(b"abcdef", 3), "abc…");
        assert_eq!(escape(b"abc", 3), "abc");
    }
}
