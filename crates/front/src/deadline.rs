//! How long the client of a request waits.

use std::time::Duration;

use http::HeaderMap;
use tokio::time::Instant;

/// The last tenth of a timeout, up to this time, is left for the error to reach the client with its reason. The client's clock
/// started earlier than ours, so the margin must cover a round trip, also between regions, or the handshake of a new connection.
/// Both of our clients know this margin, and do not retry within it.
const ANSWER_MARGIN: Duration = Duration::from_millis(250);
/// How long a request without a deadline waits for memory.
const WAIT_DEFAULT: Duration = Duration::from_secs(60);
/// Longer than any limit of the server. An `Instant` cannot hold every timeout.
const WAIT_MAX: Duration = Duration::from_secs(365 * 24 * 60 * 60);

/// Until when a request that arrives now may wait.
pub fn wait_deadline(timeout: Option<Duration>) -> Instant {
    Instant::now() + wait_limit(timeout, if timeout.is_some() { WAIT_MAX } else { WAIT_DEFAULT })
}

/// How long a request with the timeout `given` waits at most.
pub fn wait_limit(given: Option<Duration>, default: Duration) -> Duration {
    given.map_or(default, |given| given.saturating_sub(ANSWER_MARGIN.min(given / 10)).min(default))
}

pub(crate) fn timeout_of(headers: &HeaderMap) -> Option<Duration> {
    parse_timeout(headers.get("grpc-timeout")?.to_str().ok()?)
}

/// Parses the `grpc-timeout` header: at most 8 digits and a unit.
fn parse_timeout(text: &str) -> Option<Duration> {
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let fits = (1..=8).contains(&digits.len()) && digits.bytes().all(|b| b.is_ascii_digit());
    let number: u64 = digits.parse().ok().filter(|_| fits)?;
    match unit {
        "H" => Some(Duration::from_secs(number * 3600)),
        "M" => Some(Duration::from_secs(number * 60)),
        "S" => Some(Duration::from_secs(number)),
        "m" => Some(Duration::from_millis(number)),
        "u" => Some(Duration::from_micros(number)),
        "n" => Some(Duration::from_nanos(number)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wait_leaves_time_for_a_slow_answer() {
        let limit_ms =
            |given_ms| wait_limit(Some(Duration::from_millis(given_ms)), Duration::from_secs(30)).as_millis();
        assert_eq!([0, 100, 2_000, 20_000, 60_000].map(limit_ms), [0, 90, 1_800, 19_750, 30_000]);
    }

    #[test]
    fn grpc_timeouts_are_parsed() {
        assert_eq!(parse_timeout("100m"), Some(Duration::from_millis(100)));
        assert_eq!(parse_timeout("5S"), Some(Duration::from_secs(5)));
        assert_eq!(parse_timeout("99999999H"), Some(Duration::from_secs(99_999_999 * 3600)));
        for text in ["", "S", "5", "5x", "123456789S", "-1S", "ä", "1ä"] {
            assert_eq!(parse_timeout(text), None, "{text:?}");
        }
    }
}
