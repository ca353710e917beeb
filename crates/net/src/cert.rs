//! Makes a certificate authority (CA), certificates for nodes and users, and revocation lists. Everything is in memory, as PEM.
//!
//! ```
//! use understudy_net::cert::{Ca, Validity};
//!
//! # fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let ca = Ca::new(Validity::days(3650))?;
//! let node = ca.node(&"a".parse()?, &["10.0.0.1", "localhost"], Validity::days(365))?;
//! let user = ca.user("admin", Validity::days(365))?;
//! let list = ca.revoke(None, &[&user.cert], Validity::days(365))?;
//! # Ok(())
//! # }
//! ```
//!
//! Keys are ECDSA P-256, which every TLS library accepts.

use std::fmt;
use std::net::IpAddr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose, RevokedCertParams, SanType,
    SerialNumber,
};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, DnsName};
use time::OffsetDateTime;
use understudy_types::NodeName;
use understudy_types::text::{one_line, shown};
use x509_parser::prelude::{CertificateRevocationList, FromDer, GeneralName, ParsedExtension, X509Certificate};
use zeroize::Zeroizing;

/// A certificate is valid from this long before it was made, because clocks differ.
const BACKDATING: Duration = Duration::from_secs(60 * 60);
const DAY: Duration = Duration::from_secs(24 * 60 * 60);
/// The limit of RFC 5280.
const COMMON_NAME_CHARS_MAX: usize = 64;

/// The period in which a certificate or a revocation list is valid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Validity {
    pub from: SystemTime,
    pub until: SystemTime,
}

impl Validity {
    /// From an hour ago until `days` days from now.
    pub fn days(days: u32) -> Self {
        let now = SystemTime::now();
        Self { from: now - BACKDATING, until: now + DAY * days }
    }

    /// A period that ended yesterday.
    pub fn expired() -> Self {
        let now = SystemTime::now();
        Self { from: now - 2 * DAY, until: now - DAY }
    }
}

/// A certificate and its private key.
#[derive(Clone)]
pub struct IssuedCert {
    pub cert: String,
    pub key: Zeroizing<String>,
}

impl fmt::Debug for IssuedCert {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Issued").field("cert", &self.cert).finish_non_exhaustive()
    }
}

#[derive(Debug, thiserror::Error)]
pub enum CertError {
    #[error("\"{0}\" is not a host name or an IP address; give it without a port")]
    Host(String),
    #[error("there is no {0} in PEM format")]
    Unreadable(&'static str),
    #[error("the certificate is not that of a CA")]
    NoCa,
    #[error("the key does not belong to the certificate")]
    OtherKey,
    #[error("the {0} was not issued by this CA")]
    Foreign(&'static str),
    #[error("a CA cannot revoke its own certificate; make a new CA")]
    OwnCertificate,
    #[error("the validity must lie between the years 1970 and 9999")]
    Time,
    #[error("cannot sign: {0}")]
    Signing(#[from] rcgen::Error),
}

/// A certificate authority with its private key.
#[derive(Debug)]
pub struct Ca {
    pem: String,
    der: CertificateDer<'static>,
    issuer: Issuer<'static, KeyPair>,
}

impl Ca {
    pub fn new(validity: Validity) -> Result<Self, CertError> {
        let key = KeyPair::generate()?;
        // The name is unique, so that an old and a new CA can be trusted side by side.
        let id = CertificateParams::default().key_identifier(&key);
        let mut params = params(&format!("Understudy CA {}", hex::encode(&id[..4])), validity)?;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let cert = params.self_signed(&key)?;
        Ok(Self { pem: cert.pem(), der: cert.der().clone(), issuer: Issuer::new(params, key) })
    }

    /// `cert` may hold several certificates, as it does while a CA is replaced. The one that belongs to `key` counts.
    pub fn from_pem(cert: &str, key: &str) -> Result<Self, CertError> {
        let key = KeyPair::from_pem(key).map_err(|_| CertError::Unreadable("unencrypted private key"))?;
        let mut problem = CertError::Unreadable("certificate");
        for der in CertificateDer::pem_slice_iter(cert.as_bytes()).map_while(Result::ok) {
            let parsed = parse(&der)?;
            if *parsed.public_key().subject_public_key.data != *key.public_key_raw() {
                problem = CertError::OtherKey;
                continue;
            }
            if !parsed.is_ca() {
                return Err(CertError::NoCa);
            }
            let issuer = Issuer::from_ca_cert_der(&der, key)?;
            return Ok(Self { pem: cert.to_owned(), der: der.clone(), issuer });
        }
        Err(problem)
    }

    pub fn cert_pem(&self) -> &str {
        &self.pem
    }

    pub fn key_pem(&self) -> Zeroizing<String> {
        Zeroizing::new(self.issuer.key().serialize_pem())
    }

    pub fn expires_at(&self) -> Result<SystemTime, CertError> {
        let seconds = parse(&self.der)?.validity().not_after.timestamp();
        Ok(UNIX_EPOCH + Duration::from_secs(seconds.try_into().map_err(|_| CertError::Time)?))
    }

    /// A certificate with which the member `name` serves at `hosts` (names or IP addresses) and connects to other members.
    pub fn node(&self, name: &NodeName, hosts: &[&str], validity: Validity) -> Result<IssuedCert, CertError> {
        // No user has a blank in the name, so nothing can take this certificate for that of a user.
        let mut params = params(&format!("node {name}"), validity)?;
        for host in hosts {
            let host = host_name(host)?;
            if !params.subject_alt_names.contains(&host) {
                params.subject_alt_names.push(host);
            }
        }
        params.subject_alt_names.push(SanType::URI(format!("understudy://member/{name}").try_into()?));
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        self.issue(params)
    }

    /// A client certificate that names a user. It cannot be used by a server.
    pub fn user(&self, name: &str, validity: Validity) -> Result<IssuedCert, CertError> {
        let mut params = params(name, validity)?;
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        self.issue(params)
    }

    fn issue(&self, mut params: CertificateParams) -> Result<IssuedCert, CertError> {
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.use_authority_key_identifier_extension = true;
        // The serial number is derived from the new key, and thus unique.
        let key = KeyPair::generate()?;
        Ok(IssuedCert { cert: params.signed_by(&key, &self.issuer)?.pem(), key: Zeroizing::new(key.serialize_pem()) })
    }

    /// A revocation list with `certs` and with all entries of the `earlier` list.
    pub fn revoke(&self, earlier: Option<&str>, certs: &[&str], validity: Validity) -> Result<String, CertError> {
        let own = parse(&self.der)?;
        let (mut number, mut revoked) = (1, Vec::new());
        if let Some(earlier) = earlier {
            let unreadable = || CertError::Unreadable("revocation list");
            let der = CertificateRevocationListDer::from_pem_slice(earlier.as_bytes()).map_err(|_| unreadable())?;
            let (_, list) = CertificateRevocationList::from_der(&der).map_err(|_| unreadable())?;
            list.verify_signature(own.public_key()).map_err(|_| CertError::Foreign("revocation list"))?;
            number = list.crl_number().and_then(|number| u64::try_from(number).ok()).unwrap_or(0).saturating_add(1);
            let entries = list.iter_revoked_certificates();
            revoked.extend(entries.map(|old| entry(old.raw_serial(), old.revocation_date.to_datetime())));
        }
        for cert in certs {
            let der = CertificateDer::from_pem_slice(cert.as_bytes());
            let der = der.map_err(|_| CertError::Unreadable("certificate"))?;
            if der == self.der {
                return Err(CertError::OwnCertificate);
            }
            let cert = parse(&der)?;
            cert.verify_signature(Some(own.public_key())).map_err(|_| CertError::Foreign("certificate"))?;
            let new = entry(cert.raw_serial(), date(validity.from)?);
            if revoked.iter().all(|old| old.serial_number != new.serial_number) {
                revoked.push(new);
            }
        }
        let key_id = own.extensions().iter().find_map(|extension| {
            let ParsedExtension::SubjectKeyIdentifier(id) = extension.parsed_extension() else { return None };
            Some(KeyIdMethod::PreSpecified(id.0.to_vec()))
        });
        let list = CertificateRevocationListParams {
            this_update: date(validity.from)?,
            next_update: date(validity.until)?,
            crl_number: number.into(),
            issuing_distribution_point: None,
            revoked_certs: revoked,
            key_identifier_method: key_id.unwrap_or(KeyIdMethod::Sha256),
        };
        Ok(list.signed_by(&self.issuer)?.pem()?)
    }
}

/// The host names and IP addresses of a certificate in PEM format.
pub fn hosts_of(cert: &str) -> Result<Vec<String>, CertError> {
    let der = CertificateDer::from_pem_slice(cert.as_bytes()).map_err(|_| CertError::Unreadable("certificate"))?;
    let cert = parse(&der)?;
    let names = cert.subject_alternative_name().map_err(|_| CertError::Unreadable("certificate"))?;

    let host = |name: &GeneralName<'_>| {
        if let GeneralName::DNSName(name) = *name {
            return Some(name.to_owned());
        }
        let GeneralName::IPAddress(bytes) = *name else { return None };
        let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
        Some(v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()?.to_string())
    };
    Ok(names.iter().flat_map(|all| &all.value.general_names).filter_map(host).collect())
}

fn params(common_name: &str, validity: Validity) -> Result<CertificateParams, CertError> {
    let mut params = CertificateParams::default();
    (params.not_before, params.not_after) = (date(validity.from)?, date(validity.until)?);
    params.distinguished_name = DistinguishedName::new();
    let common_name: String = common_name.chars().take(COMMON_NAME_CHARS_MAX).collect();
    params.distinguished_name.push(DnType::CommonName, common_name);
    Ok(params)
}

fn date(time: SystemTime) -> Result<OffsetDateTime, CertError> {
    let seconds = time.duration_since(UNIX_EPOCH).ok().and_then(|since| i64::try_from(since.as_secs()).ok());
    seconds.and_then(|seconds| OffsetDateTime::from_unix_timestamp(seconds).ok()).ok_or(CertError::Time)
}

fn host_name(host: &str) -> Result<SanType, CertError> {
    let unbracketed = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(host);
    if let Ok(address) = unbracketed.parse::<IpAddr>() {
        return Ok(SanType::IpAddress(address));
    }
    let name = host.strip_suffix('.').unwrap_or(host).to_ascii_lowercase();
    match DnsName::try_from(name.strip_prefix("*.").unwrap_or(&name)).is_ok() {
        true => Ok(SanType::DnsName(name.try_into()?)),
        false => Err(CertError::Host(one_line(&shown(host)))),
    }
}

fn parse<'a>(der: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, CertError> {
    X509Certificate::from_der(der).map(|(_, cert)| cert).map_err(|_| CertError::Unreadable("certificate"))
}

fn entry(serial: &[u8], revocation_time: OffsetDateTime) -> RevokedCertParams {
    let serial_number = SerialNumber::from_slice(serial);
    RevokedCertParams { serial_number, revocation_time, reason_code: None, invalidity_date: None }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ca() -> Ca {
        Ca::new(Validity::days(1)).unwrap()
    }

    #[test]
    fn a_ca_is_read_back_only_with_its_own_key() {
        let (ca, other) = (ca(), ca());
        let both = format!("{}{}", other.cert_pem(), ca.cert_pem());
        let again = Ca::from_pem(&both, &ca.key_pem()).unwrap();
        let user = again.user("app", Validity::days(1)).unwrap();
        ca.revoke(None, &[&user.cert], Validity::days(1)).expect("the same CA has issued it");
        assert!(matches!(Ca::from_pem(ca.cert_pem(), &other.key_pem()), Err(CertError::OtherKey)));
        assert!(matches!(Ca::from_pem(&user.cert, &user.key), Err(CertError::NoCa)));
        assert!(matches!(Ca::from_pem("", &user.key), Err(CertError::Unreadable(_))));
    }

    #[test]
    fn a_revocation_list_keeps_earlier_entries_and_has_each_once() {
        let (ca, day) = (ca(), Validity::days(1));
        let (one, two) = (ca.user("one", day).unwrap().cert, ca.user("two", day).unwrap().cert);
        let first = ca.revoke(None, &[&one], day).unwrap();
        let second = ca.revoke(Some(&first), &[&two, &two], day).unwrap();
        let der = CertificateRevocationListDer::from_pem_slice(second.as_bytes()).unwrap();
        let (_, list) = CertificateRevocationList::from_der(&der).unwrap();
        assert_eq!(list.iter_revoked_certificates().count(), 2);
        assert_eq!(list.crl_number().unwrap().to_string(), "2");
        let other = Ca::new(day).unwrap();
        assert!(matches!(other.revoke(None, &[&one], day), Err(CertError::Foreign("certificate"))));
        assert!(matches!(other.revoke(Some(&first), &[], day), Err(CertError::Foreign("revocation list"))));
        assert!(matches!(ca.revoke(None, &[ca.cert_pem()], day), Err(CertError::OwnCertificate)));
    }

    #[test]
    fn a_host_is_a_name_or_an_address() {
        for host in ["a", "DB-1.example.org.", "*.db.svc", "10.0.0.1", "::1", "[::1]"] {
            host_name(host).expect(host);
        }
        for host in ["", "a:7400", "10.0.0.1:7400", "10.0.0.256", "a b", "https://a", "*", "ä"] {
            assert!(matches!(host_name(host), Err(CertError::Host(_))), "{host}");
        }
    }

    #[test]
    fn debug_output_has_no_key() {
        let ca = ca();
        let user = ca.user("app", Validity::days(1)).unwrap();
        assert!(!format!("{ca:?} {user:?}").contains("PRIVATE KEY"));
    }
}
