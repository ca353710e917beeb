//! Reads certificates, keys and revocation lists as openssl, cfssl and cert-manager write them.

use std::cmp::Reverse;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use understudy_types::limits::TLS_FILE_BYTES_MAX;
use x509_parser::prelude::{CertificateRevocationList, FromDer, X509Version};
use zeroize::Zeroizing;

use super::certificate::parse;
use super::error::{defect, list_defect};
use super::{ServerFiles, TlsError, TlsFiles, provider};

/// The first byte of every certificate and revocation list in DER.
const DER_SEQUENCE: u8 = 0x30;

/// The bytes of all files. Changes are found by comparing these, so it does not matter how a file was replaced.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Contents {
    pub cert: Option<Content>,
    key: Option<Content>,
    pub ca: Option<Content>,
    pub crl: Option<Content>,
}

#[derive(Clone, PartialEq, Eq)]
pub(super) struct Content {
    path: PathBuf,
    bytes: Zeroizing<Vec<u8>>,
}

/// The bytes of [`ServerFiles`].
#[derive(PartialEq, Eq)]
pub(super) struct ServerContents {
    pub base: Contents,
    pub shared_cert: bool,
    pub member_ca: Option<Content>,
    pub member_certs: Option<Content>,
    pub public: Contents,
}

impl ServerContents {
    pub fn read(files: &ServerFiles) -> Result<Self, TlsError> {
        let public = TlsFiles { cert: files.public_cert.clone(), key: files.public_key.clone(), ..TlsFiles::default() };
        Ok(Self {
            base: Contents::read(&files.base)?,
            shared_cert: files.shared_cert,
            member_ca: files.member_ca.as_deref().map(Content::read).transpose()?,
            member_certs: files.member_certs.as_deref().map(Content::read).transpose()?,
            public: Contents::read(&public)?,
        })
    }
}

impl Contents {
    pub fn read(files: &TlsFiles) -> Result<Self, TlsError> {
        let read = |path: &Option<PathBuf>| path.as_deref().map(Content::read).transpose();
        Ok(Self { cert: read(&files.cert)?, key: read(&files.key)?, ca: read(&files.ca)?, crl: read(&files.crl)? })
    }

    /// The own certificate with its key; `None` if there is none.
    pub fn identity(&self) -> Result<Option<CertifiedKey>, TlsError> {
        let Some(cert) = &self.cert else {
            let alone = TlsError::Incomplete("there is a key, but no certificate; give it with --tls-cert");
            return if self.key.is_some() { Err(alone) } else { Ok(None) };
        };
        let chain = cert.certificates()?;
        if parse(&chain[0]).is_some_and(|own| own.version() != X509Version::V3) {
            return Err(cert.error(
                "it is an X.509 version 1 certificate; issue it with extensions, such as extendedKeyUsage=clientAuth",
            ));
        }
        let file = self.key.as_ref().unwrap_or(cert);
        let key = provider().key_provider.load_private_key(file.key()?).map_err(|_| {
            file.error(
                "the key is damaged or too weak; use ECDSA (P-256, P-384), Ed25519, or RSA with 2048 bits or more",
            )
        })?;
        let identity = CertifiedKey::new(chain, key);
        match identity.keys_match() {
            Ok(()) => Ok(Some(identity)),
            Err(rustls::Error::InconsistentKeys(_)) => Err(file.error(format!(
                "the key does not belong to the first certificate in {}; give the key that was made with it",
                cert.path.display()
            ))),
            Err(error) => Err(cert.error(format!("the certificate {}", defect(&error)))),
        }
    }

    /// The newest list comes first, because only the first one of a CA and scope counts. `authorities` are the known CAs.
    pub fn revocations(
        &self,
        authorities: &[CertificateDer<'_>],
    ) -> Result<Vec<CertificateRevocationListDer<'static>>, TlsError> {
        let Some(file) = &self.crl else { return Ok(Vec::new()) };
        let mut dated = Vec::new();
        for der in file.revocation_lists()? {
            let (_, list) = CertificateRevocationList::from_der(&der).map_err(|_| file.damaged())?;
            // The list of another CA would revoke nothing, and nobody would notice.
            if !authorities.iter().filter_map(parse).any(|ca| ca.subject().as_raw() == list.issuer().as_raw()) {
                return Err(file.error("a revocation list is from an unknown CA; add that CA to --tls-ca"));
            }
            dated.push(((list.last_update().timestamp(), list.crl_number().cloned()), der.clone()));
        }
        dated.sort_by_key(|(date, _)| Reverse(date.clone()));
        Ok(dated.into_iter().map(|(_, der)| der).collect())
    }

    /// The library has refused the CAs or the revocation lists.
    pub fn unusable(&self, error: &rustls::server::VerifierBuilderError) -> TlsError {
        match (&self.crl, error) {
            (Some(crl), rustls::server::VerifierBuilderError::InvalidCrl(error)) => {
                crl.error(format!("the revocation list {}", list_defect(error)))
            }
            _ => TlsError::Incomplete("no valid CA is known; give one that has not expired with --tls-ca"),
        }
    }
}

impl Content {
    fn read(path: &Path) -> Result<Self, TlsError> {
        let read = || {
            // A pipe would block, and could not be read again.
            let metadata = std::fs::metadata(path)?;
            if !metadata.is_file() {
                return Err(io::Error::other("it is not a regular file"));
            }
            let capacity = usize::try_from(metadata.len()).unwrap_or(usize::MAX).min(TLS_FILE_BYTES_MAX) + 1;
            let mut bytes = Zeroizing::new(Vec::with_capacity(capacity));
            if File::open(path)?.take(TLS_FILE_BYTES_MAX as u64 + 1).read_to_end(&mut bytes)? > TLS_FILE_BYTES_MAX {
                return Err(io::Error::other(format!("it is larger than {} MiB", TLS_FILE_BYTES_MAX >> 20)));
            }
            Ok(bytes)
        };
        let bytes = read().map_err(|error| TlsError::file(path, error.to_string()))?;
        Ok(Self { path: path.to_owned(), bytes })
    }

    pub fn error(&self, why: impl Into<String>) -> TlsError {
        TlsError::file(&self.path, why)
    }

    /// The errors of the PEM parser are not shown, because they quote the file.
    fn damaged(&self) -> TlsError {
        self.error("the file is incomplete or damaged; write it again")
    }

    /// Without the byte order mark of Windows editors.
    fn text(&self) -> &[u8] {
        self.bytes.strip_prefix(b"\xef\xbb\xbf").unwrap_or(&self.bytes)
    }

    fn contains(&self, part: &str) -> bool {
        self.bytes.windows(part.len()).any(|window| window == part.as_bytes())
    }

    /// Fails if there is no certificate.
    pub fn certificates(&self) -> Result<Vec<CertificateDer<'static>>, TlsError> {
        let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(self.text()).collect();
        match all {
            Ok(all) if all.is_empty() => Err(self.error("it contains no certificate in PEM (BEGIN CERTIFICATE)")),
            Ok(all) if all.iter().all(|der| parse(der).is_some()) => Ok(all),
            Ok(_) | Err(_) => Err(self.check_not_encrypted().err().unwrap_or_else(|| self.damaged())),
        }
    }

    fn check_not_encrypted(&self) -> Result<(), TlsError> {
        if self.contains("BEGIN ENCRYPTED PRIVATE KEY") || self.contains("Proc-Type: 4,ENCRYPTED") {
            return Err(self.error("the key is encrypted; decrypt it with `openssl pkey -in OLD -out NEW`"));
        }
        Ok(())
    }

    fn key(&self) -> Result<PrivateKeyDer<'static>, TlsError> {
        self.check_not_encrypted()?;
        match PrivateKeyDer::pem_slice_iter(self.text()).next() {
            Some(key) => key.map_err(|_| self.damaged()),
            None => Err(self.error(
                "it contains no private key in PEM; give the file of the key with --tls-key, or --tls-public-key",
            )),
        }
    }

    /// At least one: in DER, in PEM, or in bare Base64, as cfssl prints it.
    fn revocation_lists(&self) -> Result<Vec<CertificateRevocationListDer<'static>>, TlsError> {
        let is_pem = self.contains("-----BEGIN ");
        if !is_pem && self.bytes.first() == Some(&DER_SEQUENCE) {
            return Ok(vec![self.bytes.to_vec().into()]);
        }
        let pem = match !is_pem && self.text().starts_with(b"M") {
            true => [b"-----BEGIN X509 CRL-----\n", self.text(), b"\n-----END X509 CRL-----\n"].concat(),
            false => self.text().to_vec(),
        };
        match CertificateRevocationListDer::pem_slice_iter(&pem).collect::<Result<Vec<_>, _>>() {
            Ok(all) if all.is_empty() => Err(self.error("it contains no revocation list (BEGIN X509 CRL, or DER)")),
            Ok(all) => Ok(all),
            Err(_) => Err(self.damaged()),
        }
    }
}
