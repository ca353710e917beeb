//! Decides which certificates a server accepts, from clients and from other members.
//!
//! A member is known by the name in its certificate and not by its host, so it can move without a new certificate.

use std::ops::RangeInclusive;
use std::sync::Arc;

use parking_lot::Mutex;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{VerifierBuilderError, WebPkiClientVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme};

use super::certificate::{not_after, not_before, parse, subject};
use super::revoked::Revoked;
use super::{Subject, provider};

/// The CAs and their revocation lists.
#[derive(Debug)]
pub(super) struct Trust {
    authorities: Vec<CertificateDer<'static>>,
    revocations: Vec<CertificateRevocationListDer<'static>>,
    revoked: Revoked,
    /// The library ignores the validity of CAs. So this is built again, without a CA, when that one has expired.
    current: Mutex<Unexpired>,
}

#[derive(Debug)]
struct Unexpired {
    verifier: Arc<dyn ClientCertVerifier>,
    /// In seconds of Unix time.
    until: u64,
}

/// The CAs that have not expired, and the last second in which this is true for all of them.
pub(super) fn roots(authorities: &[CertificateDer<'static>], now: UnixTime) -> (RootCertStore, u64) {
    let (mut roots, mut until) = (RootCertStore::empty(), u64::MAX);
    for der in authorities {
        let end = parse(der).map_or(0, |authority| not_after(&authority));
        if end >= now.as_secs() && roots.add(der.clone()).is_ok() {
            until = until.min(end);
        }
    }
    (roots, until)
}

impl Unexpired {
    fn new(
        authorities: &[CertificateDer<'static>],
        revocations: &[CertificateRevocationListDer<'static>],
        now: UnixTime,
    ) -> Result<Self, VerifierBuilderError> {
        let (roots, until) = roots(authorities, now);
        let builder = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider());
        // Not every CA has a list. A list that is overdue still counts, because the alternative is an outage.
        let verifier = builder.with_crls(revocations.iter().cloned()).allow_unknown_revocation_status().build()?;
        Ok(Self { verifier, until })
    }
}

impl Trust {
    pub fn new(
        authorities: Vec<CertificateDer<'static>>,
        revocations: Vec<CertificateRevocationListDer<'static>>,
    ) -> Result<Self, VerifierBuilderError> {
        let current = Mutex::new(Unexpired::new(&authorities, &revocations, UnixTime::now())?);
        Ok(Self { authorities, revoked: Revoked::new(&revocations), revocations, current })
    }

    pub fn verify(&self, own: &CertificateDer<'_>, others: &[CertificateDer<'_>], now: UnixTime) -> Result<(), Error> {
        let verifier = {
            let mut current = self.current.lock();
            if now.as_secs() > current.until {
                let rest = Unexpired::new(&self.authorities, &self.revocations, now);
                *current = rest.map_err(|_| CertificateError::Expired)?;
            }
            Arc::clone(&current.verifier)
        };
        verifier.verify_client_cert(own, others, now)?;

        let mut intermediates = others.iter().filter(|other| self.authorities.iter().all(|ca| ca[..] != other[..]));
        if self.revoked.may_contain(own) || intermediates.any(|other| self.revoked.may_contain(other)) {
            return Err(CertificateError::Revoked.into());
        }
        Ok(())
    }

    /// The name of a CA that is trusted although a list revokes it.
    pub fn revoked_authority(&self) -> Option<String> {
        let authority = self.authorities.iter().find(|ca| self.revoked.may_contain(ca))?;
        Some(parse(authority)?.subject().to_string())
    }

    /// The last second in which all of `chain` and its CA are valid, in Unix time.
    pub fn valid_until(&self, chain: &[CertificateDer<'_>]) -> u64 {
        self.validities(chain).iter().map(|validity| *validity.end()).min().unwrap_or_default()
    }

    /// The seconds in which each of `chain`, and then its CA, is valid, in Unix time.
    pub fn validities(&self, chain: &[CertificateDer<'_>]) -> Vec<RangeInclusive<u64>> {
        let chain: Vec<_> = chain.iter().filter_map(parse).collect();
        let authorities = self.authorities.iter().filter_map(parse);
        let issuers = authorities.filter(|ca| chain.iter().any(|link| link.issuer().as_raw() == ca.subject().as_raw()));
        // A CA that was renewed is in the file twice for a while.
        let authority = issuers.max_by_key(not_after);
        chain.iter().chain(&authority).map(|link| not_before(link)..=not_after(link)).collect()
    }
}

/// Applies a [`Trust`] to handshakes.
#[derive(Debug)]
pub(super) struct Verifier {
    trust: Arc<Trust>,
    /// Otherwise a certificate is optional, and may be a user's.
    needs_member: bool,
    /// Tell a client which of its certificates to send.
    hints: Vec<DistinguishedName>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Verifier {
    pub fn new(trust: &Arc<Trust>, needs_member: bool) -> Arc<Self> {
        let hints = roots(&trust.authorities, UnixTime::now()).0.subjects();
        let algorithms = provider().signature_verification_algorithms;
        Arc::new(Self { trust: Arc::clone(trust), needs_member, hints, algorithms })
    }

    fn verify(&self, own: &CertificateDer<'_>, others: &[CertificateDer<'_>], now: UnixTime) -> Result<(), Error> {
        self.trust.verify(own, others, now)?;
        if self.needs_member && !matches!(subject(own), Some(Subject::Member(_))) {
            return Err(CertificateError::ApplicationVerificationFailure.into());
        }
        Ok(())
    }
}

/// The methods that the library demands of both kinds of verifier.
macro_rules! signature_checks {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_tls12_signature(message, certificate, signature, &self.algorithms)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_tls13_signature(message, certificate, signature, &self.algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.algorithms.supported_schemes()
        }
    };
}

impl ClientCertVerifier for Verifier {
    fn client_auth_mandatory(&self) -> bool {
        self.needs_member
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.hints
    }

    fn verify_client_cert(
        &self,
        own: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.verify(own, others, now).map(|()| ClientCertVerified::assertion())
    }

    signature_checks!();
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        own: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        _host: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verify(own, others, now).map(|()| ServerCertVerified::assertion())
    }

    signature_checks!();
}
