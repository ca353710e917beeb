//! TLS 1.2 and 1.3 over any [`Transport`](crate::Transport).
//!
//! | module | what it does |
//! |---|---|
//! | `files` | reads certificates, keys and revocation lists as the usual tools write them |
//! | `certificate` | whom a certificate names, and until when |
//! | `revoked` | which certificates the revocation lists name |
//! | `trust` | which certificates a server accepts |
//! | `server` | [`ServerTls`]: the files of a server, which are read again when they change |
//! | `client` | [`ClientTls`]: the same for clients |
//! | `handshake` | begins connections on both ends |
//! | `stream` | ends a connection when its certificate is no longer valid |
//! | `error` | says what is wrong, and what to do |
//!
//! Sessions are never resumed, because a resumed session skips the check of the certificate, which may have been revoked
//! since. Connections live long, so a full handshake for each is cheap.

mod certificate;
mod client;
mod error;
mod files;
mod handshake;
mod revoked;
mod server;
mod stream;
mod trust;

use std::fmt;
use std::path::PathBuf;
use std::sync::{Arc, LazyLock};

use rustls::crypto::CryptoProvider;
use understudy_types::NodeName;

pub use client::ClientTls;
pub use error::{HandshakeError, TlsError};
pub use handshake::{Accepted, Port};
pub(crate) use handshake::{Dialing, connect};
pub use server::ServerTls;

/// A member's certificate has this URI, followed by the name of the member, among its subject alternative names.
pub const MEMBER_URI_PREFIX: &str = "understudy://member/";

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TlsFiles {
    /// The own certificate, followed by those of intermediate CAs.
    pub cert: Option<PathBuf>,
    /// `None` if the key is in the file of the certificate.
    pub key: Option<PathBuf>,
    /// The CAs that are trusted. Without it, a client trusts those of the system.
    pub ca: Option<PathBuf>,
    /// Revocation lists.
    pub crl: Option<PathBuf>,
}

/// A running cluster moves to TLS through these modes, with a rolling restart for each.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TlsMode {
    /// Accepts connections with and without TLS, and opens them without.
    Allow,
    /// Accepts connections with and without TLS, and opens them with TLS.
    Prefer,
    Require,
}

impl TlsMode {
    pub const ALL: [Self; 3] = [Self::Allow, Self::Prefer, Self::Require];

    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Allow => "allow",
            Self::Prefer => "prefer",
            Self::Require => "require",
        }
    }
}

impl fmt::Display for TlsMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

/// Whom a certificate names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Subject {
    /// By a URI that begins with [`MEMBER_URI_PREFIX`].
    Member(NodeName),
    /// By the common name of a certificate without such a URI.
    User(String),
}

fn provider() -> Arc<CryptoProvider> {
    static PROVIDER: LazyLock<Arc<CryptoProvider>> =
        LazyLock::new(|| Arc::new(rustls::crypto::aws_lc_rs::default_provider()));
    Arc::clone(&PROVIDER)
}

#[cfg(test)]
mod tests;
