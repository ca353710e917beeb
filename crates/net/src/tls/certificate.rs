//! Whom a certificate names, and until when. Nothing here checks a signature.

use rustls::pki_types::CertificateDer;
use understudy_types::keyword::strip_prefix;
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

use super::{MEMBER_URI_PREFIX, Subject};

pub(super) fn parse<'a>(der: &'a CertificateDer<'_>) -> Option<X509Certificate<'a>> {
    X509Certificate::from_der(der).ok().map(|(_, certificate)| certificate)
}

/// `None` if the certificate names nobody, or is ambiguous. A malformed member's certificate never counts as a user's.
pub(super) fn subject(der: &CertificateDer<'_>) -> Option<Subject> {
    let certificate = parse(der)?;
    let names = certificate.subject_alternative_name().ok()?;
    let mut uris = Vec::new();
    for name in names.iter().flat_map(|names| &names.value.general_names) {
        if let GeneralName::URI(uri) = name
            && strip_prefix(uri, "understudy:").is_some()
        {
            uris.push(*uri);
        }
    }
    let common_names: Vec<_> = certificate.subject().iter_common_name().collect();
    match (uris.as_slice(), common_names.as_slice()) {
        ([uri], _) => uri.strip_prefix(MEMBER_URI_PREFIX)?.parse().ok().map(Subject::Member),
        ([], [user]) => Some(Subject::User(user.as_str().ok()?.to_owned())),
        _ => None,
    }
}

/// The first second of its validity, in Unix time.
pub(super) fn not_before(certificate: &X509Certificate<'_>) -> u64 {
    u64::try_from(certificate.validity().not_before.timestamp()).unwrap_or_default()
}

/// The last second of its validity, in Unix time.
pub(super) fn not_after(certificate: &X509Certificate<'_>) -> u64 {
    u64::try_from(certificate.validity().not_after.timestamp()).unwrap_or_default()
}
