//! Says what is wrong with files and handshakes, and what to do.

use std::error::Error;
use std::io;
use std::path::{Path, PathBuf};

use rustls::{AlertDescription, CertificateError};
use understudy_types::text::{cut, one_line};

/// The files cannot be used. The text never contains a part of a key.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TlsError {
    #[error("cannot use {} for TLS: {why}", .path.display())]
    File { path: PathBuf, why: String },
    #[error("cannot use TLS: {0}")]
    Incomplete(&'static str),
}

impl TlsError {
    pub(super) fn file(path: &Path, why: impl Into<String>) -> Self {
        Self::File { path: path.to_owned(), why: why.into() }
    }
}

/// No request was sent over the connection.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the TLS handshake failed: {why}")]
pub struct HandshakeError {
    why: String,
    is_lasting: bool,
}

impl HandshakeError {
    /// Searches an error and its causes.
    pub fn find<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a Self> {
        std::iter::successors(Some(error), |&error| error.source()).find_map(|error| {
            let inner = error.downcast_ref::<io::Error>().and_then(io::Error::get_ref);
            inner.map_or_else(|| error.downcast_ref(), |inner| inner.downcast_ref())
        })
    }

    /// True if one end has refused the other, so that another attempt fails, too. False if the connection broke.
    pub fn is_lasting(&self) -> bool {
        self.is_lasting
    }

    pub(super) fn refused(why: String) -> Self {
        Self { why, is_lasting: true }
    }

    pub(super) fn broken(why: String) -> Self {
        Self { why, is_lasting: false }
    }

    pub(super) fn of(error: &io::Error) -> Self {
        explain(error).map_or_else(|| Self::broken(error.to_string()), Self::refused)
    }
}

impl From<HandshakeError> for io::Error {
    /// The kind is never that of a refused connection, which would mean that the other process has ended.
    fn from(error: HandshakeError) -> Self {
        Self::other(error)
    }
}

/// `None` if the error does not come from TLS.
pub(super) fn explain(error: &io::Error) -> Option<String> {
    let error = error.get_ref()?.downcast_ref::<rustls::Error>()?;
    Some(if let rustls::Error::AlertReceived(alert) = error {
        explain_alert(*alert)
    } else if let rustls::Error::InvalidMessage(_) = error {
        "the other end does not use TLS; give the server --tls-cert, or connect without TLS".to_owned()
    } else if let rustls::Error::NoCertificatesPresented = error {
        "the other end has no certificate; the peer port is only for members, and clients use --listen".to_owned()
    } else if let rustls::Error::InvalidCertificate(_) | rustls::Error::InvalidCertRevocationList(_) = error {
        format!("the certificate of the other end {}", defect(error))
    } else {
        error.to_string()
    })
}

fn explain_alert(alert: AlertDescription) -> String {
    use AlertDescription as Alert;
    let known = [
        (Alert::CertificateExpired, "our certificate has expired, or is not valid yet; renew it, or check the clocks"),
        (Alert::CertificateRevoked, "our certificate is revoked; get a new one"),
        (Alert::UnknownCA, "it does not trust the CA of our certificate; compare --tls-ca on both ends"),
        (Alert::DecryptError, "it cannot verify our certificate; compare --tls-ca on both ends"),
        (Alert::CertificateRequired, "it needs a certificate; if this is the peer port, use the port for clients"),
        (Alert::AccessDenied, "our certificate is not a member's; if this is the peer port, use the port for clients"),
        (Alert::NoApplicationProtocol, "it speaks another protocol; check the port"),
    ];
    match known.iter().find(|(known, _)| *known == alert) {
        Some((_, why)) => format!("the other end refused: {why}"),
        None => format!("the other end refused with the alert {alert:?}; see its log"),
    }
}

/// Continues a sentence that begins with "the certificate".
pub(super) fn defect(error: &rustls::Error) -> String {
    use CertificateError as Defect;
    let rustls::Error::InvalidCertificate(defect) = error else {
        return format!("cannot be checked against the revocation list ({error}); use the list that its CA has signed");
    };
    let text = if matches!(defect, Defect::Expired | Defect::ExpiredContext { .. }) {
        "has expired, or its CA has; renew it"
    } else if matches!(defect, Defect::NotValidYet | Defect::NotValidYetContext { .. }) {
        "is not valid yet; check the clocks"
    } else if matches!(defect, Defect::Revoked) {
        "is revoked; replace it"
    } else if matches!(defect, Defect::UnknownIssuer | Defect::BadSignature) {
        "is not from a trusted CA; give its CA with --tls-ca, and put intermediate CAs after the certificate"
    } else if matches!(defect, Defect::InvalidPurpose | Defect::InvalidPurposeContext { .. }) {
        "is not for this purpose; a user's needs the extended key usage clientAuth, a member's also serverAuth"
    } else if matches!(defect, Defect::ApplicationVerificationFailure) {
        "is not a member's; only members connect to a peer port, with certificates from `understudy cert node`"
    } else if let Defect::NotValidForNameContext { expected, .. } = defect {
        let host = expected.to_str();
        return format!("is not for the host {host}; use a host that it names, or add this one to the certificate");
    } else {
        return format!("is invalid: {}", one_line(&cut(&defect.to_string(), 200)));
    };
    text.to_owned()
}
