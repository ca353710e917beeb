//! The options of a client, and the syntax of endpoints.

use std::time::Duration;

use understudy_types::keyword::strip_prefix;
use understudy_types::{DurabilityLevel, address};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Options {
    /// The total time for a call, including retries and failovers. A [`crate::Commit`] may set its own. A call
    /// whose work has no bound, such as a scan, a list or [`crate::Client::delete_range`], has this time for each step.
    pub deadline: Duration,
    /// The time without an answer to an attempt after which the client asks the other nodes whether there is a new
    /// primary, or sends a read that any node may answer to the next node. The attempt continues: the first answer
    /// counts. If the cluster has `adaptive_timeout`, the client may ask for a new primary sooner.
    pub attempt_timeout: Duration,
    /// Must exceed the round trip to the farthest node.
    pub connect_timeout: Duration,
    /// The level of commits that do not set one. `None` means the default of the user, or else of the cluster.
    pub durability: Option<DurabilityLevel>,
    /// Whether calls are retried until their deadline while no node can be reached. If `false`, they fail at once,
    /// unless this client has reached the cluster before: it follows a restart of the cluster in any case.
    pub wait_for_nodes: bool,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            deadline: Duration::from_secs(30),
            attempt_timeout: Duration::from_secs(1),
            connect_timeout: Duration::from_millis(500),
            durability: None,
            wait_for_nodes: true,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("\"{text}\" is not an endpoint; give host:port, for example 127.0.0.1:7400{}", hint(.text))]
pub struct EndpointError {
    pub text: String,
}

fn hint(text: &str) -> &'static str {
    if strip_prefix(text.trim(), "https://").is_some() { "; for TLS, use Client::connect_with" } else { "" }
}

/// Parses `host:port` or `http://host:port` into `host:port`. A numeric IPv6 host is in brackets.
pub fn parse_endpoint(text: &str) -> Result<String, EndpointError> {
    address::parse(text).map(str::to_owned).ok_or_else(|| EndpointError { text: text.to_owned() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endpoint_is_host_and_port() {
        for (text, address) in [
            ("127.0.0.1:7400", "127.0.0.1:7400"),
            (" http://node-1:7400/ ", "node-1:7400"),
            ("[::1]:7400", "[::1]:7400"),
        ] {
            assert_eq!(parse_endpoint(text).as_deref(), Ok(address));
        }
    }

    #[test]
    fn an_invalid_endpoint_is_refused_with_the_expected_form() {
        for text in ["", "node", "node:", ":7400", "node:0", "node:99999", "https://node:7400", "a,b:1", "::1:7400"] {
            let error = parse_endpoint(text).expect_err(text);
            assert!(error.to_string().contains("host:port"), "{error}");
        }
    }
}
