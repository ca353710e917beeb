//! The addresses on which a server listens.

use std::fmt;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, ToSocketAddrs};

use understudy_member::exposure::is_beyond_loopback;
use understudy_types::address;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ListenAddress {
    Numeric(SocketAddr),
    /// `host:port`. The host is resolved when the server starts, so a file can be checked on another machine.
    Named(String),
}

impl ListenAddress {
    /// `:port` and `*:port` stand for every IPv4 interface.
    pub fn parse(text: &str) -> Option<Self> {
        let bare = address::bare(text);
        if let Ok(numeric) = bare.parse() {
            return Some(Self::Numeric(numeric));
        }
        if let Some(port) = bare.strip_prefix(':').or_else(|| bare.strip_prefix("*:")) {
            return Some(Self::Numeric((Ipv4Addr::UNSPECIFIED, port.parse().ok()?).into()));
        }
        // A host such as 10.0.1 is a mistyped address, which the resolver would complete to 10.0.0.1.
        let is_name = |address: &&str| address.contains(|character: char| character.is_ascii_alphabetic());
        address::parse(text).filter(is_name).map(|named| Self::Named(named.to_owned()))
    }

    /// Of several addresses of a host, an IPv4 address is preferred, because clients connect to 127.0.0.1 by default.
    pub async fn resolve(&self) -> io::Result<SocketAddr> {
        let named = match self {
            Self::Numeric(numeric) => return Ok(*numeric),
            Self::Named(named) => named,
        };
        let found = tokio::net::lookup_host(named).await?.min_by_key(SocketAddr::is_ipv6);
        let found = found.ok_or_else(|| io::Error::other("the host has no address"))?;
        // Debian gives the machine's own name the address 127.0.1.1.
        if found.ip().is_loopback() && !named.to_ascii_lowercase().contains("localhost") {
            tracing::warn!(address = named, resolved = %found, "listening on loopback, where other machines cannot connect");
        }
        Ok(found)
    }

    /// This address as `host:port`. If it stands for every interface, it gets the host of `other`.
    pub(super) fn on_host_of(&self, other: &str) -> String {
        match (self, other.rsplit_once(':')) {
            (Self::Numeric(any), Some((host, _))) if any.ip().is_unspecified() => format!("{host}:{}", any.port()),
            (Self::Numeric(_) | Self::Named(_), _) => self.to_string(),
        }
    }

    /// Blocks while it resolves the host. A host without an address counts as beyond loopback.
    pub fn is_beyond_loopback(&self) -> bool {
        let address = match self {
            Self::Numeric(numeric) => Some(*numeric),
            Self::Named(named) => named.to_socket_addrs().into_iter().flatten().min_by_key(SocketAddr::is_ipv6),
        };
        address.is_none_or(is_beyond_loopback)
    }
}

impl fmt::Display for ListenAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Numeric(numeric) => numeric.fmt(f),
            Self::Named(named) => named.fmt(f),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_host_is_a_number_a_name_or_missing() {
        for (text, printed) in [
            ("[::]:7400", "[::]:7400"),
            (":7400", "0.0.0.0:7400"),
            ("*:7400", "0.0.0.0:7400"),
            ("http://10.0.0.1:7400/", "10.0.0.1:7400"),
            ("http://node-1:7400", "node-1:7400"),
        ] {
            assert_eq!(ListenAddress::parse(text).expect(text).to_string(), printed);
        }
        for text in ["", "7400", ":", ":70000", "localhost", "10.0.1:7400", "::1:7400", "https://a:7400"] {
            assert_eq!(ListenAddress::parse(text), None, "{text}");
        }
    }

    #[tokio::test]
    async fn localhost_is_where_clients_look_by_default() {
        let resolved = ListenAddress::parse("localhost:7400").expect("an address").resolve().await;
        assert_eq!(resolved.expect("resolved").to_string(), "127.0.0.1:7400");
    }
}
