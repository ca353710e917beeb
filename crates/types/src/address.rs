//! The addresses of nodes.

use std::net::{IpAddr, Ipv6Addr};

use crate::keyword::strip_prefix;

/// The maximum length of a DNS name.
const HOST_BYTES_MAX: usize = 253;

/// Removes what may surround an address: blanks, `http://`, and a slash at the end.
pub fn bare(text: &str) -> &str {
    let text = text.trim();
    let text = strip_prefix(text, "http://").unwrap_or(text);
    text.strip_suffix('/').unwrap_or(text)
}

/// Returns the [`bare`] address if it is `host:port` with a port other than 0. A numeric IPv6 host is in brackets.
pub fn parse(text: &str) -> Option<&str> {
    let address = bare(text);
    let (host, port) = address.rsplit_once(':')?;
    let is_port = port.len() <= 5
        && port.bytes().all(|byte| byte.is_ascii_digit())
        && port.parse::<u16>().is_ok_and(|port| port != 0);
    let is_host = match host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
        Some(inner) => inner.parse::<Ipv6Addr>().is_ok(),
        None => {
            (1..=HOST_BYTES_MAX).contains(&host.len())
                && host.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-' | b'_'))
        }
    };
    (is_port && is_host).then_some(address)
}

/// Whether the host of a `host:port` is this machine, so that nobody on the network can read what is sent to it.
pub fn is_loopback(address: &str) -> bool {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
    host.parse::<IpAddr>().is_ok_and(|ip| ip.to_canonical().is_loopback()) || host.eq_ignore_ascii_case("localhost")
}

/// The error message for a `text` that [`parse`] refuses. `what` names the value.
pub fn refusal(what: &str, text: &str) -> String {
    format!("{what} must be host:port, for example 10.0.0.1:7400, but is \"{text}\"{}", hint(text))
}

/// The end of the error message for a refused address; empty if there is nothing to add.
pub fn hint(text: &str) -> &'static str {
    if strip_prefix(text.trim(), "https://").is_some() {
        "; leave out https://, because --tls-cert turns on TLS"
    } else {
        ""
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_host_and_port() {
        for text in ["127.0.0.1:1", "node-1:7400", "db.example.org:65535", "[::1]:7400"] {
            assert_eq!(parse(text), Some(text));
            assert_eq!(parse(&format!(" HTTP://{text}/\r")), Some(text));
        }
        for text in ["", ":7400", "a", "a:", "a:0", "a:65536", "a:+1", "::1:7400", "[x]:1", "a b:1", "http://a:1/b"] {
            assert_eq!((parse(text), hint(text)), (None, ""), "{text}");
        }
        assert!(parse("https://a:1").is_none() && hint("https://a:1").contains("TLS"));
    }
}
