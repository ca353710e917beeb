//! How long the client of a request waits.

use std::time::Duration;

use tokio::time::Instant;
use tonic::Request;

/// The last tenth of a timeout, up to this time, is left for the error to reach the client with its reason. The client's clock
/// started earlier than ours, so the margin must cover a round trip, also between regions, or the handshake of a new connection.
/// Both of our clients know this margin, and do not retry within it.
const ANSWER_MARGIN: Duration = Duration::from_millis(250);

/// Among the extensions of a request that has a timeout. It includes the time that the request has waited.
#[derive(Clone, Copy)]
pub struct Deadline(pub Instant);

/// When to stop waiting, according to the `grpc-timeout` of the request. `default` applies if there is none, and is the
/// maximum.
pub fn deadline<T>(request: &Request<T>, default: Duration) -> Instant {
    let given = request.metadata().get("grpc-timeout").and_then(|value| value.to_str().ok()).and_then(parse_timeout);
    let deadline = Instant::now() + wait_limit(given, default);
    request.extensions().get::<Deadline>().map_or(deadline, |of_client| deadline.min(of_client.0))
}

/// How long a request with the timeout `given` waits at most.
pub fn wait_limit(given: Option<Duration>, default: Duration) -> Duration {
    given.map_or(default, |given| given.saturating_sub(ANSWER_MARGIN.min(given / 10)).min(default))
}

/// Parses the `grpc-timeout` header: at most 8 digits and a unit.
pub fn parse_timeout(text: &str) -> Option<Duration> {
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
