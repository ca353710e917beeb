//! Whom a certificate names, and until when. Nothing here checks a signature.

use rustls::CertificateError;
use rustls::pki_types::{CertificateDer, UnixTime};
use understudy_types::keyword::strip_prefix;
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

use super::{MEMBER_URI_PREFIX, MemberNames};

pub(super) fn parse<'a>(der: &'a CertificateDer<'_>) -> Option<X509Certificate<'a>> {
    X509Certificate::from_der(der).ok().map(|(_, certificate)| certificate)
}

/// What the URIs of a certificate say about members.
pub(super) enum MemberUris {
    Absent,
    Naming(MemberNames),
    /// Such a certificate is neither a member's nor a user's.
    Malformed,
}

pub(super) fn member_uris(der: &CertificateDer<'_>) -> MemberUris {
    let Some(certificate) = parse(der) else { return MemberUris::Malformed };
    let Ok(alternatives) = certificate.subject_alternative_name() else { return MemberUris::Malformed };

    let mut names = Vec::new();
    for alternative in alternatives.iter().flat_map(|all| &all.value.general_names) {
        if let GeneralName::URI(uri) = alternative
            && strip_prefix(uri, "understudy:").is_some()
        {
            names.push(uri.strip_prefix(MEMBER_URI_PREFIX).unwrap_or_default());
        }
    }

    match names.as_slice() {
        [] => MemberUris::Absent,
        ["*"] => MemberUris::Naming(MemberNames::All),
        names => match names.iter().map(|name| name.parse().ok()).collect() {
            Some(names) => MemberUris::Naming(MemberNames::Listed(names)),
            None => MemberUris::Malformed,
        },
    }
}

/// `None` unless there is exactly one.
pub(super) fn common_name(der: &CertificateDer<'_>) -> Option<String> {
    let certificate = parse(der)?;
    let names: Vec<_> = certificate.subject().iter_common_name().collect();
    let [name] = names.as_slice() else { return None };
    Some(name.as_str().ok()?.to_owned())
}

/// Whether it has the extended key usages serverAuth and clientAuth. Without that extension, it has all.
pub(super) fn has_both_usages(der: &CertificateDer<'_>) -> bool {
    let Some(certificate) = parse(der) else { return false };
    let Ok(usages) = certificate.extended_key_usage() else { return false };
    usages.is_none_or(|usages| usages.value.server_auth && usages.value.client_auth)
}

/// For a certificate whose CA is not known.
pub(super) fn check_validity(der: &CertificateDer<'_>, now: UnixTime) -> Result<(), rustls::Error> {
    let certificate = parse(der).ok_or(CertificateError::BadEncoding)?;
    if now.as_secs() < not_before(&certificate) {
        return Err(CertificateError::NotValidYet.into());
    }
    if now.as_secs() > not_after(&certificate) {
        return Err(CertificateError::Expired.into());
    }
    Ok(())
}

/// The first second of its validity, in Unix time.
pub(super) fn not_before(certificate: &X509Certificate<'_>) -> u64 {
    u64::try_from(certificate.validity().not_before.timestamp()).unwrap_or_default()
}

/// The last second of its validity, in Unix time.
pub(super) fn not_after(certificate: &X509Certificate<'_>) -> u64 {
    u64::try_from(certificate.validity().not_after.timestamp()).unwrap_or_default()
}
